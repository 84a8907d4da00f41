//! The methods that write and read the contents of records as text, JSON or Protobuf.

mod read;
#[cfg(any(feature = "json", feature = "protobuf"))]
mod state;
#[cfg(any(feature = "json", feature = "protobuf"))]
mod write;
