//! The handlers of the requests.

pub(crate) mod acls;
mod broker_configs;
pub(crate) mod cluster;
pub(crate) mod configs;
pub(crate) mod consumer_groups;
pub(crate) mod coordinator;
pub(crate) mod fetch;
pub(crate) mod group_admin;
pub(crate) mod group_offsets;
pub(crate) mod groups;
pub(crate) mod metadata;
pub(crate) mod offsets;
pub(crate) mod operations;
pub(crate) mod produce;
pub(crate) mod producers;
pub(crate) mod quorum;
pub(crate) mod quotas;
pub(crate) mod reassignments;
pub(crate) mod sasl;
pub(crate) mod share_acknowledge;
pub(crate) mod share_fetch;
pub(crate) mod share_groups;
pub(crate) mod share_offsets;
pub(crate) mod topics;
pub(crate) mod transaction_admin;
pub(crate) mod transaction_offsets;
pub(crate) mod transactions;
pub(crate) mod users;
pub(crate) mod versions;

use std::time::Duration;

use quipu_broker::{
    BrokerError,
    api::{Resource, Session},
};
use quipu_model::{Isolation, PartitionId, PartitionKey, TopicId, TopicName, acl::Operation};

use crate::{
    error::ErrorCode,
    settings::ApiError,
    wire::{Text, Uuid},
};

/// Returns the id of a node for Kafka clients, or -1 if it does not fit into their 31 bits.
pub(crate) fn broker_id(node: quipu_model::NodeId) -> i32 {
    i32::try_from(node.get()).unwrap_or(-1)
}

/// The id and the epoch of an unknown leader.
pub(crate) const NO_LEADER: (i32, i32) = (-1, -1);

/// Returns the id and the epoch of a partition's leader. Java ignores a hint without an epoch.
pub(crate) fn leader_hint(session: &Session, key: PartitionKey) -> (i32, i32) {
    let hint = session.records().leader_hint(key);
    hint.map_or(NO_LEADER, |(node, epoch)| (broker_id(node), epoch.get()))
}

/// Like [`leader_hint`], for a topic that a request names.
pub(crate) fn leader_hint_by_name(
    session: &Session,
    operation: Operation,
    topic: &str,
    index: i32,
) -> (i32, i32) {
    match (
        session.topics().topic_for(operation, topic),
        partition(index),
    ) {
        (Ok(topic), Ok(partition)) => leader_hint(
            session,
            PartitionKey {
                topic: topic.id,
                partition,
            },
        ),
        _ => NO_LEADER,
    }
}

/// Converts an error of the broker for the response.
pub(crate) fn api_error(error: BrokerError) -> ApiError {
    (ErrorCode::from(&error), error.message)
}

pub(crate) fn invalid_request(message: &str) -> ApiError {
    (ErrorCode::InvalidRequest, message.to_owned())
}

/// Returns the error code and the error message of a response.
pub(crate) fn error_fields<T>(result: &Result<T, ApiError>) -> (i16, Option<Text>) {
    match result {
        Ok(_) => (ErrorCode::None.code(), None),
        Err((error, message)) => (error.code(), Some(message.as_str().into())),
    }
}

/// Authorizes an operation on a topic before the request is validated.
///
/// # Errors
/// Returns an error if the client may not perform the operation.
pub(crate) fn check_topic(
    session: &Session,
    operation: Operation,
    name: &str,
) -> Result<(), ErrorCode> {
    let checked = session.check(operation, Resource::Topic(name));
    checked.map_err(|error| ErrorCode::from(&error))
}

/// Authorizes an operation on the cluster before the request is validated.
///
/// # Errors
/// Returns an error if the client may not perform the operation.
pub(crate) fn check_cluster(session: &Session, operation: Operation) -> Result<(), ApiError> {
    session
        .check(operation, Resource::Cluster)
        .map_err(api_error)
}

/// Converts a duration for the response.
pub(crate) fn milliseconds(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}

/// Converts the number of a partition.
///
/// # Errors
/// Returns an error if the number is negative.
pub(crate) fn partition(index: i32) -> Result<PartitionId, ErrorCode> {
    u32::try_from(index)
        .map(PartitionId::new)
        .map_err(|_| ErrorCode::UnknownTopicOrPartition)
}

/// Converts an isolation level. An unknown level gets the stricter isolation.
pub(crate) fn isolation(level: i8) -> Isolation {
    match level {
        0 => Isolation::ReadUncommitted,
        _ => Isolation::ReadCommitted,
    }
}

/// Validates the name of a new topic. As in Kafka, two names must not differ only in `.` and `_`.
/// Quipu can distinguish such names and allows them for its own clients, whose workers create topic
/// names with both characters.
///
/// # Errors
/// Returns an error if the client may not create the topic, or if the name is invalid or collides
/// with an existing topic.
pub(crate) fn check_new_name(session: &Session, name: &str) -> Result<(), ApiError> {
    session.topics().check_create(name).map_err(api_error)?;
    let invalid_topic = |message| (ErrorCode::InvalidTopic, message);
    let name = TopicName::new(name).map_err(|error| invalid_topic(error.to_string()))?;
    match session.topics().colliding_topic(&name) {
        None => Ok(()),
        Some(other) => Err(invalid_topic(format!(
            "topic {name} conflicts with the existing topic {other}: Kafka's metrics do not distinguish '.' and '_'"
        ))),
    }
}

/// Returns the name of the topic with this id.
///
/// # Errors
/// Returns an error if there is no such topic, or if the client may not perform the operation.
pub(crate) fn topic_name_by_id(
    session: &Session,
    operation: Operation,
    id: &Uuid,
) -> Result<Text, ErrorCode> {
    let topic = session
        .topics()
        .topic_by_id(operation, TopicId::from_bytes(*id));
    let topic = topic.map_err(|error| ErrorCode::from(&error))?;
    let topic = topic.ok_or(ErrorCode::UnknownTopicId)?;
    Ok(Text::from(topic.name.as_str()))
}
