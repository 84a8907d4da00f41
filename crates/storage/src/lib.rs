//! The disk of one node: a write-ahead log that all partitions share, and a segmented log for each
//! partition.
//!
//! Start at [`Store`]. [`UnrecoveredStore::open`] opens a data directory,
//! [`recover`](UnrecoveredStore::recover) returns the store, and the store provides a
//! [`PartitionLog`] for each partition. An append writes the batch to the active segment through
//! the page cache and queues it for the write-ahead log, which makes the records of all partitions
//! durable together. A checkpoint later allows the write-ahead log to discard older entries. Reads
//! return slices of memory-mapped segments.

mod config;
mod context;
mod error;
pub mod inspect;
mod latency;
mod layout;
mod log;
mod store;
mod wal;

pub use config::StoreConfig;
pub use error::{OpenError, PartitionDamage, ReserveError, StorageFailure};
pub use latency::{LatencyCounts, LatencyHistogram};
pub use log::{
    AbortedTransaction, AppendError, Applied, Control, ControlKind, DamagedLog, DiskPressure,
    EntryInfo, EntryKind, InvalidCopy, InvalidManifest, LogEntry, LogState, LogTransfer,
    LogTransferError, MAX_PRODUCER_BATCHES, Manifest, ManifestSegment, PartitionLog, Payload,
    ProducerBatch, ProducerEntry, ReadBatches, ReadError, RepairError, Reservation,
    RetentionPolicy, SegmentRepair, TermEnd, Tiers, TimestampedOffset, UploadStart,
    check_copied_batches,
};
pub use quipu_io as io;
pub use quipu_remote::batch_places;
pub use store::{RecoveryReport, Revision, Revisions, Store, Stores, UnrecoveredStore};
pub use wal::Completion;
