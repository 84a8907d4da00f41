//! CreateTopics, DeleteTopics, CreatePartitions and DeleteRecords.

use std::{collections::BTreeSet, sync::Arc};

use futures::{
    StreamExt,
    stream::{self, FuturesOrdered},
};
use quipu_broker::{
    BrokerError, Reason,
    api::{NewTopic, Resource, Topic},
};
use quipu_model::{NodeId, Offset, acl::Operation};

use super::{
    api_error, check_new_name, check_topic, partition, reassignments::node_ids, topic_name_by_id,
};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::{ApiError, topic_settings},
    wire::{
        Text,
        messages::{
            create_partitions_request::{CreatePartitionsRequest, CreatePartitionsTopic},
            create_partitions_response::{CreatePartitionsResponse, CreatePartitionsTopicResult},
            create_topics_request::{CreatableTopic, CreateTopicsRequest},
            create_topics_response::{
                CreatableTopicConfigs, CreatableTopicResult, CreateTopicsResponse,
            },
            delete_records_request::DeleteRecordsRequest,
            delete_records_response::{
                DeleteRecordsPartitionResult, DeleteRecordsResponse, DeleteRecordsTopicResult,
            },
            delete_topics_request::{DeleteTopicState, DeleteTopicsRequest},
            delete_topics_response::{DeletableTopicResult, DeleteTopicsResponse},
        },
    },
};

/// The maximum number of topics that a request creates concurrently.
const MAX_CONCURRENT_CREATES: usize = 64;

/// The first version in which the request has an entry for each topic instead of a list of names.
const TOPIC_STATES_MIN_VERSION: i16 = 6;

pub(crate) async fn create_topics(
    client: &Arc<Client>,
    request: CreateTopicsRequest,
    _version: i16,
) -> CreateTopicsResponse {
    let error_result = |name: Text, (error, message): ApiError| CreatableTopicResult {
        name,
        error_code: error.code(),
        error_message: Some(message.into()),
        ..CreatableTopicResult::default()
    };
    let (wanted, duplicates) = split_duplicates(request.topics, |topic| topic.name.clone());
    // Topics are created concurrently, because each one waits for the first election of its
    // partitions.
    let created = stream::iter(wanted).map(async |topic| {
        let name = topic.name.clone();
        let created = create(client, topic, request.validate_only).await;
        match created {
            Ok(result) => visible_part(client, result),
            Err(error) => error_result(name, error),
        }
    });
    let mut topics: Vec<_> = created.buffered(MAX_CONCURRENT_CREATES).collect().await;
    let duplicates = duplicates.into_iter();
    topics.extend(duplicates.map(|name| error_result(name, duplicate_topic_error())));
    CreateTopicsResponse {
        topics,
        ..CreateTopicsResponse::default()
    }
}

/// Separates the topics that a request names once from the names that it repeats. As in Kafka,
/// repeated topics are rejected with one error for each name.
fn split_duplicates<T, N: Clone + Ord>(
    topics: Vec<T>,
    name: impl Fn(&T) -> N,
) -> (Vec<T>, BTreeSet<N>) {
    let mut seen = BTreeSet::new();
    let names = topics.iter().map(&name);
    let duplicates: BTreeSet<N> = names.filter(|name| !seen.insert(name.clone())).collect();
    let once = topics.into_iter();
    let once = once.filter(|topic| !duplicates.contains(&name(topic)));
    (once.collect(), duplicates)
}

fn duplicate_topic_error() -> ApiError {
    let line = "the request contains the topic more than once".to_owned();
    (ErrorCode::InvalidRequest, line)
}

fn created(topic: &Topic) -> CreatableTopicResult {
    let settings = topic_settings(topic).into_iter();
    let settings = settings.map(|setting| CreatableTopicConfigs {
        name: setting.name.into(),
        value: Some(setting.value.into()),
        read_only: setting.read_only,
        config_source: setting.source as i8,
        is_sensitive: false,
    });
    CreatableTopicResult {
        name: topic.name.as_str().into(),
        topic_id: *topic.id.as_bytes(),
        num_partitions: topic.assignments.len() as i32,
        replication_factor: topic.replication_factor() as i16,
        error_message: None,
        configs: Some(settings.collect()),
        ..CreatableTopicResult::default()
    }
}

/// Removes the settings and the size of a new topic unless the client may describe its settings.
fn visible_part(client: &Client, result: CreatableTopicResult) -> CreatableTopicResult {
    let topic = Resource::Topic(&result.name);
    if client.session.may(Operation::DescribeConfigs, topic) {
        return result;
    }
    CreatableTopicResult {
        name: result.name,
        topic_id: result.topic_id,
        error_message: None,
        topic_config_error_code: ErrorCode::TopicAuthorizationFailed.code(),
        ..CreatableTopicResult::default()
    }
}

/// The number of partitions and replicas of a new topic. `None` means the default.
struct TopicSize {
    partitions: Option<u32>,
    replicas: Option<u32>,
}

impl TopicSize {
    /// Reads the numbers from the request.
    ///
    /// # Errors
    /// Returns an error if a number is invalid.
    fn from_request(client: &Arc<Client>, topic: &CreatableTopic) -> Result<Self, ApiError> {
        if let Some(first) = topic.assignments.first() {
            return Ok(Self {
                partitions: Some(topic.assignments.len() as u32),
                replicas: Some(first.broker_ids.len() as u32),
            });
        }
        let given = |number: i32| match number {
            -1 => Ok(None),
            1.. => Ok(Some(number as u32)),
            _ => Err(()),
        };
        let partitions = given(topic.num_partitions).map_err(|()| {
            let line = "use at least one partition, or -1 for the default".to_owned();
            (ErrorCode::InvalidPartitions, line)
        })?;
        let cluster = client.session.cluster().describe();
        let nodes = cluster.nodes.iter().filter(|node| !node.draining).count();
        let replicas = given(topic.replication_factor.into())
            .ok()
            .filter(|replicas| replicas.is_none_or(|wanted| wanted as usize <= nodes));
        let replicas = replicas.ok_or_else(|| {
            let line = format!(
                "there are {nodes} brokers: use 1 to {nodes} replicas, or -1 for the default"
            );
            (ErrorCode::InvalidReplicationFactor, line)
        })?;
        Ok(Self {
            partitions,
            replicas,
        })
    }
}

async fn create(
    client: &Arc<Client>,
    topic: CreatableTopic,
    validate_only: bool,
) -> Result<CreatableTopicResult, ApiError> {
    check_new_name(&client.session, &topic.name)?;
    let size = TopicSize::from_request(client, &topic)?;
    let placement = placement(&topic)?;
    let is_placed = !placement.is_empty();
    let given = topic.configs.iter();
    let given = given.filter_map(|config| {
        let value = config.value.as_ref()?;
        Some((config.name.to_string(), value.to_string()))
    });
    let new = NewTopic {
        name: topic.name.to_string(),
        partitions: size.partitions,
        replication_factor: size.replicas,
        placement,
        settings: given.collect(),
    };
    let creation_error = |error: BrokerError| match error.reason {
        Reason::InvalidRequest if is_placed => (ErrorCode::InvalidReplicaAssignment, error.message),
        Reason::InvalidRequest => (ErrorCode::InvalidPartitions, error.message),
        _ => api_error(error),
    };
    if validate_only {
        client
            .session
            .topics()
            .check_new_topic(new)
            .map_err(creation_error)?;
        return Ok(CreatableTopicResult {
            num_partitions: size
                .partitions
                .unwrap_or(client.session.topics().default_partitions())
                as i32,
            replication_factor: size.replicas.unwrap_or(1) as i16,
            name: topic.name,
            error_message: None,
            ..CreatableTopicResult::default()
        });
    }
    let made = client
        .session
        .topics()
        .create_topic(new)
        .await
        .map_err(creation_error)?;
    Ok(created(&made))
}

/// Returns the requested replicas of each partition, in the order of the partition numbers.
///
/// # Errors
/// Returns an error if the partition numbers are not consecutive from 0.
fn placement(topic: &CreatableTopic) -> Result<Vec<Box<[NodeId]>>, ApiError> {
    let mut wanted: Vec<_> = topic.assignments.iter().collect();
    wanted.sort_by_key(|assignment| assignment.partition_index);
    let numbers = wanted.iter().map(|assignment| assignment.partition_index);
    if !numbers.eq(0..wanted.len() as i32) {
        let line = "list each partition once, starting with 0".to_owned();
        return Err((ErrorCode::InvalidReplicaAssignment, line));
    }
    let nodes = wanted
        .iter()
        .map(|assignment| node_ids(&assignment.broker_ids));
    nodes.map(|nodes| Ok(nodes?.into())).collect()
}

pub(crate) async fn delete_topics(
    client: &Arc<Client>,
    request: DeleteTopicsRequest,
    version: i16,
) -> DeleteTopicsResponse {
    let named = |name: Text| DeleteTopicState {
        name: Some(name),
        ..DeleteTopicState::default()
    };
    let topics = match version {
        TOPIC_STATES_MIN_VERSION.. => request.topics,
        _ => request.topic_names.into_iter().map(named).collect(),
    };
    let mut responses = Vec::with_capacity(topics.len());
    let (wanted, duplicates) =
        split_duplicates(topics, |topic| (topic.name.clone(), topic.topic_id));
    for topic in wanted {
        responses.push(delete(client, topic).await);
    }
    let duplicates = duplicates.into_iter();
    responses.extend(duplicates.map(|(name, topic_id)| {
        let (error, message) = duplicate_topic_error();
        DeletableTopicResult {
            name,
            topic_id,
            error_code: error.code(),
            error_message: Some(message.into()),
        }
    }));
    DeleteTopicsResponse {
        responses,
        ..DeleteTopicsResponse::default()
    }
}

async fn delete(client: &Arc<Client>, topic: DeleteTopicState) -> DeletableTopicResult {
    let name = match topic.name {
        Some(name) => Ok(name),
        None => topic_name_by_id(&client.session, Operation::Describe, &topic.topic_id),
    };
    let (name, result) = match name {
        Ok(name) => {
            let deleted = delete_by_name(client, &name).await;
            let is_disabled = !client.session.operations().config().may_delete_topics;
            let deleted = deleted.map_err(|error| match error.reason {
                Reason::InvalidRequest if is_disabled => {
                    (ErrorCode::TopicDeletionDisabled, error.message)
                }
                _ => api_error(error),
            });
            (Some(name), deleted)
        }
        Err(error) => {
            let message = match error {
                ErrorCode::UnknownTopicId => "no topic has this id",
                _ => "the client is not authorized to delete the topic",
            };
            (None, Err((error, message.to_owned())))
        }
    };
    let (error, message) = match result {
        Ok(()) => (ErrorCode::None, None),
        Err((error, message)) => (error, Some(Text::from(message))),
    };
    DeletableTopicResult {
        name,
        topic_id: topic.topic_id,
        error_code: error.code(),
        error_message: message,
    }
}

async fn delete_by_name(client: &Client, name: &str) -> Result<(), BrokerError> {
    let session = &client.session;
    let deleted = session.topics().delete_log(name).await;
    // As in Kafka, a client that may only describe the topic learns that it does not exist.
    if deleted
        .as_ref()
        .is_err_and(|error| error.reason == Reason::TopicForbidden)
        && session.may(Operation::Describe, Resource::Topic(name))
    {
        session.topics().describe_topic(name)?;
    }
    deleted
}

pub(crate) async fn create_partitions(
    client: &Arc<Client>,
    request: CreatePartitionsRequest,
    _version: i16,
) -> CreatePartitionsResponse {
    let mut results = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let (error, message) = match add_partitions(client, &topic, request.validate_only).await {
            Ok(()) => (ErrorCode::None, None),
            Err((error, message)) => (error, Some(Text::from(message))),
        };
        results.push(CreatePartitionsTopicResult {
            name: topic.name,
            error_code: error.code(),
            error_message: message,
        });
    }
    CreatePartitionsResponse {
        results,
        ..CreatePartitionsResponse::default()
    }
}

async fn add_partitions(
    client: &Arc<Client>,
    topic: &CreatePartitionsTopic,
    validate_only: bool,
) -> Result<(), ApiError> {
    let known = client
        .session
        .topics()
        .topic_for(Operation::Alter, &topic.name)
        .map_err(api_error)?;
    let count = u32::try_from(topic.count).unwrap_or(0);
    if (count as usize) <= known.assignments.len() {
        let line = format!(
            "{} has {} partitions: use a larger number",
            known.name,
            known.assignments.len()
        );
        return Err((ErrorCode::InvalidPartitions, line));
    }
    let assignments = topic.assignments.iter().flatten();
    let replicas = assignments.map(|it| Ok(node_ids(&it.broker_ids)?.into()));
    let replicas: Vec<Box<[NodeId]>> = replicas.collect::<Result<_, ApiError>>()?;
    let topics = client.session.topics();
    let added = match validate_only {
        true => topics.check_partitions(&topic.name, count, &replicas),
        false => topics
            .add_partitions(&topic.name, count, &replicas)
            .await
            .map(drop),
    };
    added.map_err(|error| match error.reason {
        Reason::InvalidRequest if !replicas.is_empty() => {
            (ErrorCode::InvalidReplicaAssignment, error.message)
        }
        Reason::InvalidRequest => (ErrorCode::InvalidPartitions, error.message),
        _ => api_error(error),
    })
}

/// Deletes all records up to the high watermark.
const ALL_RECORDS: i64 = -1;
/// The number of partitions of a request that are trimmed together, and so can share a checkpoint.
const MAX_CONCURRENT_TRIMS: usize = 1024;

pub(crate) async fn delete_records(
    client: &Arc<Client>,
    request: DeleteRecordsRequest,
    _version: i16,
) -> DeleteRecordsResponse {
    let (mut trims, mut results) = (FuturesOrdered::new(), Vec::new());
    for topic in &request.topics {
        for requested in &topic.partitions {
            let (index, offset) = (requested.partition_index, requested.offset);
            trims.push_back(delete_before(client, &topic.name, index, offset));
            if trims.len() == MAX_CONCURRENT_TRIMS {
                results.extend(trims.next().await);
            }
        }
    }
    while let Some(deleted) = trims.next().await {
        results.push(deleted);
    }
    drop(trims);
    let mut results = results.into_iter();
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for (requested, deleted) in topic.partitions.iter().zip(&mut results) {
            partitions.push(DeleteRecordsPartitionResult {
                partition_index: requested.partition_index,
                low_watermark: deleted.map_or(-1, |start| start.get() as i64),
                error_code: deleted.err().unwrap_or(ErrorCode::None).code(),
            });
        }
        topics.push(DeleteRecordsTopicResult {
            name: topic.name,
            partitions,
        });
    }
    DeleteRecordsResponse {
        topics,
        ..DeleteRecordsResponse::default()
    }
}

async fn delete_before(
    client: &Arc<Client>,
    topic: &str,
    index: i32,
    offset: i64,
) -> Result<Offset, ErrorCode> {
    check_topic(&client.session, Operation::Delete, topic)?;
    let partition = partition(index)?;
    let before = match offset {
        ALL_RECORDS => None,
        offset => {
            let offset = u64::try_from(offset).map_err(|_| ErrorCode::OffsetOutOfRange)?;
            Some(Offset::new(offset))
        }
    };
    // A compacted topic is a table, whose oldest records can be the present values of their keys.
    let found = client
        .session
        .topics()
        .topic_for(Operation::Describe, topic);
    if found.is_ok_and(|it| it.config.cleanup.compact && !it.config.cleanup.delete) {
        return Err(ErrorCode::PolicyViolation);
    }
    let deleting = client
        .session
        .records()
        .delete_records(topic, partition, before);
    deleting.await.map_err(|error| ErrorCode::from(&error))
}
