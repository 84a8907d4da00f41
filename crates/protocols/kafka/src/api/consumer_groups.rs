//! ConsumerGroupHeartbeat and ConsumerGroupDescribe: groups in which the coordinator assigns the
//! partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quipu_broker::api::{
    ConsumerHeartbeat, GroupDescription, GroupError, GroupId, GroupKind, GroupRequestError,
    MemberId, MemberView,
};
use quipu_model::{PartitionId, PartitionKey, TopicId, acl::Operation};

use super::{
    groups::{authorized_group, copy_text, group, state},
    invalid_request, milliseconds,
    operations::group_operations,
};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    wire::{
        Text,
        messages::{
            consumer_group_describe_request::ConsumerGroupDescribeRequest,
            consumer_group_describe_response::{
                self as described, ConsumerGroupDescribeResponse, DescribedGroup, Member,
            },
            consumer_group_heartbeat_request::{
                self as heartbeat_request, ConsumerGroupHeartbeatRequest,
            },
            consumer_group_heartbeat_response::{
                self as heartbeat_response, ConsumerGroupHeartbeatResponse,
            },
        },
    },
};

/// These values of the epoch mean that the member leaves: permanently, or temporarily as a static
/// member.
const LEAVE_GROUP_MEMBER_EPOCH: i32 = -1;
const LEAVE_GROUP_STATIC_MEMBER_EPOCH: i32 = -2;
/// This value means that the timeout has not changed.
const UNCHANGED_TIMEOUT: i32 = -1;
/// The first version in which members create their own ids.
const CLIENT_MEMBER_ID_MIN_VERSION: i16 = 1;
/// The type of members that use the consumer protocol.
const CONSUMER_MEMBER: i8 = 1;

/// Converts an epoch to the 31 bits of the protocol.
pub(super) fn epoch(epoch: u64) -> i32 {
    i32::try_from(epoch).unwrap_or(i32::MAX)
}

pub(crate) async fn consumer_group_heartbeat(
    client: &Arc<Client>,
    request: ConsumerGroupHeartbeatRequest,
    version: i16,
) -> ConsumerGroupHeartbeatResponse {
    match heartbeat(client, request, version).await {
        Ok(response) => response,
        Err((error, message)) => ConsumerGroupHeartbeatResponse {
            error_code: error.code(),
            error_message: Some(message.into()),
            ..ConsumerGroupHeartbeatResponse::default()
        },
    }
}

pub(super) fn api_error(failure: GroupRequestError) -> ApiError {
    let error = match &failure {
        // Kafka returns the same error if the group has members of the classic protocol.
        GroupRequestError::Refused(GroupError::KindMismatch(_)) => ErrorCode::GroupIdNotFound,
        _ => ErrorCode::from(&failure),
    };
    (error, failure.to_string())
}

/// Returns the group of a heartbeat.
///
/// # Errors
/// Returns an error if the name is invalid or the client may not read the group.
pub(super) fn heartbeat_group(client: &Client, name: &str) -> Result<GroupId, ApiError> {
    authorized_group(client, Operation::Read, name).map_err(|error| match error {
        (ErrorCode::InvalidGroupId, message) => (ErrorCode::InvalidRequest, message),
        error => error,
    })
}

async fn heartbeat(
    client: &Arc<Client>,
    request: ConsumerGroupHeartbeatRequest,
    version: i16,
) -> Result<ConsumerGroupHeartbeatResponse, ApiError> {
    let group = heartbeat_group(client, &request.group_id)?;
    let member = member(client, &request, version)?;
    let response = ConsumerGroupHeartbeatResponse {
        member_id: Some(member.as_str().into()),
        member_epoch: request.member_epoch,
        ..ConsumerGroupHeartbeatResponse::default()
    };
    if let LEAVE_GROUP_MEMBER_EPOCH | LEAVE_GROUP_STATIC_MEMBER_EPOCH = request.member_epoch {
        let comes_back = request.member_epoch == LEAVE_GROUP_STATIC_MEMBER_EPOCH;
        let instance = copy_text(&request.instance_id);
        let departing = client
            .session
            .groups()
            .consumer_group_leave(group, member, instance, comes_back);
        departing.await.map_err(api_error)?;
        return Ok(response);
    }
    let heartbeat = parse_heartbeat(client, member, request)?;
    let reply = client
        .session
        .groups()
        .consumer_group_heartbeat(group, heartbeat)
        .await;
    let reply = reply.map_err(api_error)?;
    Ok(ConsumerGroupHeartbeatResponse {
        member_epoch: epoch(reply.epoch),
        heartbeat_interval_ms: milliseconds(reply.interval),
        assignment: reply.assignment.map(|kept| heartbeat_response::Assignment {
            topic_partitions: by_topic(&kept).map(response_topic).collect(),
        }),
        ..response
    })
}

fn response_topic((topic, partitions): (TopicId, Vec<i32>)) -> heartbeat_response::TopicPartitions {
    heartbeat_response::TopicPartitions {
        topic_id: *topic.as_bytes(),
        partitions,
    }
}

/// Groups partitions by topic.
pub(super) fn by_topic(
    partitions: &[PartitionKey],
) -> impl Iterator<Item = (TopicId, Vec<i32>)> + use<> {
    let mut topics = BTreeMap::<TopicId, Vec<i32>>::new();
    for key in partitions {
        let numbers = topics.entry(key.topic).or_default();
        numbers.push(key.partition.get() as i32);
    }
    topics.into_iter()
}

fn member(
    client: &Client,
    request: &ConsumerGroupHeartbeatRequest,
    version: i16,
) -> Result<MemberId, ApiError> {
    match &*request.member_id {
        "" if request.member_epoch == 0 && version < CLIENT_MEMBER_ID_MIN_VERSION => {
            Ok(MemberId::generate(&client.session.client_id()))
        }
        id => MemberId::new(id).map_err(|error| invalid_request(&error.to_string())),
    }
}

fn parse_heartbeat(
    client: &Client,
    member: MemberId,
    request: ConsumerGroupHeartbeatRequest,
) -> Result<ConsumerHeartbeat, ApiError> {
    let epoch = u64::try_from(request.member_epoch);
    let heartbeat = ConsumerHeartbeat {
        member,
        epoch: epoch.map_err(|_| invalid_request("the member epoch is invalid"))?,
        instance: copy_text(&request.instance_id),
        client: (&*client.session.client_id()).into(),
        subscriber: None,
        client_host: client.host(),
        rack: copy_text(&request.rack_id),
        session_timeout: None,
        rebalance_timeout: match request.rebalance_timeout_ms {
            UNCHANGED_TIMEOUT => None,
            milliseconds => Some(Duration::from_millis(
                u64::try_from(milliseconds)
                    .map_err(|_| invalid_request("a timeout must not be negative"))?,
            )),
        },
        topics: request
            .subscribed_topic_names
            .map(|names| names.iter().map(|name| (&**name).into()).collect()),
        pattern: copy_text(&request.subscribed_topic_regex),
        assignor: copy_text(&request.server_assignor),
        owned: request.topic_partitions.map(owned).transpose()?,
    };
    let empty = |text: &Option<Box<str>>| text.as_deref() == Some("");
    if empty(&heartbeat.instance) || empty(&heartbeat.rack) {
        return Err(invalid_request("an instance id or rack must not be empty"));
    }
    if heartbeat.epoch == 0 {
        check_join(&heartbeat)?;
    }
    Ok(heartbeat)
}

/// Checks that the first heartbeat of a member contains all required fields.
///
/// # Errors
/// Returns an error if a field is missing.
fn check_join(heartbeat: &ConsumerHeartbeat) -> Result<(), ApiError> {
    if heartbeat.rebalance_timeout.is_none() {
        return Err(invalid_request(
            "a joining member must send its rebalance timeout",
        ));
    }
    if heartbeat.topics.is_none() && heartbeat.pattern.is_none() {
        return Err(invalid_request(
            "a joining member must send its subscription",
        ));
    }
    match &heartbeat.owned {
        Some(owned) if owned.is_empty() => Ok(()),
        _ => Err(invalid_request(
            "a joining member must send an empty list of partitions",
        )),
    }
}

fn owned(
    topics: Vec<heartbeat_request::TopicPartitions>,
) -> Result<BTreeSet<PartitionKey>, ApiError> {
    let mut owned = BTreeSet::new();
    for topic in topics {
        for number in topic.partitions {
            let number = u32::try_from(number)
                .map_err(|_| invalid_request("a partition must not be negative"))?;
            owned.insert(PartitionKey {
                topic: TopicId::from_bytes(topic.topic_id),
                partition: PartitionId::new(number),
            });
        }
    }
    Ok(owned)
}

pub(crate) async fn consumer_group_describe(
    client: &Arc<Client>,
    request: ConsumerGroupDescribeRequest,
    _version: i16,
) -> ConsumerGroupDescribeResponse {
    let mut groups = Vec::with_capacity(request.group_ids.len());
    for name in request.group_ids {
        let described = match describe(client, &name, GroupKind::Consumer).await {
            Ok(described) => described_group(client, described),
            Err((error, message)) => DescribedGroup {
                error_code: error.code(),
                error_message: Some(message.into()),
                ..DescribedGroup::default()
            },
        };
        let requested = request.include_authorized_operations && described.error_code == 0;
        groups.push(DescribedGroup {
            authorized_operations: group_operations(&client.session, requested, &name),
            group_id: name,
            ..described
        });
    }
    ConsumerGroupDescribeResponse {
        groups,
        ..ConsumerGroupDescribeResponse::default()
    }
}

/// Describes a group of the given kind.
///
/// # Errors
/// Returns an error if the group does not exist or is of another kind.
pub(super) async fn describe(
    client: &Client,
    name: &str,
    kind: GroupKind,
) -> Result<GroupDescription, ApiError> {
    let group = group(name).map_err(|error| (error, "the group does not exist".to_owned()))?;
    let described = client.session.groups().describe_group(group).await;
    match described.map_err(api_error)? {
        described if described.summary.kind == kind => Ok(described),
        described => {
            let other = GroupError::KindMismatch(described.summary.group);
            // After this error, clients that ask for a consumer group send the request of the
            // classic protocol.
            Err(api_error(other.into()))
        }
    }
}

fn described_group(client: &Client, group: GroupDescription) -> DescribedGroup {
    let members = group.members.iter();
    DescribedGroup {
        group_state: state(&group.summary).into(),
        group_epoch: epoch(group.epoch),
        assignment_epoch: epoch(group.epoch),
        assignor_name: (&*group.assignor).into(),
        members: members
            .map(|member| described_member(client, member))
            .collect(),
        ..DescribedGroup::default()
    }
}

fn described_member(client: &Client, member: &MemberView) -> Member {
    let text = |text: &str| Some(Text::from(text)).filter(|text| !text.is_empty());
    let spec = &member.spec;
    Member {
        member_id: member.id.as_str().into(),
        instance_id: spec.instance.as_deref().and_then(text),
        rack_id: text(&spec.rack),
        member_epoch: epoch(member.assignment.epoch),
        client_id: (&*spec.client).into(),
        client_host: (&*spec.client_host).into(),
        subscribed_topic_names: spec.topics.iter().map(|name| (&**name).into()).collect(),
        subscribed_topic_regex: spec.pattern.as_deref().and_then(text),
        assignment: assignment(client, &member.assignment.owned),
        target_assignment: assignment(client, &member.target),
        member_type: CONSUMER_MEMBER,
    }
}

/// Returns the partitions whose topics still exist.
fn assignment(client: &Client, partitions: &[PartitionKey]) -> described::Assignment {
    let topics = by_topic(partitions).filter_map(|(topic, partitions)| {
        let name = client.session.topic_name(topic)?;
        Some(described::TopicPartitions {
            topic_id: *topic.as_bytes(),
            topic_name: name.as_str().into(),
            partitions,
        })
    });
    described::Assignment {
        topic_partitions: topics.collect(),
    }
}
