//! The gRPC service `quipu.v1.Groups`.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream::BoxStream};
use quipu_broker::{
    BrokerError, Reason,
    api::{
        CommittedOffset, CommittedPosition, Committer, GroupDescription, GroupId, GroupKind,
        GroupSummary, MemberId, MemberView, Resource, Session,
    },
};
use quipu_model::{LeaderEpoch, Offset, PartitionKey, TimestampMs, acl::Operation};
use quipu_proto::v1::{
    self, CommitOffsetsRequest, CommitOffsetsResponse, DeleteGroupRequest, DeleteGroupResponse,
    DeleteOffsetsRequest, DeleteOffsetsResponse, DescribeGroupRequest, DescribeGroupResponse,
    Error, FetchOffsetsRequest, FetchOffsetsResponse, FindCoordinatorRequest,
    FindCoordinatorResponse, GroupListing, GroupMember, ListGroupsRequest, ListGroupsResponse,
    MemberDescription, PartitionOffset, RefusedOffset, SessionRequest, SessionResponse,
    TopicOffsets, TopicPartitions, groups_server,
};
use tonic::{Request, Response, Status, Streaming};

use crate::{
    addresses, convert, member_stream,
    session::{accept, filtered},
};

/// Implements the consumer group API.
#[derive(Clone, Debug)]
pub(crate) struct GroupsService;

fn group_id(name: &str) -> Result<GroupId, BrokerError> {
    Ok(GroupId::new(name)?)
}

impl groups_server::Groups for GroupsService {
    async fn find_coordinator(
        &self,
        request: Request<FindCoordinatorRequest>,
    ) -> Result<Response<FindCoordinatorResponse>, Status> {
        let (session, request) = accept(request)?;
        let group = group_id(&request.group)?;
        let coordinator = session.groups().wait_for_coordinator(&group).await?;
        Ok(Response::new(FindCoordinatorResponse {
            coordinator: Some(addresses::coordinator(session.listener(), coordinator)?),
        }))
    }

    async fn commit_offsets(
        &self,
        request: Request<CommitOffsetsRequest>,
    ) -> Result<Response<CommitOffsetsResponse>, Status> {
        let (session, request) = accept(request)?;
        Ok(Response::new(commit(&session, request).await?))
    }

    async fn fetch_offsets(
        &self,
        request: Request<FetchOffsetsRequest>,
    ) -> Result<Response<FetchOffsetsResponse>, Status> {
        let (session, request) = accept(request)?;
        let group = group_id(&request.group)?;
        session.check(Operation::Describe, Resource::Group(&group))?;
        let wanted = match request.topics.is_empty() {
            true => None,
            false => Some(partition_keys(&session, &request.topics)?),
        };
        let fetch = session.groups().fetch_offsets(group, None, wanted);
        let fetched = fetch.await.map_err(BrokerError::from)?;
        if request.require_stable {
            check_stable(&session, &request.group, &fetched.unstable)?;
        }
        let topics = topic_offsets(&session, fetched.committed);
        // A right that was removed meanwhile must not look like a missing offset.
        check_topics(&session, Operation::Describe, &request.topics)?;
        filtered(&session, FetchOffsetsResponse { topics })
    }

    async fn delete_offsets(
        &self,
        request: Request<DeleteOffsetsRequest>,
    ) -> Result<Response<DeleteOffsetsResponse>, Status> {
        let (session, request) = accept(request)?;
        let group = group_id(&request.group)?;
        session.check(Operation::Delete, Resource::Group(&group))?;
        check_topics(&session, Operation::Read, &request.topics)?;
        let partitions = partition_keys(&session, &request.topics)?;
        let deleting = session.groups().delete_offsets(group, partitions);
        deleting.await.map_err(BrokerError::from)?;
        Ok(Response::new(DeleteOffsetsResponse {}))
    }

    async fn list_groups(
        &self,
        request: Request<ListGroupsRequest>,
    ) -> Result<Response<ListGroupsResponse>, Status> {
        let (session, _) = accept(request)?;
        session.groups().check_coordinator_quorums().await?;
        let (groups, loading) = session.groups().list_groups().await?;
        filtered(
            &session,
            ListGroupsResponse {
                groups: groups.into_iter().map(group_listing).collect(),
                loading,
            },
        )
    }

    async fn describe_group(
        &self,
        request: Request<DescribeGroupRequest>,
    ) -> Result<Response<DescribeGroupResponse>, Status> {
        let (session, request) = accept(request)?;
        let group = group_id(&request.group)?;
        let coordinator = session.groups().wait_for_coordinator(&group).await?;
        let describing = session.groups().describe_group(group);
        let described: GroupDescription = describing.await.map_err(BrokerError::from)?;
        let members = described.members.iter();
        filtered(
            &session,
            DescribeGroupResponse {
                members: members
                    .map(|member| member_description(&session, member))
                    .collect(),
                group: Some(group_listing(described.summary)),
                epoch: described.epoch,
                assignor: described.assignor,
                coordinator: Some(addresses::coordinator(session.listener(), coordinator)?),
            },
        )
    }

    async fn delete_group(
        &self,
        request: Request<DeleteGroupRequest>,
    ) -> Result<Response<DeleteGroupResponse>, Status> {
        let (session, request) = accept(request)?;
        let group = group_id(&request.group)?;
        let deleting = session.groups().delete_group(group);
        deleting.await.map_err(BrokerError::from)?;
        Ok(Response::new(DeleteGroupResponse {}))
    }

    type SessionStream = BoxStream<'static, Result<SessionResponse, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<SessionRequest>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let (session, request) = accept(request)?;
        let responses = member_stream::serve(session, request);
        Ok(Response::new(responses.boxed()))
    }
}

async fn commit(
    session: &Session,
    request: CommitOffsetsRequest,
) -> Result<CommitOffsetsResponse, BrokerError> {
    let group = group_id(&request.group)?;
    session.check(Operation::Read, Resource::Group(&group))?;
    let producer = request
        .transaction
        .as_ref()
        .map(convert::transactional_producer)
        .transpose()?;
    let committer = match request.member {
        // This is how a consumer stores its first start, beside the members of other topics.
        None if !request.expected.is_empty() => Committer::NonReader,
        member => committer(member)?,
    };
    let (mut offsets, mut refused) = (Vec::new(), Vec::new());
    for topic in request.topics {
        for partition in topic.partitions {
            let number = partition.partition;
            match committed(session, &topic.topic, partition).await {
                Ok(offset) => offsets.push(offset),
                Err(error) => refused.push(refused_offset(&topic.topic, number, error)),
            }
        }
    }
    // An error of the coordinator would hide that the client may commit nothing.
    let mut errors = refused.iter().filter_map(|it| it.error.as_ref());
    if offsets.is_empty() && errors.any(|it| it.reason() == v1::ErrorReason::TopicForbidden) {
        let outdated = false;
        return Ok(CommitOffsetsResponse { refused, outdated });
    }
    let (groups, mut expected) = (session.groups(), Vec::new());
    for topic in request.expected {
        for partition in topic.partitions {
            expected.push(offset_of(session, &topic.topic, partition)?);
        }
    }
    let errors = match &producer {
        None => {
            let replacing = groups.replace_offsets(group, committer, expected, offsets);
            replacing.await?
        }
        Some(producer) if expected.is_empty() => {
            let sending = groups.commit_offsets_in_transaction(producer, group, committer, offsets);
            Some(sending.await?)
        }
        Some(_) => {
            let message = "a commit in a transaction cannot have expected offsets";
            return Err(BrokerError::new(Reason::InvalidRequest, message));
        }
    };
    let outdated = errors.is_none();
    for (key, error) in errors.into_iter().flatten() {
        let name = session.topic_name(key.topic);
        let name = name.as_ref().map_or("", |name| name.as_str());
        refused.push(refused_offset(name, key.partition.get(), error.into()));
    }
    Ok(CommitOffsetsResponse { refused, outdated })
}

async fn committed(
    session: &Session,
    topic: &str,
    partition: PartitionOffset,
) -> Result<(PartitionKey, CommittedOffset), BrokerError> {
    let offset = Offset::new(partition.offset);
    let (key, value) = offset_of(session, topic, partition)?;
    session.groups().check_not_past_end(key, offset).await?;
    Ok((key, value))
}

fn offset_of(
    session: &Session,
    topic: &str,
    partition: PartitionOffset,
) -> Result<(PartitionKey, CommittedOffset), BrokerError> {
    session.check(Operation::Read, Resource::Topic(topic))?;
    Ok((
        session.partition_key(topic, partition.partition)?,
        CommittedOffset {
            position: CommittedPosition::At(Offset::new(partition.offset)),
            leader_epoch: partition.leader_epoch.map(LeaderEpoch::new),
            metadata: partition.metadata.into(),
            // The coordinator sets the time when it stores the offset.
            committed_at: TimestampMs::NONE,
        },
    ))
}

/// Fails if a transaction has pending offsets for a partition that still exists.
fn check_stable(
    session: &Session,
    group: &str,
    unstable: &BTreeSet<PartitionKey>,
) -> Result<(), BrokerError> {
    let named = |key: &PartitionKey| Some((session.topic_name(key.topic)?, key.partition));
    match unstable.iter().find_map(named) {
        None => Ok(()),
        Some((topic, partition)) => Err(BrokerError::new(
            Reason::UnstableOffsets,
            format!(
                "a transaction has a pending offset of group {group} for partition {partition} of {topic}: retry until it has ended"
            ),
        )),
    }
}

fn check_topics(
    session: &Session,
    operation: Operation,
    topics: &[TopicPartitions],
) -> Result<(), BrokerError> {
    topics
        .iter()
        .try_for_each(|it| session.check(operation, Resource::Topic(&it.topic)))
}

fn partition_keys(
    session: &Session,
    topics: &[TopicPartitions],
) -> Result<Vec<PartitionKey>, BrokerError> {
    let named = topics.iter().flat_map(|topic| {
        let partitions = topic.partitions.iter();
        partitions.map(|partition| (topic.topic.as_str(), *partition))
    });
    named
        .map(|(topic, partition)| session.partition_key(topic, partition))
        .collect()
}

fn member_description(session: &Session, member: &MemberView) -> MemberDescription {
    let spec = &member.spec;
    let text = |text: &Option<Box<str>>| text.as_deref().unwrap_or_default().to_owned();
    MemberDescription {
        id: member.id.to_string(),
        instance_id: text(&spec.instance),
        client_id: spec.client.to_string(),
        rack: spec.rack.to_string(),
        epoch: member.assignment.epoch,
        topics: spec.topics.iter().map(ToString::to_string).collect(),
        pattern: text(&spec.pattern),
        owned: member_stream::by_topic(session, &member.assignment.owned),
        revoking: member_stream::by_topic(session, &member.assignment.revoking),
    }
}

/// Groups offsets by topic. Leaves out deleted topics, and positions that only a Kafka client
/// can interpret.
fn topic_offsets(
    session: &Session,
    offsets: Vec<(PartitionKey, CommittedOffset)>,
) -> Vec<TopicOffsets> {
    let mut topics = BTreeMap::<_, Vec<PartitionOffset>>::new();
    for (key, value) in offsets {
        if let Some(name) = session.topic_name(key.topic)
            && let CommittedPosition::At(offset) = value.position
        {
            let partition = PartitionOffset {
                partition: key.partition.get(),
                offset: offset.get(),
                leader_epoch: value.leader_epoch.map(LeaderEpoch::get),
                metadata: value.metadata.into(),
                committed_at_ms: value.committed_at.get(),
            };
            topics.entry(name).or_default().push(partition);
        }
    }
    let topics = topics.into_iter();
    topics
        .map(|(topic, partitions)| TopicOffsets {
            topic: topic.to_string(),
            partitions,
        })
        .collect()
}

fn committer(member: Option<GroupMember>) -> Result<Committer, BrokerError> {
    Ok(match member {
        None => Committer::NonMember,
        Some(GroupMember { id, epoch }) => Committer::Member {
            id: MemberId::new(&id)?,
            epoch,
        },
    })
}

fn refused_offset(topic: &str, partition: u32, error: BrokerError) -> RefusedOffset {
    RefusedOffset {
        topic: topic.to_owned(),
        partition,
        error: Some(Error::from(error)),
    }
}

fn group_listing(summary: GroupSummary) -> GroupListing {
    let kind = match summary.kind {
        GroupKind::Empty => v1::GroupKind::Unspecified,
        GroupKind::Consumer => v1::GroupKind::Consumer,
        GroupKind::Classic => v1::GroupKind::Classic,
        GroupKind::Share => v1::GroupKind::Share,
    };
    GroupListing {
        group: summary.group.to_string(),
        kind: kind.into(),
        state: summary.state.to_owned(),
        members: u32::try_from(summary.members).unwrap_or(u32::MAX),
    }
}
