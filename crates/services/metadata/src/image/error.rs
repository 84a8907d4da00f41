//! The reasons why a record does not fit into the image.

use quipu_model::{ConfigError, InvalidTopicName, NodeId, PartitionId, TopicId, TopicName};

use crate::error::BrokerError;

/// The reason why a record was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    #[error("{field} of a {record} record is not 16 bytes long")]
    InvalidId {
        record: &'static str,
        field: &'static str,
    },
    #[error(
        "the metadata record has a type that this version does not know: run the newer version that wrote it"
    )]
    UnknownKind,
    #[error("topic {name} is created twice")]
    DuplicateTopic { name: TopicName },
    #[error("topic {id} is changed or deleted, but does not exist")]
    NoSuchTopic { id: TopicId },
    #[error("topic {id} has no partition {partition}")]
    NoSuchPartition { id: TopicId, partition: PartitionId },
    #[error("node {node} is not registered")]
    NoSuchNode { node: NodeId },
    #[error("node {node} was removed: its id cannot be used again")]
    NodeWasRemoved { node: NodeId },
    #[error(
        "a record completes a reassignment of partition {partition} of topic {id} that is no longer requested"
    )]
    StaleReassignment { id: TopicId, partition: PartitionId },
    #[error(
        "a record reserves producer ids below {next}, but an earlier one reserved ids below {reserved}"
    )]
    ProducerIdsNotIncreasing { next: i64, reserved: i64 },
    #[error(transparent)]
    Name(#[from] InvalidTopicName),
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Access(#[from] BrokerError),
}

impl ImageError {
    /// Returns whether the record can be ignored. All nodes ignore the same records. Such records
    /// occur because a controller may repeat a change after a write with an unknown outcome.
    pub(crate) fn is_skippable(&self) -> bool {
        matches!(
            self,
            Self::DuplicateTopic { .. }
                | Self::NoSuchTopic { .. }
                | Self::NoSuchPartition { .. }
                | Self::NoSuchNode { .. }
                | Self::NodeWasRemoved { .. }
                | Self::StaleReassignment { .. }
                | Self::ProducerIdsNotIncreasing { .. }
        )
    }
}
