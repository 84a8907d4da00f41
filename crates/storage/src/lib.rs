//! The disk of one node: a write-ahead log that all partitions share, and a segmented log for each
//! partition.
//!
//! Start at [`Store`]. [`UnrecoveredStore::open`] opens a data directory,
//! [`recover`](UnrecoveredStore::recover) returns the store, and the store provides a
//! [`PartitionLog`] for each partition. An append adds the batch to the tail of the active segment,
//! in memory, and queues it for the write-ahead log. Its thread writes the segments, and makes the
//! records of all partitions durable together. A checkpoint later allows the write-ahead log to
//! discard older entries. Reads return batches from the tail, or slices of memory-mapped segments.
//!
//! A method that can wait for the disk says "Blocks". Those of the record path have a variant
//! `try_…`, which declines instead.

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
    AbortedTransaction, AppendError, Applied, Control, ControlKind, DamagedLog, Direction,
    DiskPressure, EntryInfo, EntryKind, EvictedBlock, GoneTimes, InvalidCopy, InvalidManifest,
    KeyBatch, KeyBatches, KeyQuery, KeySearch, LogEntry, LogState, LogTransfer, LogTransferError,
    LostRange, MAX_PRODUCER_BATCHES, MAX_PRODUCERS, Manifest, ManifestSegment, PartitionLog,
    Payload, ProducerBatch, ProducerEntry, ReadBatches, ReadError, RepairError, Reservation,
    RetentionPolicy, RewriteTurn, SalvagePlan, SegmentRepair, TermEnd, Tiers, TimeEnd,
    TimestampedOffset, Tombstones, UnfinishedAppend, UploadStart, check_copied_batches,
};
pub use quipu_io as io;
pub use quipu_remote::batch_places;
pub use store::{
    RecoveryProgress, RecoveryReport, Revision, Revisions, Store, Stores, UnrecoveredStore,
};
pub use wal::Completion;
