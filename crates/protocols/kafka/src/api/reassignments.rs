//! ElectLeaders, AlterPartitionReassignments and ListPartitionReassignments.

use std::sync::Arc;

use quipu_broker::api::PartitionDescription;
use quipu_model::{NodeId, acl::Operation};

use super::{api_error, broker_id, check_cluster, error_fields, partition};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    wire::{
        Text,
        messages::{
            alter_partition_reassignments_request::{
                AlterPartitionReassignmentsRequest, ReassignablePartition,
            },
            alter_partition_reassignments_response::{
                AlterPartitionReassignmentsResponse, ReassignablePartitionResponse,
                ReassignableTopicResponse,
            },
            elect_leaders_request::ElectLeadersRequest,
            elect_leaders_response::{
                ElectLeadersResponse, PartitionResult, ReplicaElectionResult,
            },
            list_partition_reassignments_request::ListPartitionReassignmentsRequest,
            list_partition_reassignments_response::{
                ListPartitionReassignmentsResponse, OngoingPartitionReassignment,
                OngoingTopicReassignment,
            },
        },
    },
};

/// The election type for the preferred replica. The other type, unclean election, would lose
/// records and is not supported.
const PREFERRED: i8 = 0;

/// Returns all topics that are not internal, with their partition numbers.
fn all_partitions(client: &Arc<Client>) -> Vec<(Text, Vec<i32>)> {
    let topics = client.session.topics().cluster_topics().unwrap_or_default();
    topics
        .iter()
        .filter(|topic| !topic.name.is_internal())
        .map(|topic| {
            let numbers = 0..topic.assignments.len() as i32;
            (topic.name.as_str().into(), numbers.collect())
        })
        .collect()
}

fn describe(
    client: &Arc<Client>,
    topic: &str,
    index: i32,
) -> Result<PartitionDescription, ApiError> {
    let unknown = || {
        let line = format!("{topic} has no partition {index}");
        (ErrorCode::UnknownTopicOrPartition, line)
    };
    let number = partition(index).map_err(|_| unknown())?;
    let partitions = client
        .session
        .topics()
        .cluster_partitions(topic)
        .map_err(api_error)?;
    let mut partitions = partitions.into_iter();
    partitions
        .find(|partition| partition.partition == number)
        .ok_or_else(unknown)
}

pub(crate) async fn elect_leaders(
    client: &Arc<Client>,
    request: ElectLeadersRequest,
    _version: i16,
) -> ElectLeadersResponse {
    let allowed = check_cluster(&client.session, Operation::Alter);
    let everywhere = request.topic_partitions.is_none();
    let requested = match request.topic_partitions {
        Some(topics) => topics
            .into_iter()
            .map(|topic| (topic.topic, topic.partitions))
            .collect(),
        None if allowed.is_err() => Vec::new(),
        None => all_partitions(client),
    };
    let mut results = Vec::new();
    for (topic, partitions) in requested {
        let mut partition_result = Vec::new();
        for index in partitions {
            let elected = match request.election_type {
                _ if allowed.is_err() => allowed.clone(),
                PREFERRED => elect(client, &topic, index).await,
                _ => Err((
                    ErrorCode::EligibleLeadersNotAvailable,
                    "a replica that lacks acknowledged records cannot become the leader".to_owned(),
                )),
            };
            let (error, message) = match elected {
                Ok(()) => (ErrorCode::None, None),
                // If the request includes all partitions, only those with a change are reported.
                Err((ErrorCode::ElectionNotNeeded, _)) if everywhere => continue,
                // A client without rights must not get a long message for every four bytes.
                Err((error, _)) if allowed.is_err() => (error, None),
                Err((error, message)) => (error, Some(message.into())),
            };
            partition_result.push(PartitionResult {
                partition_id: index,
                error_code: error.code(),
                error_message: message,
            });
        }
        results.push(ReplicaElectionResult {
            topic,
            partition_result,
        });
    }
    ElectLeadersResponse {
        error_code: error_fields(&allowed).0,
        replica_election_results: results,
        ..ElectLeadersResponse::default()
    }
}

/// Transfers the leadership to the preferred replica.
async fn elect(client: &Arc<Client>, topic: &str, index: i32) -> Result<(), ApiError> {
    let partition = describe(client, topic, index)?;
    let leader = partition.leader.as_ref().map(|leader| leader.id);
    let preferred = partition.replicas.first().copied();
    let Some(preferred) = preferred.filter(|preferred| Some(*preferred) != leader) else {
        let line = "the preferred replica is already the leader".to_owned();
        return Err((ErrorCode::ElectionNotNeeded, line));
    };
    if leader != Some(client.session.node()) {
        let line = match leader {
            Some(leader) => format!(
                "broker {leader} is the leader and can transfer the leadership: send the request to it"
            ),
            None => "the partition has no leader at the moment".to_owned(),
        };
        return Err((ErrorCode::PreferredLeaderNotAvailable, line));
    }
    let transferring =
        client
            .session
            .cluster()
            .transfer_leader(topic, partition.partition, preferred);
    transferring
        .await
        .map_err(|error| (ErrorCode::PreferredLeaderNotAvailable, error.message))
}

pub(crate) async fn alter_partition_reassignments(
    client: &Arc<Client>,
    request: AlterPartitionReassignmentsRequest,
    _version: i16,
) -> AlterPartitionReassignmentsResponse {
    let allowed = check_cluster(&client.session, Operation::Alter);
    let mut responses = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for requested in topic.partitions {
            let index = requested.partition_index;
            let (error_code, error_message) = match &allowed {
                Ok(()) => error_fields(&reassign(client, &topic.name, requested).await),
                Err((error, _)) => (error.code(), None),
            };
            partitions.push(ReassignablePartitionResponse {
                partition_index: index,
                error_code,
                error_message,
            });
        }
        responses.push(ReassignableTopicResponse {
            name: topic.name,
            partitions,
        });
    }
    let (error_code, error_message) = error_fields(&allowed);
    AlterPartitionReassignmentsResponse {
        error_code,
        error_message,
        responses,
        ..AlterPartitionReassignmentsResponse::default()
    }
}

/// Reassigns a partition. If the request has no replicas, cancels the current reassignment.
async fn reassign(
    client: &Arc<Client>,
    topic: &str,
    requested: ReassignablePartition,
) -> Result<(), ApiError> {
    let partition = describe(client, topic, requested.partition_index)?;
    let replicas: Vec<NodeId> = match &requested.replicas {
        Some(replicas) => node_ids(replicas)?,
        None if partition.joining.is_empty() && partition.leaving.is_empty() => {
            let line = "the partition is not being reassigned".to_owned();
            return Err((ErrorCode::NoReassignmentInProgress, line));
        }
        None => {
            let stay = |node: &&NodeId| !partition.joining.contains(node);
            let before = partition.replicas.iter().filter(stay);
            before.chain(&*partition.leaving).copied().collect()
        }
    };
    let moving = client
        .session
        .cluster()
        .reassign(topic, partition.partition, &replicas);
    moving.await.map_err(|error| match ErrorCode::from(&error) {
        ErrorCode::InvalidRequest => (ErrorCode::InvalidReplicaAssignment, error.message),
        code => (code, error.message),
    })
}

/// Converts broker ids to node ids.
///
/// # Errors
/// Returns an error if an id is negative.
pub(crate) fn node_ids(brokers: &[i32]) -> Result<Vec<NodeId>, ApiError> {
    let number = |broker: &i32| {
        u64::try_from(*broker).map(NodeId::new).map_err(|_| {
            let line = format!("{broker} is not a broker id");
            (ErrorCode::InvalidReplicaAssignment, line)
        })
    };
    brokers.iter().map(number).collect()
}

pub(crate) async fn list_partition_reassignments(
    client: &Arc<Client>,
    request: ListPartitionReassignmentsRequest,
    _version: i16,
) -> ListPartitionReassignmentsResponse {
    if let Err((error, message)) = check_cluster(&client.session, Operation::Describe) {
        return ListPartitionReassignmentsResponse {
            error_code: error.code(),
            error_message: Some(message.into()),
            ..ListPartitionReassignmentsResponse::default()
        };
    }
    let requested = match request.topics {
        Some(topics) => topics
            .into_iter()
            .map(|topic| (topic.name, topic.partition_indexes))
            .collect(),
        None => all_partitions(client),
    };
    let mut topics = Vec::new();
    for (name, indexes) in requested {
        let Ok(partitions) = client.session.topics().cluster_partitions(&name) else {
            continue;
        };
        let moving = partitions.iter().filter(|partition| {
            let moves = !partition.joining.is_empty() || !partition.leaving.is_empty();
            moves && indexes.contains(&(partition.partition.get() as i32))
        });
        let partitions: Vec<_> = moving.map(ongoing).collect();
        if !partitions.is_empty() {
            topics.push(OngoingTopicReassignment { name, partitions });
        }
    }
    ListPartitionReassignmentsResponse {
        error_message: None,
        topics,
        ..ListPartitionReassignmentsResponse::default()
    }
}

fn ongoing(partition: &PartitionDescription) -> OngoingPartitionReassignment {
    let numbers = |nodes: &[NodeId]| nodes.iter().copied().map(broker_id).collect::<Vec<_>>();
    let mut replicas = numbers(&partition.replicas);
    replicas.extend(numbers(&partition.leaving));
    OngoingPartitionReassignment {
        partition_index: partition.partition.get() as i32,
        replicas,
        adding_replicas: numbers(&partition.joining),
        removing_replicas: numbers(&partition.leaving),
    }
}
