//! Finds the schemas that records name, in the registry of a cluster or in another one, and keeps
//! decoders for them.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod api;
mod origin;
mod schemas;
mod values;

pub use api::Registry;
pub use origin::{Lookup, SchemaKey, SchemaSource};
pub use quipu_registry::{Forbidden, Unavailable};
pub use schemas::Schemas;
pub use values::ValueDecoder;
