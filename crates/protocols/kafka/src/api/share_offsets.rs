//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets, and the deletion
//! of share groups.

use std::{collections::BTreeMap, sync::Arc};

use quipu_broker::{
    BrokerError,
    api::{GroupId, ManagedOffsets, QueueAction, Resource, Topic},
};
use quipu_model::{Offset, PartitionId, PartitionKey, acl::Operation};

use super::{
    api_error,
    consumer_groups::api_error as group_error,
    groups::{authorized_group, group},
    share_groups::{check_empty, share_group},
};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    wire::{
        Text,
        messages::{
            alter_share_group_offsets_request::AlterShareGroupOffsetsRequest,
            alter_share_group_offsets_response::{
                AlterShareGroupOffsetsResponse, AlterShareGroupOffsetsResponsePartition,
                AlterShareGroupOffsetsResponseTopic,
            },
            delete_share_group_offsets_request::DeleteShareGroupOffsetsRequest,
            delete_share_group_offsets_response::{
                DeleteShareGroupOffsetsResponse, DeleteShareGroupOffsetsResponseTopic,
            },
            describe_share_group_offsets_request::{
                DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
            },
            describe_share_group_offsets_response::{
                DescribeShareGroupOffsetsResponse, DescribeShareGroupOffsetsResponseGroup,
                DescribeShareGroupOffsetsResponsePartition, DescribeShareGroupOffsetsResponseTopic,
            },
        },
    },
};

/// The start offset if the group has not read the partition.
const NO_OFFSET: i64 = -1;

fn key(topic: &Topic, index: u32) -> PartitionKey {
    PartitionKey {
        topic: topic.id,
        partition: PartitionId::new(index),
    }
}

fn error_code(error: &BrokerError) -> ErrorCode {
    ErrorCode::from_coordinator_error(error)
}

pub(crate) async fn describe_share_group_offsets(
    client: &Arc<Client>,
    request: DescribeShareGroupOffsetsRequest,
    _version: i16,
) -> DescribeShareGroupOffsetsResponse {
    let mut groups = Vec::with_capacity(request.groups.len());
    for requested in request.groups {
        let group_id = requested.group_id.clone();
        let described = match describe_offsets(client, requested).await {
            Ok(topics) => DescribeShareGroupOffsetsResponseGroup {
                topics,
                ..DescribeShareGroupOffsetsResponseGroup::default()
            },
            Err((error, message)) => DescribeShareGroupOffsetsResponseGroup {
                error_code: error.code(),
                error_message: Some(message.into()),
                ..DescribeShareGroupOffsetsResponseGroup::default()
            },
        };
        groups.push(DescribeShareGroupOffsetsResponseGroup {
            group_id,
            ..described
        });
    }
    DescribeShareGroupOffsetsResponse {
        groups,
        ..DescribeShareGroupOffsetsResponse::default()
    }
}

async fn describe_offsets(
    client: &Client,
    request: DescribeShareGroupOffsetsRequestGroup,
) -> Result<Vec<DescribeShareGroupOffsetsResponseTopic>, ApiError> {
    let group = share_group(client, &request.group_id).await?.group;
    let is_named = request.topics.is_some();
    let requested: Vec<(Text, Option<Vec<i32>>)> = match request.topics {
        Some(topics) => {
            let topics = topics.into_iter();
            topics
                .map(|topic| (topic.topic_name, Some(topic.partitions)))
                .collect()
        }
        None => {
            let topics = client.session.share_groups().queue_topics().into_iter();
            topics
                .map(|topic| (Text::from(topic.name.as_str()), None))
                .collect()
        }
    };
    let mut topics = Vec::with_capacity(requested.len());
    for (topic_name, partitions) in requested {
        let topic = match client
            .session
            .topics()
            .topic_for(Operation::Describe, &topic_name)
        {
            Ok(topic) => topic,
            Err(error) => {
                topics.push(error_topic(
                    topic_name,
                    partitions.unwrap_or_default(),
                    &error,
                ));
                continue;
            }
        };
        let count = topic.assignments.len() as i32;
        let indexes = partitions.unwrap_or_else(|| (0..count).collect());
        let existing = indexes.iter().filter(|index| (0..count).contains(*index));
        let actions = existing.map(|index| (key(&topic, *index as u32), QueueAction::Describe));
        let actions: Vec<_> = actions.collect();
        let results = client
            .session
            .share_groups()
            .manage_queues(&group, &actions)
            .await;
        let results = actions.into_iter().map(|(key, _)| key).zip(results);
        let mut results: BTreeMap<_, _> = results.collect();
        let described = indexes.into_iter().filter_map(|index| {
            let result = results.remove(&key(&topic, index as u32));
            match result {
                // Without a list of topics, only those that the group has read are described.
                Some(Ok(None)) if !is_named => None,
                Some(result) => Some(described_partition(index, result)),
                None => {
                    let unknown = ErrorCode::UnknownTopicOrPartition;
                    Some(error_partition(
                        index,
                        unknown,
                        "the partition does not exist",
                    ))
                }
            }
        });
        let partitions: Vec<_> = described.collect();
        if is_named || !partitions.is_empty() {
            topics.push(DescribeShareGroupOffsetsResponseTopic {
                topic_name,
                topic_id: *topic.id.as_bytes(),
                partitions,
            });
        }
    }
    Ok(topics)
}

fn error_topic(
    topic_name: Text,
    indexes: Vec<i32>,
    error: &BrokerError,
) -> DescribeShareGroupOffsetsResponseTopic {
    // The message is short, because each partition repeats it.
    let (code, message) = match error_code(error) {
        code @ ErrorCode::TopicAuthorizationFailed => (code, "not authorized"),
        code => (code, "the topic does not exist"),
    };
    let partition = |index| error_partition(index, code, message);
    DescribeShareGroupOffsetsResponseTopic {
        topic_name,
        partitions: indexes.into_iter().map(partition).collect(),
        ..DescribeShareGroupOffsetsResponseTopic::default()
    }
}

fn error_partition(
    partition_index: i32,
    error: ErrorCode,
    message: &str,
) -> DescribeShareGroupOffsetsResponsePartition {
    DescribeShareGroupOffsetsResponsePartition {
        partition_index,
        start_offset: NO_OFFSET,
        error_code: error.code(),
        error_message: Some(message.into()),
        ..DescribeShareGroupOffsetsResponsePartition::default()
    }
}

fn described_partition(
    partition_index: i32,
    result: ManagedOffsets,
) -> DescribeShareGroupOffsetsResponsePartition {
    match result {
        Ok(offsets) => DescribeShareGroupOffsetsResponsePartition {
            partition_index,
            start_offset: offsets.map_or(NO_OFFSET, |it| it.start.get() as i64),
            leader_epoch: offsets.map_or(0, |it| it.leader_epoch.get()),
            lag: offsets.map_or(-1, |it| i64::try_from(it.lag).unwrap_or(i64::MAX)),
            ..DescribeShareGroupOffsetsResponsePartition::default()
        },
        Err(error) => error_partition(partition_index, error_code(&error), &error.message),
    }
}

pub(crate) async fn alter_share_group_offsets(
    client: &Arc<Client>,
    request: AlterShareGroupOffsetsRequest,
    _version: i16,
) -> AlterShareGroupOffsetsResponse {
    match alter_offsets(client, request).await {
        Ok(responses) => AlterShareGroupOffsetsResponse {
            responses,
            ..AlterShareGroupOffsetsResponse::default()
        },
        Err((error, message)) => AlterShareGroupOffsetsResponse {
            error_code: error.code(),
            error_message: Some(message.into()),
            ..AlterShareGroupOffsetsResponse::default()
        },
    }
}

async fn alter_offsets(
    client: &Client,
    request: AlterShareGroupOffsetsRequest,
) -> Result<Vec<AlterShareGroupOffsetsResponseTopic>, ApiError> {
    let group = group(&request.group_id);
    let group = group.map_err(|error| (error, "the group id is invalid".to_owned()))?;
    // As in Kafka, the request creates the group if it does not exist.
    let creating = client
        .session
        .share_groups()
        .create_share_group(group.clone());
    creating.await.map_err(group_error)?;
    let mut responses = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let name = &topic.topic_name;
        let allowed = client.session.check(Operation::Read, Resource::Topic(name));
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for partition in topic.partitions {
            let index = partition.partition_index;
            let number = u32::try_from(index).unwrap_or(u32::MAX);
            let offset = Offset::new(u64::try_from(partition.start_offset).unwrap_or(0));
            let key = allowed
                .clone()
                .and_then(|()| client.session.partition_key(name, number));
            let altered = match key {
                Ok(key) => {
                    let actions = [(key, QueueAction::Reset(offset))];
                    let mut results = client
                        .session
                        .share_groups()
                        .manage_queues(&group, &actions)
                        .await;
                    results.pop().unwrap_or(Ok(None))
                }
                Err(error) => Err(error),
            };
            let error = altered.err();
            partitions.push(AlterShareGroupOffsetsResponsePartition {
                partition_index: index,
                error_code: error.as_ref().map_or(ErrorCode::None, error_code).code(),
                error_message: error.map(|error| error.message.into()),
            });
        }
        let known = client
            .session
            .topics()
            .describe_topic(&topic.topic_name)
            .ok();
        responses.push(AlterShareGroupOffsetsResponseTopic {
            topic_id: known.map_or([0; 16], |(topic, _)| *topic.id.as_bytes()),
            topic_name: topic.topic_name,
            partitions,
        });
    }
    Ok(responses)
}

pub(crate) async fn delete_share_group_offsets(
    client: &Arc<Client>,
    request: DeleteShareGroupOffsetsRequest,
    _version: i16,
) -> DeleteShareGroupOffsetsResponse {
    let checking = async {
        let group = authorized_group(client, Operation::Delete, &request.group_id)?;
        check_empty(client, group.as_str()).await.map(|()| group)
    };
    let group = match checking.await {
        Ok(group) => group,
        Err((error, message)) => {
            return DeleteShareGroupOffsetsResponse {
                error_code: error.code(),
                error_message: Some(message.into()),
                ..DeleteShareGroupOffsetsResponse::default()
            };
        }
    };
    let mut responses = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let known = client
            .session
            .topics()
            .topic_for(Operation::Read, &topic.topic_name);
        let (topic_id, deleted) = match known {
            Ok(known) => {
                let deleted = delete_in_topic(client, &group, &known).await;
                (*known.id.as_bytes(), deleted)
            }
            Err(error) => ([0; 16], Err(api_error(error))),
        };
        let error = deleted.err();
        responses.push(DeleteShareGroupOffsetsResponseTopic {
            topic_name: topic.topic_name,
            topic_id,
            error_code: error.as_ref().map_or(ErrorCode::None, |it| it.0).code(),
            error_message: error.map(|(_, message)| message.into()),
        });
    }
    DeleteShareGroupOffsetsResponse {
        responses,
        ..DeleteShareGroupOffsetsResponse::default()
    }
}

/// Deletes the state of a share group in all partitions of a topic.
async fn delete_in_topic(client: &Client, group: &GroupId, topic: &Topic) -> Result<(), ApiError> {
    let numbers = 0..topic.assignments.len() as u32;
    let actions: Vec<_> = numbers
        .map(|number| (key(topic, number), QueueAction::Delete))
        .collect();
    let results = client
        .session
        .share_groups()
        .manage_queues(group, &actions)
        .await;
    let deleted: Result<Vec<_>, _> = results.into_iter().collect();
    deleted
        .map(drop)
        .map_err(|error| (error_code(&error), error.message))
}

/// Deletes the state of a group in all partitions if it is a share group. The group itself must be
/// deleted afterwards.
///
/// # Errors
/// Returns an error if the group has members, or if the leader of a partition does not answer.
pub(super) async fn delete_share_state(client: &Client, group: &GroupId) -> Result<(), ErrorCode> {
    match check_empty(client, group.as_str()).await {
        Ok(()) => {
            let deleted = client
                .session
                .share_groups()
                .delete_queue_state(group)
                .await;
            deleted.map_err(|error| error_code(&error))
        }
        // A group of another kind has no such state.
        Err((ErrorCode::GroupIdNotFound, _)) => Ok(()),
        Err((error, _)) => Err(error),
    }
}
