//! The error types of a partition's log, one for each kind of operation.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_model::{LogId, Offset, PartitionKey};

use super::LogTransferError;
use crate::{PartitionDamage, StorageFailure};

/// The error of an append or a truncation.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AppendError {
    /// An entry does not continue the log. This is a violated invariant, so the entry is never
    /// written.
    #[error("entry {id} of {key} does not continue the log: {detail}")]
    Discontinuous {
        /// The partition.
        key: PartitionKey,
        /// The rejected entry.
        id: LogId,
        /// The reason.
        detail: String,
    },
    /// The partition is damaged and accepts no writes until it is repaired.
    #[error(transparent)]
    Damaged(#[from] Arc<PartitionDamage>),
    /// The store has failed or was closed.
    #[error(transparent)]
    Failed(#[from] StorageFailure),
}

/// The error of a read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The log does not contain the offset, or no longer contains it.
    #[error("offset {offset} is out of range: {key} holds offsets {start} to {end}")]
    OutOfRange {
        /// The partition.
        key: PartitionKey,
        /// The requested offset.
        offset: Offset,
        /// The first offset of the log.
        start: Offset,
        /// The exclusive end of the readable offsets.
        end: Offset,
    },
    /// The partition is damaged and cannot be read until it is repaired.
    #[error(transparent)]
    Damaged(#[from] Arc<PartitionDamage>),
    /// The offset is only in the bucket.
    #[error("offset {offset} of {key} has just left the disk: retry")]
    Evicted {
        /// The partition.
        key: PartitionKey,
        /// The requested offset.
        offset: Offset,
    },
    /// The bucket does not return the records.
    #[error("cannot read {key} from the bucket: {error}; check `quipu remote status`")]
    Bucket {
        /// The partition.
        key: PartitionKey,
        /// The cause.
        error: quipu_remote::BucketError,
    },
    /// The file cannot be read.
    #[error("cannot read {path}: {error}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
}

/// The reason why a damaged partition is not repaired yet.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The damage is not limited to the bytes of segments, so batches from other replicas cannot
    /// repair it.
    #[error(
        "{damage}; it cannot be repaired in place, so the log of another replica must replace \
         it: start the other replicas, or restore the file from a backup and restart the node; \
         the last resort is `quipu topic salvage`"
    )]
    NotRepairable {
        /// The damage.
        damage: Arc<PartitionDamage>,
    },
    /// The log could not go on without its damaged batches, because its end is unknown.
    #[error(
        "{damage}; the rest of the log cannot be read without this file: restore it from a backup \
         and restart the node, or delete the topic"
    )]
    Unsalvageable {
        /// The damage.
        damage: Arc<PartitionDamage>,
    },
    /// The repaired data is not identical to the original.
    #[error(
        "{path} is not repaired: at position {position}, the data of another replica does not match: {detail}"
    )]
    DataMismatch {
        /// The file of the segment.
        path: PathBuf,
        /// The position in the file.
        position: u64,
        /// The difference.
        detail: String,
    },
    /// The log of the other replica must not replace this one, because it may lack entries that
    /// this replica has acknowledged.
    #[error(
        "the log of the other replica ends at entry {source_last}, but this log at entry {last}"
    )]
    SourceBehind {
        /// The last committed entry of the other log.
        source_last: LogId,
        /// The last entry of this log.
        last: LogId,
    },
    /// A salvage would lose other batches than its plan has named.
    #[error("the damage differs from the plan, and nothing was changed: make a new plan")]
    PlanChanged,
    /// The log of the other replica could not be copied.
    #[error(transparent)]
    LogTransfer(#[from] LogTransferError),
    /// The log of the other replica could not be installed.
    #[error(transparent)]
    InstallFailed(#[from] AppendError),
    /// An operation on the disk failed. If the disk is full, the repair continues once there is
    /// space.
    #[error("cannot repair {path}: {error}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        error: Arc<io::Error>,
    },
    /// The store has failed or was closed.
    #[error(transparent)]
    Failed(#[from] StorageFailure),
}

impl RepairError {
    pub(super) fn io(path: &Path, error: io::Error) -> Self {
        Self::Io {
            path: path.to_owned(),
            error: Arc::new(error),
        }
    }
}
