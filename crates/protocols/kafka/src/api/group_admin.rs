//! DescribeGroups, ListGroups and DeleteGroups.

use std::sync::Arc;

use quipu_broker::api::{
    ClassicDescription, ClassicMemberView, GroupError, GroupKind, GroupRequestError, GroupSummary,
};
use quipu_model::acl::Operation;

use super::{
    groups::{authorized_group, group, state},
    operations::group_operations,
    share_offsets::delete_share_state,
};
use crate::{
    client::Client,
    error::ErrorCode,
    settings::ApiError,
    wire::{
        Text,
        messages::{
            delete_groups_request::DeleteGroupsRequest,
            delete_groups_response::{DeletableGroupResult, DeleteGroupsResponse},
            describe_groups_request::DescribeGroupsRequest,
            describe_groups_response::{
                DescribeGroupsResponse, DescribedGroup, DescribedGroupMember,
            },
            list_groups_request::ListGroupsRequest,
            list_groups_response::{ListGroupsResponse, ListedGroup},
        },
    },
};

/// The first version with an error for a group that does not exist. Earlier versions report such a
/// group as dead.
const GROUP_ID_NOT_FOUND_MIN_VERSION: i16 = 6;

pub(crate) async fn describe_groups(
    client: &Arc<Client>,
    request: DescribeGroupsRequest,
    version: i16,
) -> DescribeGroupsResponse {
    let mut groups = Vec::with_capacity(request.groups.len());
    for name in request.groups {
        let described = match describe(client, &name).await {
            Ok(described) => describe_response(described),
            Err((ErrorCode::GroupIdNotFound, message)) => DescribedGroup {
                error_code: match version < GROUP_ID_NOT_FOUND_MIN_VERSION {
                    true => ErrorCode::None.code(),
                    false => ErrorCode::GroupIdNotFound.code(),
                },
                error_message: Some(message.into()),
                group_state: "Dead".into(),
                ..DescribedGroup::default()
            },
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
    DescribeGroupsResponse {
        groups,
        ..DescribeGroupsResponse::default()
    }
}

async fn describe(client: &Client, name: &str) -> Result<ClassicDescription, ApiError> {
    let group = group(name).map_err(|error| (error, "the group does not exist".to_owned()))?;
    let described = client.session.groups().describe_classic_group(group).await;
    described.map_err(|failure| match &failure {
        // This request describes only classic groups.
        GroupRequestError::Refused(GroupError::KindMismatch(_)) => {
            (ErrorCode::GroupIdNotFound, failure.to_string())
        }
        _ => (ErrorCode::from(&failure), failure.to_string()),
    })
}

fn describe_response(described: ClassicDescription) -> DescribedGroup {
    let member = |member: ClassicMemberView| DescribedGroupMember {
        member_id: member.id.as_str().into(),
        group_instance_id: member.instance.as_deref().map(Text::from),
        client_id: (&*member.client).into(),
        client_host: (&*member.client_host).into(),
        member_metadata: member.metadata,
        member_assignment: member.assignment,
    };
    DescribedGroup {
        group_state: described.state.into(),
        protocol_type: (&*described.protocol_type).into(),
        protocol_data: (&*described.protocol).into(),
        members: described.members.into_iter().map(member).collect(),
        ..DescribedGroup::default()
    }
}

pub(crate) async fn list_groups(
    client: &Arc<Client>,
    request: ListGroupsRequest,
    _version: i16,
) -> ListGroupsResponse {
    let (groups, error) = match client.session.groups().list_groups().await {
        Ok((groups, false)) => (groups, ErrorCode::None),
        Ok((groups, true)) => (groups, ErrorCode::CoordinatorLoadInProgress),
        Err(error) => (Vec::new(), ErrorCode::from_coordinator_error(&error)),
    };
    let matches_filter = |filter: &[Text], value: &str| {
        filter.is_empty() || filter.iter().any(|it| it.eq_ignore_ascii_case(value))
    };
    let groups = groups.into_iter().filter_map(|summary| {
        let (state, kind) = (state(&summary), kind(&summary));
        let fits = matches_filter(&request.states_filter, state)
            && matches_filter(&request.types_filter, kind);
        fits.then(|| ListedGroup {
            group_id: summary.group.as_str().into(),
            protocol_type: (&*summary.protocol_type).into(),
            group_state: state.into(),
            group_type: kind.into(),
        })
    });
    ListGroupsResponse {
        error_code: error.code(),
        groups: groups.collect(),
        ..ListGroupsResponse::default()
    }
}

/// Returns Kafka's name for the type of a group.
fn kind(summary: &GroupSummary) -> &'static str {
    match summary.kind {
        GroupKind::Consumer => "consumer",
        GroupKind::Classic | GroupKind::Empty => "classic",
        GroupKind::Share => "share",
    }
}

pub(crate) async fn delete_groups(
    client: &Arc<Client>,
    request: DeleteGroupsRequest,
    _version: i16,
) -> DeleteGroupsResponse {
    let mut results = Vec::with_capacity(request.groups_names.len());
    for name in request.groups_names {
        let deleted = delete(client, &name).await;
        results.push(DeletableGroupResult {
            group_id: name,
            error_code: deleted.err().unwrap_or(ErrorCode::None).code(),
        });
    }
    DeleteGroupsResponse {
        results,
        ..DeleteGroupsResponse::default()
    }
}

async fn delete(client: &Client, name: &str) -> Result<(), ErrorCode> {
    let group = authorized_group(client, Operation::Delete, name).map_err(|(error, _)| error)?;
    delete_share_state(client, &group).await?;
    let deleted = client.session.groups().delete_group(group).await;
    deleted.map_err(|failure| ErrorCode::from(&failure))
}
