//! The data types of a partitioned log, and the codec for record batches.
//!
//! This crate does no I/O and reads no clock. Numbers that could be confused have their own types
//! with private fields: an [`Offset`] is the position of a record in a partition, a [`Position`]
//! the position of a byte in a file, and a [`RaftIndex`] the position of an entry in the Raft log.
#![forbid(unsafe_code)]

pub mod acl;
mod backoff;
pub mod batch;
pub mod budget;
mod cursor;
mod delivery_time;
mod gaps;
pub mod headers;
mod holder;
mod ids;
mod ignored_settings;
mod numbers;
mod partitioner;
pub mod pem;
mod redriven_offsets;
mod remote_config;
mod rfc3339;
mod schema_rules;
mod shell;
pub mod text;
mod topic_config;
mod topic_notes;
mod topic_values;
mod trace_context;
mod transaction;
pub mod units;

pub use backoff::Backoff;
pub use batch::RecordBatch;
pub use cursor::{Baseline, Cursor, InvalidCursor};
pub use delivery_time::{InvalidDeliveryTime, check_delivery_time, delivery_time};
pub use gaps::{GapCause, OffsetGap, OffsetGaps};
pub use holder::{Holder, client_network};
pub use ids::{
    InvalidTopicName, NodeId, PartitionId, PartitionKey, TopicId, TopicName, escape_group,
};
pub use ignored_settings::{IgnoredSetting, SettingValues};
pub use numbers::{
    LeaderEpoch, LogId, Offset, Position, ProducerEpoch, ProducerId, RaftIndex, Sequence, Term,
    TimestampMs, TransactionNumber, Vote,
};
pub use partitioner::{murmur2, partition_for_key};
pub use redriven_offsets::{LetterClass, RedrivenOffsets};
pub use remote_config::RemoteConfig;
pub use schema_rules::{RecordPart, SchemaRules, SchemaTag, SchemaUses, SubjectStrategy};
pub use shell::shell_word;
pub use topic_config::{ConfigError, KEY_INDEX, REDIS_STREAM, TopicConfig};
pub use topic_notes::TopicNotes;
pub use topic_values::{CleanupPolicy, Ratio, TimestampType};
pub use trace_context::TraceContext;
pub use transaction::{
    Decision, InvalidTransactionalId, Isolation, ProducerIdentity, TransactionalId,
};
