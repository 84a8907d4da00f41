//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup: the classic group protocol.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_broker::api::{
    ClassicJoin, ClassicMember, ClassicSync, GroupError, GroupId, GroupRequestError, GroupSummary,
    Joined, JoinedMember, MemberId, Protocol, Resource,
};
use quipu_model::acl::Operation;

use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    wire::{
        Text,
        messages::{
            heartbeat_request::HeartbeatRequest,
            heartbeat_response::HeartbeatResponse,
            join_group_request::JoinGroupRequest,
            join_group_response::{JoinGroupResponse, JoinGroupResponseMember},
            leave_group_request::{LeaveGroupRequest, MemberIdentity},
            leave_group_response::{LeaveGroupResponse, MemberResponse},
            sync_group_request::SyncGroupRequest,
            sync_group_response::SyncGroupResponse,
        },
    },
};

/// The first version in which a new member first receives an id and then joins with it.
const MEMBER_ID_REQUIRED_MIN_VERSION: i16 = 4;
/// The first version in which the name of the protocol can be null.
const NULL_PROTOCOL_MIN_VERSION: i16 = 7;
/// The first version in which the response can instruct the group leader to skip the assignment.
const SKIP_ASSIGNMENT_MIN_VERSION: i16 = 9;
/// The first version in which several members can leave with one request.
const BATCH_LEAVE_MIN_VERSION: i16 = 3;

/// Parses the name of a group.
///
/// # Errors
/// Returns an error if the name is invalid.
pub(super) fn group(name: &str) -> Result<GroupId, ErrorCode> {
    GroupId::new(name).map_err(|_| ErrorCode::InvalidGroupId)
}

/// Parses the name of a group, and authorizes an operation before the request is validated.
///
/// # Errors
/// Returns an error if the name is invalid or the client may not perform the operation.
pub(super) fn authorized_group(
    client: &Client,
    operation: Operation,
    name: &str,
) -> Result<GroupId, ApiError> {
    let group =
        group(name).map_err(|error| (error, "the group id must have 1 to 255 bytes".to_owned()))?;
    match client.session.check(operation, Resource::Group(&group)) {
        Ok(()) => Ok(group),
        Err(error) => Err((ErrorCode::from_coordinator_error(&error), error.message)),
    }
}

/// Returns the group that a member names in a request whose response has no error message.
///
/// # Errors
/// Returns an error if the name is invalid or the client may not read the group.
pub(super) fn readable_group(client: &Client, name: &str) -> Result<GroupId, ErrorCode> {
    authorized_group(client, Operation::Read, name).map_err(|(error, _)| error)
}

/// Returns Kafka's name for the state of a group.
pub(super) fn state(summary: &GroupSummary) -> &'static str {
    match summary.state {
        "EMPTY" => "Empty",
        "STABLE" => "Stable",
        "RECONCILING" => "Reconciling",
        "PREPARING_REBALANCE" => "PreparingRebalance",
        "COMPLETING_REBALANCE" => "CompletingRebalance",
        _ => "Unknown",
    }
}

/// Copies a string, so that it does not keep the received frame in memory.
pub(super) fn copy_text(text: &Option<Text>) -> Option<Box<str>> {
    text.as_deref().map(Box::from)
}

/// Parses a member id. Returns `None` if it is empty.
///
/// # Errors
/// Returns an error if the id is invalid.
fn member_id(id: &str) -> Result<Option<MemberId>, ErrorCode> {
    match id {
        "" => Ok(None),
        id => MemberId::new(id)
            .map(Some)
            .map_err(|_| ErrorCode::UnknownMemberId),
    }
}

/// Returns the member that has sent a request.
///
/// # Errors
/// Returns an error if the member id is empty or invalid.
pub(super) fn member(
    id: &str,
    instance: &Option<Text>,
    generation: i32,
) -> Result<ClassicMember, ErrorCode> {
    Ok(ClassicMember {
        id: member_id(id)?.ok_or(ErrorCode::UnknownMemberId)?,
        instance: copy_text(instance),
        generation,
    })
}

/// Converts milliseconds. Negative values become zero.
fn milliseconds(milliseconds: i32) -> Duration {
    Duration::from_millis(u64::try_from(milliseconds).unwrap_or_default())
}

pub(crate) async fn join_group(
    client: &Arc<Client>,
    request: JoinGroupRequest,
    version: i16,
) -> JoinGroupResponse {
    let requested_id = request.member_id.clone();
    let error_response = |error: ErrorCode, member_id: Text| JoinGroupResponse {
        error_code: error.code(),
        protocol_name: (version < NULL_PROTOCOL_MIN_VERSION).then(Text::default),
        member_id,
        ..JoinGroupResponse::default()
    };
    let parsed = readable_group(client, &request.group_id)
        .and_then(|group| Ok((group, parse_join(client, &request, version)?)));
    let (group, join) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return error_response(error, requested_id),
    };
    // Releases the frame before waiting for the other members.
    drop(request);
    match client.session.groups().join_group(group, join).await {
        Ok(joined) => joined_response(joined),
        Err(GroupRequestError::Refused(GroupError::MemberIdRequired(id))) => {
            error_response(ErrorCode::MemberIdRequired, id.as_str().into())
        }
        Err(failure) => error_response(ErrorCode::from(&failure), requested_id),
    }
}

fn parse_join(
    client: &Client,
    request: &JoinGroupRequest,
    version: i16,
) -> Result<ClassicJoin, ErrorCode> {
    let name = client.session.client_id();
    let instance = copy_text(&request.group_instance_id);
    let session_timeout = milliseconds(request.session_timeout_ms);
    let protocols = request.protocols.iter().map(|protocol| Protocol {
        name: (&*protocol.name).into(),
        metadata: Bytes::copy_from_slice(&protocol.metadata),
    });
    Ok(ClassicJoin {
        member: member_id(&request.member_id)?,
        new_member_id: MemberId::generate(instance.as_deref().unwrap_or(&name)),
        instance,
        requires_known_member_id: version >= MEMBER_ID_REQUIRED_MIN_VERSION,
        supports_skip_assignment: version >= SKIP_ASSIGNMENT_MIN_VERSION,
        client: (&*name).into(),
        client_host: client.host(),
        session_timeout,
        rebalance_timeout: match request.rebalance_timeout_ms {
            ..0 => session_timeout,
            timeout => milliseconds(timeout),
        },
        protocol_type: (&*request.protocol_type).into(),
        protocols: protocols.collect(),
    })
}

fn joined_response(joined: Joined) -> JoinGroupResponse {
    let member = |member: JoinedMember| JoinGroupResponseMember {
        member_id: member.id.as_str().into(),
        group_instance_id: member.instance.as_deref().map(Text::from),
        metadata: member.metadata,
    };
    JoinGroupResponse {
        generation_id: joined.generation,
        protocol_type: Some((&*joined.protocol_type).into()),
        protocol_name: Some((&*joined.protocol).into()),
        leader: joined.leader.as_str().into(),
        skip_assignment: joined.skip_assignment,
        member_id: joined.member.as_str().into(),
        members: joined.members.into_iter().map(member).collect(),
        ..JoinGroupResponse::default()
    }
}

pub(crate) async fn sync_group(
    client: &Arc<Client>,
    request: SyncGroupRequest,
    _version: i16,
) -> SyncGroupResponse {
    let error_response = |error: ErrorCode| SyncGroupResponse {
        error_code: error.code(),
        ..SyncGroupResponse::default()
    };
    let parsed = readable_group(client, &request.group_id).and_then(|group| {
        let (id, instance) = (&request.member_id, &request.group_instance_id);
        Ok((group, member(id, instance, request.generation_id)?))
    });
    let (group, member) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => return error_response(error),
    };
    let assignments = request.assignments.iter().map(|assigned| {
        let assignment = Bytes::copy_from_slice(&assigned.assignment);
        ((&*assigned.member_id).into(), assignment)
    });
    let sync = ClassicSync {
        member,
        protocol_type: copy_text(&request.protocol_type),
        protocol: copy_text(&request.protocol_name),
        assignments: assignments.collect(),
    };
    // Releases the frame before waiting for the group leader.
    drop(request);
    match client.session.groups().sync_group(group, sync).await {
        Ok(synced) => SyncGroupResponse {
            protocol_type: Some((&*synced.protocol_type).into()),
            protocol_name: Some((&*synced.protocol).into()),
            assignment: synced.assignment,
            ..SyncGroupResponse::default()
        },
        Err(failure) => error_response(ErrorCode::from(&failure)),
    }
}

pub(crate) async fn heartbeat(
    client: &Arc<Client>,
    request: HeartbeatRequest,
    _version: i16,
) -> HeartbeatResponse {
    let beat = async {
        let group = readable_group(client, &request.group_id)?;
        let (id, instance) = (&request.member_id, &request.group_instance_id);
        let member = member(id, instance, request.generation_id)?;
        let beat = client.session.groups().heartbeat_group(group, member).await;
        beat.map_err(|failure| ErrorCode::from(&failure))
    };
    HeartbeatResponse {
        error_code: beat.await.err().unwrap_or(ErrorCode::None).code(),
        ..HeartbeatResponse::default()
    }
}

pub(crate) async fn leave_group(
    client: &Arc<Client>,
    request: LeaveGroupRequest,
    version: i16,
) -> LeaveGroupResponse {
    let error_response = |error: ErrorCode| LeaveGroupResponse {
        error_code: error.code(),
        ..LeaveGroupResponse::default()
    };
    let group = match readable_group(client, &request.group_id) {
        Ok(group) => group,
        Err(error) => return error_response(error),
    };
    let members = match version < BATCH_LEAVE_MIN_VERSION {
        true => vec![MemberIdentity {
            member_id: request.member_id,
            ..MemberIdentity::default()
        }],
        false => request.members,
    };
    let mut response = LeaveGroupResponse::default();
    for member in members {
        let error = match leave(client, group.clone(), &member).await {
            Ok(()) => ErrorCode::None,
            // These errors apply to all members. The client searches for the coordinator again and
            // retries.
            Err(error @ (ErrorCode::NotCoordinator | ErrorCode::CoordinatorLoadInProgress)) => {
                return error_response(error);
            }
            Err(error) => error,
        };
        if version < BATCH_LEAVE_MIN_VERSION {
            response.error_code = error.code();
        }
        response.members.push(MemberResponse {
            member_id: member.member_id,
            group_instance_id: member.group_instance_id,
            error_code: error.code(),
        });
    }
    response
}

async fn leave(
    client: &Arc<Client>,
    group: GroupId,
    member: &MemberIdentity,
) -> Result<(), ErrorCode> {
    let id = member_id(&member.member_id)?;
    let instance = copy_text(&member.group_instance_id);
    match client
        .session
        .groups()
        .leave_group(group, id, instance)
        .await
    {
        Ok(()) => Ok(()),
        Err(GroupRequestError::Refused(
            GroupError::UnknownGroup(_) | GroupError::KindMismatch(_),
        )) => Err(ErrorCode::UnknownMemberId),
        Err(failure) => Err(ErrorCode::from(&failure)),
    }
}
