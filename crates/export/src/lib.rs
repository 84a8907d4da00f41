//! The exporter, which writes the records of a topic as an Arrow stream, as Parquet files or as
//! an Iceberg table.
//!
//! The exporter is a client of the cluster, or reads the cluster's bucket. It stores no state in
//! either: the files themselves record how far an export has come. `docs/export.md` describes its
//! use and its guarantees.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod agreement;
mod amendment;
mod chain;
mod clock;
mod destination;
mod export;
mod file;
mod files;
mod history;
mod iceberg;
mod manifest;
mod ownership;
mod partition;
mod report;
mod revision;
mod rows;
mod sample;
mod source;
mod store;
mod stored;
mod stream;
mod succession;
mod task;
mod times;
mod transient;
mod values;

pub use export::export;
pub use stream::stream;
