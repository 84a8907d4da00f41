//! Errors of queue groups.

use quipu_model::Offset;

use crate::group::GroupId;

/// The reason why a request was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueueError {
    #[error("group {0} has no start offset in this partition: fetch from it first")]
    UnknownGroup(GroupId),
    #[error(
        "members of group {0} hold records: stop the members, or wait until their locks expire"
    )]
    RecordsHeld(GroupId),
    #[error(
        "the member does not hold the record at offset {0}: its lock has expired, or the record was acknowledged before"
    )]
    NotHeld(Offset),
    #[error(
        "the range at offset {0} is empty or does not follow the previous range: acknowledge ranges in ascending order"
    )]
    InvalidRange(Offset),
    #[error(
        "group {0} has dead letters that are not stored yet: make its dead-letter topic accept them, or unset that topic"
    )]
    DeadLettersPending(GroupId),
    #[error("the record at offset {0} is not pending: list the pending records again")]
    NotPending(Offset),
    #[error("another leader has forwarded records of the group in the meantime: retry")]
    Superseded,
    #[error("a partition may have at most {max} queue groups: delete groups that are not needed")]
    TooManyGroups { max: usize },
    #[error(
        "the queue uses its share of the {max} bytes of memory for queues: retry after members have acknowledged records"
    )]
    OutOfMemory { max: usize },
}
