//! Requests of consumer groups.

mod describe;

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use quipu_coordinator::{
    Subscriber,
    group::{
        ClassicJoin, ClassicMember, ClassicSync, Commit, CommittedOffset, Committer,
        ConsumerHeartbeat, ConsumerHeartbeatResponse, GroupError, GroupId, Joined, MemberId,
        MemberView, Reply, Synced, VoidTicket,
    },
};
use quipu_metadata::{BrokerError, GroupRequestError, MetadataImage, NodeAddress, Reason};
use quipu_model::{
    NodeId, Offset, PartitionKey, TopicId, TopicName,
    acl::{Operation, ResourceType},
};
use quipu_node::TransactionalProducer;

use super::{
    session::{Resource, Session},
    streams::MemberSession,
};

type RejectedOffsets = Vec<(PartitionKey, GroupError)>;

/// The offsets of a group.
#[derive(Clone, Debug, Default)]
pub struct FetchedOffsets {
    /// The offsets that are in effect.
    pub committed: Vec<(PartitionKey, CommittedOffset)>,
    /// The partitions whose offsets change if a transaction commits. They need not have a committed
    /// offset.
    pub unstable: BTreeSet<PartitionKey>,
}

/// The requests of a session about consumer groups and their offsets.
#[derive(Clone, Copy, Debug)]
pub struct GroupCalls<'a> {
    session: &'a Session,
}

impl Session {
    /// Returns the requests about consumer groups and their offsets.
    pub fn groups(&self) -> GroupCalls<'_> {
        GroupCalls { session: self }
    }

    /// Returns the client as the coordinator stores it, or `None` if ACLs do not apply to it.
    pub(super) fn subscriber(&self) -> Result<Option<Subscriber>, BrokerError> {
        let caller = self.caller();
        let is_unrestricted = caller.evaluate(|_| false)?;
        Ok((!is_unrestricted).then(|| Subscriber {
            principal: caller.principal().clone(),
            address: caller.address(),
        }))
    }

    /// Removes the topics that the client may not describe. Returns whether there were any.
    fn hide_topics(&self, member: &mut MemberView) -> bool {
        let (topics, owned) = (&mut member.spec.topics, &mut member.assignment.owned);
        let before = topics.len() + owned.len();
        // The members share their names, which are copied only if one is hidden.
        if !topics
            .iter()
            .all(|name| self.may_describe(Resource::Topic(name)))
        {
            Arc::make_mut(topics).retain(|name| self.may_describe(Resource::Topic(name)));
        }
        owned.retain(|key| self.may_describe(Resource::TopicId(key.topic)));
        topics.len() + owned.len() < before
    }

    /// Returns the key of a partition, given the name of its topic.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist.
    pub fn partition_key(&self, topic: &str, partition: u32) -> Result<PartitionKey, BrokerError> {
        let services = self.authorize(Operation::Describe, Resource::Topic(topic))?;
        services.node.partition_key(topic, partition)
    }

    /// Returns the name of a topic, or `None` if the topic was deleted.
    pub fn topic_name(&self, topic: TopicId) -> Option<TopicName> {
        let name = self.unrestricted().node.topic_name(topic);
        name.filter(|name| self.may_describe(Resource::Topic(name.as_str())))
    }
}

impl<'a> GroupCalls<'a> {
    /// Returns the node that coordinates a group.
    ///
    /// # Errors
    /// Returns an error if the group has no coordinator at present.
    pub fn find_coordinator(
        self,
        group: &'a GroupId,
    ) -> BoxFuture<'a, Result<NodeId, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Group(group))?;
            Ok(services.groups.find_coordinator(group).await?.id)
        })
    }

    /// Returns the address of a group's coordinator. Unlike [`GroupCalls::find_coordinator`], it
    /// waits before it reports a lost quorum, because links may break for a moment.
    ///
    /// # Errors
    /// Returns an error if the group has no coordinator at present.
    pub fn wait_for_coordinator(
        self,
        group: &'a GroupId,
    ) -> BoxFuture<'a, Result<NodeAddress, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Group(group))?;
            services.groups.wait_for_coordinator(group).await
        })
    }

    /// Connects a member to its coordinator, which then pushes assignments to it.
    ///
    /// # Errors
    /// Returns an error if another node is the coordinator, with its address if it is known.
    pub fn connect_member(
        self,
        group: &'a GroupId,
        member: &'a MemberId,
    ) -> BoxFuture<'a, Result<MemberSession, BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(group))?;
            Ok(MemberSession {
                member: services.groups.open_session(group, member).await?,
                grant: self.session.grant(&[(ResourceType::Group, group.as_str())]),
            })
        })
    }

    /// Returns the error for a [`MemberSession`] that has ended. It names the new coordinator.
    pub fn coordinator_moved_error(self, group: &'a GroupId) -> BoxFuture<'a, BrokerError> {
        Box::pin(async move {
            self.session
                .unrestricted()
                .groups
                .coordinator_moved_error(group)
                .await
        })
    }

    /// Adds a member to a classic group, or lets it rejoin. Resolves when all members have joined
    /// or the rebalance timeout has passed.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the member, or if this node does not coordinate
    /// the group.
    pub fn join_group(
        self,
        group: GroupId,
        join: ClassicJoin,
    ) -> BoxFuture<'a, Result<Joined, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            let applicant = self.session.applicant();
            let result = services.groups.request_from_coordinator(
                group,
                move |groups, group, request_id, now, effects| match applicant
                    .admit_group(groups, group)
                {
                    Ok(()) => groups.join_classic(now, group, (request_id, join), effects),
                    Err(error) => effects.reply(request_id, Reply::Refused(error)),
                },
            );
            match result.await? {
                Reply::Joined(joined) => Ok(joined),
                Reply::Refused(error) => Err(error.into()),
                Reply::Synced(_) => Err(unexpected_reply_error().into()),
            }
        })
    }

    /// Returns the assignment of a member of a classic group. Resolves when the group leader has
    /// sent the assignments.
    ///
    /// # Errors
    /// Returns an error if the coordinator rejects the member, or if this node does not coordinate
    /// the group.
    pub fn sync_group(
        self,
        group: GroupId,
        sync: ClassicSync,
    ) -> BoxFuture<'a, Result<Synced, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            let result = services.groups.request_from_coordinator(
                group,
                |groups, group, request_id, now, effects| {
                    groups.sync_classic(now, group, (request_id, sync), effects);
                },
            );
            match result.await? {
                Reply::Synced(synced) => Ok(synced),
                Reply::Refused(error) => Err(error.into()),
                Reply::Joined(_) => Err(unexpected_reply_error().into()),
            }
        })
    }

    /// Processes the heartbeat of a member of a classic group.
    ///
    /// # Errors
    /// Returns an error if the member is unknown in this generation, if the group is rebalancing,
    /// or if this node does not coordinate the group.
    pub fn heartbeat_group(
        self,
        group: GroupId,
        member: ClassicMember,
    ) -> BoxFuture<'a, Result<(), GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            let result = services
                .groups
                .call_coordinator(group, move |groups, group, now, _| {
                    groups.heartbeat_classic(now, group, &member)
                });
            Ok(result.await??)
        })
    }

    /// Removes a member from a classic group. The caller gives its member id, its instance id, or
    /// both.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, or if this node does not coordinate the group.
    pub fn leave_group(
        self,
        group: GroupId,
        member: Option<MemberId>,
        instance: Option<Box<str>>,
    ) -> BoxFuture<'a, Result<(), GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            let leaving =
                services
                    .groups
                    .call_coordinator(group, move |groups, group, now, effects| {
                        let member = (member.as_ref(), instance.as_deref());
                        groups.leave_classic(now, group, member, effects)
                    });
            Ok(leaving.await??)
        })
    }

    /// Processes a `ConsumerGroupHeartbeat`: the member joins a group whose partitions the
    /// coordinator assigns, or extends its session.
    ///
    /// # Errors
    /// Returns an error if the request is invalid, if the member is unknown, or if this node does
    /// not coordinate the group.
    pub fn consumer_group_heartbeat(
        self,
        group: GroupId,
        mut heartbeat: ConsumerHeartbeat,
    ) -> BoxFuture<'a, Result<ConsumerHeartbeatResponse, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            self.session
                .authorize_subscription(heartbeat.topics.iter().flatten())?;
            heartbeat.subscriber = self.session.subscriber()?;
            let applicant = self.session.applicant();
            let result =
                services
                    .groups
                    .call_coordinator(group, move |groups, group, now, effects| {
                        applicant.admit_group(groups, group)?;
                        groups.consumer_heartbeat(now, group, &heartbeat, effects)
                    });
            Ok(result.await??)
        })
    }

    /// Removes a member that uses `ConsumerGroupHeartbeat`. If it leaves temporarily, its
    /// partitions are kept for its instance id.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, or if this node does not coordinate the group.
    pub fn consumer_group_leave(
        self,
        group: GroupId,
        member: MemberId,
        instance: Option<Box<str>>,
        is_temporary: bool,
    ) -> BoxFuture<'a, Result<(), GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            let result =
                services
                    .groups
                    .call_coordinator(group, move |groups, group, now, effects| {
                        let member = (&member, instance.as_deref());
                        groups.consumer_leave(now, group, member, is_temporary, effects)
                    });
            Ok(result.await??)
        })
    }

    /// Checks that an offset to commit is not past the end of its partition.
    ///
    /// # Errors
    /// Returns an error if this node leads the partition and the offset is past its end.
    pub fn check_not_past_end(
        self,
        key: PartitionKey,
        offset: Offset,
    ) -> BoxFuture<'a, Result<(), BrokerError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::TopicId(key.topic))?;
            services.groups.check_not_past_end(key, offset).await
        })
    }

    /// Stores offsets. Returns the partitions whose offsets were rejected.
    ///
    /// # Errors
    /// Returns an error if no offset was stored.
    pub fn commit_offsets(
        self,
        group: GroupId,
        committer: Committer,
        offsets: Vec<(PartitionKey, CommittedOffset)>,
    ) -> BoxFuture<'a, Result<Vec<(PartitionKey, GroupError)>, GroupRequestError>> {
        let committing = self.replace_offsets(group, committer, Vec::new(), offsets);
        Box::pin(async move { Ok(committing.await?.unwrap_or_default()) })
    }

    /// Like [`Self::commit_offsets`], if the group has the `expected` offsets. Otherwise, it stores
    /// nothing and returns `None`.
    ///
    /// # Errors
    /// Returns the errors of [`Self::commit_offsets`].
    pub fn replace_offsets(
        self,
        group: GroupId,
        committer: Committer,
        expected: Vec<(PartitionKey, CommittedOffset)>,
        offsets: Vec<(PartitionKey, CommittedOffset)>,
    ) -> BoxFuture<'a, Result<Option<RejectedOffsets>, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            for (key, _) in expected.iter().chain(&offsets) {
                self.session
                    .authorize(Operation::Read, Resource::TopicId(key.topic))?;
            }
            let applicant = self.session.applicant();
            let committing =
                services
                    .groups
                    .call_coordinator(group, move |groups, group, now, effects| {
                        let commit = Commit { committer, offsets };
                        let is_current = groups.has_offsets(group, &expected);
                        is_current.then(|| {
                            applicant.admit_group(groups, group)?;
                            groups.commit(now, group, commit, effects)
                        })
                    });
            Ok(committing.await?.transpose()?)
        })
    }

    /// Stores offsets that take effect when the producer commits its current transaction. Returns
    /// the partitions whose offsets were rejected.
    ///
    /// # Errors
    /// Returns an error if no offset was stored. `NotCoordinator` always refers to the group
    /// coordinator, never to the transaction coordinator.
    pub fn commit_offsets_in_transaction(
        self,
        producer: &'a TransactionalProducer,
        group: GroupId,
        committer: Committer,
        offsets: Vec<(PartitionKey, CommittedOffset)>,
    ) -> BoxFuture<'a, Result<Vec<(PartitionKey, GroupError)>, GroupRequestError>> {
        Box::pin(async move {
            self.session
                .authorize(Operation::Write, Resource::TransactionalId(&producer.id))?;
            let services = self
                .session
                .authorize(Operation::Read, Resource::Group(&group))?;
            for (key, _) in &offsets {
                self.session
                    .authorize(Operation::Read, Resource::TopicId(key.topic))?;
            }
            let participant = PartitionKey {
                topic: MetadataImage::OFFSETS_TOPIC_ID,
                partition: services.groups.group_partition(&group).await?,
            };
            let id = producer.identity.id;
            let issuing = services
                .groups
                .call_coordinator(group.clone(), move |groups, _, _, _| {
                    groups.issue_ticket(id)
                });
            let ticket = issuing.await?;
            let registered = services
                .transactions
                .register_participant(producer, participant)
                .await;
            let number = registered.map_err(registration_error)?;
            let applicant = self.session.applicant();
            let committing =
                services
                    .groups
                    .call_coordinator(group, move |groups, group, now, effects| {
                        let commit = Commit { committer, offsets };
                        let registration = groups.redeem(ticket, number);
                        registration.map(|it| {
                            applicant.admit_group(groups, group)?;
                            groups.commit_pending(now, group, it, commit, effects)
                        })
                    });
            let committed = committing.await?;
            Ok(committed.map_err(|void| void_ticket_error(void, producer))??)
        })
    }

    /// Returns the committed offsets of the given partitions, or of all partitions. Partitions
    /// without a committed offset are left out. If the coordinator assigns the group's partitions,
    /// it also validates the member id and epoch, when given.
    ///
    /// # Errors
    /// Returns an error if the member is unknown or has another epoch, or if this node does not
    /// coordinate the group.
    pub fn fetch_offsets(
        self,
        group: GroupId,
        member: Option<(Box<str>, Option<u64>)>,
        partitions: Option<Vec<PartitionKey>>,
    ) -> BoxFuture<'a, Result<FetchedOffsets, GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Describe, Resource::Group(&group))?;
            let lookups = &services.sampler.statistics.offset_lookups;
            lookups.note(&group, partitions.as_deref().unwrap_or_default());
            let fetching = services
                .groups
                .read_coordinator(group, move |groups, group| {
                    if let Some((member, epoch)) = member {
                        groups.check_reader(group, &member, epoch)?;
                    }
                    Ok::<_, GroupError>(FetchedOffsets {
                        committed: groups.fetch(group, partitions.as_deref()),
                        unstable: groups.unstable(group, partitions.as_deref()),
                    })
                });
            let mut offsets = fetching.await??;
            let is_visible =
                |key: &PartitionKey| self.session.may_describe(Resource::TopicId(key.topic));
            offsets.committed.retain(|(key, _)| is_visible(key));
            offsets.unstable.retain(is_visible);
            Ok(offsets)
        })
    }

    /// Deletes committed offsets in topics that no member of the group reads.
    ///
    /// # Errors
    /// Returns an error if the group does not exist or reads one of the topics, or if this node
    /// does not coordinate it.
    pub fn delete_offsets(
        self,
        group: GroupId,
        partitions: Vec<PartitionKey>,
    ) -> BoxFuture<'a, Result<(), GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Delete, Resource::Group(&group))?;
            for key in &partitions {
                self.session
                    .authorize(Operation::Read, Resource::TopicId(key.topic))?;
            }
            let deleting = services
                .groups
                .call_coordinator(group, move |groups, group, _, effects| {
                    groups.delete_offsets(group, &partitions, effects)
                });
            Ok(deleting.await??)
        })
    }

    /// Deletes a group without members.
    ///
    /// # Errors
    /// Returns an error if the group does not exist or has members, or if this node does not
    /// coordinate it.
    pub fn delete_group(self, group: GroupId) -> BoxFuture<'a, Result<(), GroupRequestError>> {
        Box::pin(async move {
            let services = self
                .session
                .authorize(Operation::Delete, Resource::Group(&group))?;
            let deleting = services
                .groups
                .call_coordinator(group, |groups, group, _, effects| {
                    groups.delete(group, effects)
                });
            Ok(deleting.await??)
        })
    }
}

/// Makes the client retry at this node if the transaction coordinator is unavailable. The error
/// omits that coordinator's address, because the client would mistake it for the address of the
/// group coordinator.
fn registration_error(error: BrokerError) -> BrokerError {
    let reason = match error.reason.is_retryable() {
        true => Reason::CoordinatorLoading,
        false => error.reason,
    };
    BrokerError::new(reason, error.message)
}

fn void_ticket_error(void: VoidTicket, producer: &TransactionalProducer) -> BrokerError {
    match void {
        VoidTicket::Reloaded => BrokerError::new(
            Reason::CoordinatorLoading,
            "the group coordinator has loaded its state again: retry shortly",
        ),
        VoidTicket::Ended => BrokerError::new(
            Reason::TransactionAborted,
            format!(
                "the transaction of {} ended before its offsets were stored: abort it and retry",
                producer.id
            ),
        ),
    }
}

/// The error for a reply that does not match the request.
fn unexpected_reply_error() -> BrokerError {
    BrokerError::new(
        Reason::Internal,
        "the coordinator sent a reply of the wrong type",
    )
}
