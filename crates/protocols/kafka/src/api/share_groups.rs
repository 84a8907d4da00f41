//! ShareGroupHeartbeat and ShareGroupDescribe: the members of share groups.

use std::sync::Arc;

use quipu_broker::api::{
    GroupDescription, GroupError, GroupKind, GroupSummary, MemberId, MemberView, ShareHeartbeat,
};
use quipu_model::PartitionKey;

use super::{
    consumer_groups::{api_error, by_topic, describe, epoch, heartbeat_group},
    groups::{copy_text, group, state},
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
            share_group_describe_request::ShareGroupDescribeRequest,
            share_group_describe_response::{
                self as described, DescribedGroup, Member, ShareGroupDescribeResponse,
            },
            share_group_heartbeat_request::ShareGroupHeartbeatRequest,
            share_group_heartbeat_response::{
                Assignment, ShareGroupHeartbeatResponse, TopicPartitions,
            },
        },
    },
};

/// This value of the epoch means that the member leaves.
const LEAVE_GROUP_MEMBER_EPOCH: i32 = -1;
/// The maximum length of a member id: the text of a UUID.
const MAX_MEMBER_ID_BYTES: usize = 36;

pub(crate) async fn share_group_heartbeat(
    client: &Arc<Client>,
    request: ShareGroupHeartbeatRequest,
    _version: i16,
) -> ShareGroupHeartbeatResponse {
    match heartbeat(client, request).await {
        Ok(response) => response,
        Err((error, message)) => ShareGroupHeartbeatResponse {
            error_code: error.code(),
            error_message: Some(message.into()),
            ..ShareGroupHeartbeatResponse::default()
        },
    }
}

async fn heartbeat(
    client: &Arc<Client>,
    request: ShareGroupHeartbeatRequest,
) -> Result<ShareGroupHeartbeatResponse, ApiError> {
    let group = heartbeat_group(client, &request.group_id)?;
    let member = MemberId::new(&request.member_id);
    let member = member
        .ok()
        .filter(|id| id.as_str().len() <= MAX_MEMBER_ID_BYTES);
    let member = member.ok_or_else(|| invalid_request("the member id must have 1 to 36 bytes"))?;
    let response = ShareGroupHeartbeatResponse {
        member_id: Some(member.as_str().into()),
        member_epoch: request.member_epoch,
        ..ShareGroupHeartbeatResponse::default()
    };
    if request.member_epoch == LEAVE_GROUP_MEMBER_EPOCH {
        let departing = client
            .session
            .share_groups()
            .share_group_leave(group, member);
        departing.await.map_err(api_error)?;
        return Ok(response);
    }
    let config = client.session.share_groups().group_config(&group);
    let epoch_number = u64::try_from(request.member_epoch);
    let heartbeat = ShareHeartbeat {
        member,
        epoch: epoch_number.map_err(|_| invalid_request("the member epoch is invalid"))?,
        client: (&*client.session.client_id()).into(),
        client_host: client.host(),
        rack: copy_text(&request.rack_id),
        topics: request
            .subscribed_topic_names
            .map(|names| names.iter().map(|name| (&**name).into()).collect()),
        session_timeout: config.session_timeout,
    };
    let reply = client
        .session
        .share_groups()
        .share_group_heartbeat(group, heartbeat)
        .await;
    let reply = reply.map_err(api_error)?;
    let assignment = reply.assignment.map(|partitions| Assignment {
        topic_partitions: by_topic(&partitions)
            .map(|(topic, partitions)| TopicPartitions {
                topic_id: *topic.as_bytes(),
                partitions,
            })
            .collect(),
    });
    Ok(ShareGroupHeartbeatResponse {
        member_epoch: epoch(reply.epoch),
        heartbeat_interval_ms: milliseconds(config.heartbeat_interval),
        assignment,
        ..response
    })
}

pub(crate) async fn share_group_describe(
    client: &Arc<Client>,
    request: ShareGroupDescribeRequest,
    _version: i16,
) -> ShareGroupDescribeResponse {
    let mut groups = Vec::with_capacity(request.group_ids.len());
    for name in request.group_ids {
        let described = match describe(client, &name, GroupKind::Share).await {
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
    ShareGroupDescribeResponse {
        groups,
        ..ShareGroupDescribeResponse::default()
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
    let spec = &member.spec;
    Member {
        member_id: member.id.as_str().into(),
        rack_id: Some(Text::from(&*spec.rack)).filter(|rack| !rack.is_empty()),
        member_epoch: epoch(member.assignment.epoch),
        client_id: (&*spec.client).into(),
        client_host: (&*spec.client_host).into(),
        subscribed_topic_names: spec.topics.iter().map(|name| (&**name).into()).collect(),
        assignment: assignment(client, &member.assignment.owned),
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

/// Returns the summary of a share group.
///
/// # Errors
/// Returns an error if the group does not exist or is of another kind.
pub(super) async fn share_group(client: &Client, name: &str) -> Result<GroupSummary, ApiError> {
    let group = group(name).map_err(|error| (error, "the group does not exist".to_owned()))?;
    let summary = client.session.groups().group_summary(group).await;
    match summary.map_err(api_error)? {
        summary if summary.kind == GroupKind::Share => Ok(summary),
        other => Err(api_error(GroupError::KindMismatch(other.group).into())),
    }
}

/// Checks that a group is a share group without members.
///
/// # Errors
/// Returns an error if it is not.
pub(super) async fn check_empty(client: &Client, name: &str) -> Result<(), ApiError> {
    let summary = share_group(client, name).await?;
    match summary.members {
        0 => Ok(()),
        _ => {
            let error = GroupError::NotEmpty(summary.group);
            Err((ErrorCode::NonEmptyGroup, error.to_string()))
        }
    }
}
