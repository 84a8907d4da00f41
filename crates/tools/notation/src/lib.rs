//! How people write and read records, positions, owners and mirrors. The command line, the console
//! and the HTTP API use this crate, so that all three accept and show the same text and JSON.
#![forbid(unsafe_code)]

pub mod deletion;
pub mod mirrors;
mod owners;
pub mod record_csv;
pub mod record_json;
mod reset;

pub use owners::Owners;
pub use reset::time_of_reset;
