//! How people write and read records, positions, owners, problems and mirrors. The command line,
//! the console and the HTTP API use this crate, so that all three accept and show the same text and
//! JSON. Their searches also read alike, with [`RangeReader`].
#![forbid(unsafe_code)]

pub mod blockers;
pub mod deletion;
pub mod key_json;
pub mod mirrors;
mod owners;
pub mod problems;
mod range_reader;
pub mod record_csv;
pub mod record_json;
mod reset;
pub mod webhooks;

pub use owners::Owners;
pub use range_reader::RangeReader;
pub use reset::time_of_reset;
