//! Consumer groups: group members, and administration of groups.
//!
//! Create a [`GroupConsumer`] with [`Client::group_consumer`](crate::Client::group_consumer). The
//! coordinator assigns each partition to one member, which resumes from the group's committed
//! offset. A [`RebalanceListener`] is notified when the assignment changes. [`Admin`](crate::Admin)
//! lists, describes and deletes groups.

mod admin;
mod config;
mod consumer;
mod coordinator;
mod membership;
mod owned;
mod partition_stream;
mod partitions;
mod positions;
mod progress;
mod tracker;

pub use self::admin::{
    GroupDescription, GroupListing, GroupOffset, MemberDescription, TopicPartitions,
};
pub(crate) use self::{
    admin::topic_offsets,
    admin::{Replacement, fetch_offsets, replace_offset},
    coordinator::call_patiently,
    progress::is_membership_lost,
};
pub use self::{
    config::{Assignor, GroupConfig, RebalanceListener, TopicPartition},
    consumer::GroupConsumer,
    partition_stream::PartitionStream,
    partitions::Partitions,
    positions::GroupPositions,
    tracker::{RecordToken, RecordTracker},
};
