//! The errors that the write-ahead log, the partitions and the store share.

use std::{io, path::PathBuf, sync::Arc};

use quipu_model::PartitionKey;

/// Acknowledged data of a partition is corrupt or missing.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "partition {key} is damaged in {path} at position {position}: {detail}; it is not served until it is repaired from another replica, and nothing was deleted: if there is no other replica, keep a copy of the file and restore it from a backup"
)]
pub struct PartitionDamage {
    /// The partition.
    pub key: PartitionKey,
    /// The file.
    pub path: PathBuf,
    /// The position in the file.
    pub position: u64,
    /// A description of the problem.
    pub detail: String,
}

/// The reason why a data directory cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process uses the data directory.
    #[error(
        "the data directory is in use by another process: stop that process, or use another --data-dir"
    )]
    InUse,
    /// A newer version has written the data directory.
    #[error(
        "{path} has format {found}, but this version reads formats up to {supported}: run the newer version that wrote it"
    )]
    NewerFormat {
        /// The file that contains the format.
        path: PathBuf,
        /// The format of the file.
        found: u32,
        /// The newest format that this version supports.
        supported: u32,
    },
    /// Data that all partitions need is corrupt or missing.
    #[error(
        "{path} is damaged at position {position}: {detail}; nothing was changed or deleted: keep this directory; in a cluster, replace the node, and otherwise restore a whole backup beside it"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The position in the file.
        position: u64,
        /// A description of the problem.
        detail: String,
    },
    /// Another node remembers a later revision of the data directory.
    #[error(
        "the data directory is an older copy of itself: it lacks votes and records that its node has acknowledged since"
    )]
    OlderCopy,
    /// The directories are not the set that the node has used before.
    #[error("{0}")]
    WrongDirectories(String),
    /// An operation on the disk failed.
    #[error("{operation} {path}: {error}")]
    Io {
        /// The operation.
        operation: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
}

/// The first failed write or sync. After it, the store acknowledges nothing more.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "{operation} failed on {path}: {error}; nothing more is acknowledged: check the disk, then restart the broker"
)]
pub struct StorageFailure {
    /// The operation that failed.
    pub operation: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The error of the operating system.
    pub error: Arc<io::Error>,
}

/// The reason why no space can be reserved for a batch.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReserveError {
    /// The disk is full. Nothing was written, and reads still work. Writes continue once there is
    /// space.
    #[error("no room for {bytes} more bytes in {path}: {detail}")]
    DiskFull {
        /// The directory that needs the space.
        path: PathBuf,
        /// The number of bytes that were requested.
        bytes: u64,
        /// The cause, and its remedy.
        detail: String,
    },
    /// Too many batches are in flight, or too much data waits for a checkpoint. Both conditions end
    /// without intervention.
    #[error("the log waits for a checkpoint to complete: retry shortly")]
    Busy,
    /// The partition is damaged and accepts no writes until it is repaired.
    #[error(transparent)]
    Damaged(#[from] Arc<PartitionDamage>),
    /// The store has failed or was closed.
    #[error(transparent)]
    Failed(#[from] StorageFailure),
}

impl ReserveError {
    pub(crate) fn disk_full(path: PathBuf, bytes: u64, error: &dyn std::fmt::Display) -> Self {
        let detail = format!(
            "{error}; free space on the disk, but delete no file of the data directory; or reduce the topics' retention, which gives up their oldest records"
        );
        Self::DiskFull {
            path,
            bytes,
            detail,
        }
    }
}
