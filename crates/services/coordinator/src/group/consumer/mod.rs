//! Groups whose partitions the coordinator assigns.
//!
//! When members or topics change, the coordinator computes a new target assignment. It revokes the
//! partitions that move to other members. It assigns a partition to the next owner when the
//! previous owner has released it, has left or has timed out. Other members are not interrupted.
//!
//! A member either has a session and is notified immediately, or it sends `ConsumerGroupHeartbeat`
//! requests and learns of changes from the responses. One group can have both kinds of members.

mod heartbeat;
mod member;
mod rebalance;

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use quipu_model::{PartitionKey, TopicId};

use self::{member::Member, rebalance::Changes};
use super::{
    assign::Assignor,
    event::{Assignment, EventContext, MemberNotification},
    names::{GroupError, MemberId},
    records::{GroupRecord, StoredMember},
    spec::MemberSpec,
    subscriptions::{Subscription, Subscriptions},
    topics_change::TopicsChange,
    view::MemberView,
};
use crate::{
    Now,
    topics::{TopicsView, keys_of_topic},
};

pub use self::heartbeat::{ConsumerHeartbeat, ConsumerHeartbeatResponse};

/// A request to join, or to continue after the connection broke.
#[derive(Clone, Debug)]
pub struct Join {
    pub member: MemberId,
    /// 0 if the member owns no partitions. Otherwise, the epoch of the assignment with which it
    /// continues.
    pub epoch: u64,
    pub spec: MemberSpec,
}

/// The members of a group and their partitions.
#[derive(Debug, Default)]
pub(super) struct ConsumerGroup {
    epoch: u64,
    members: BTreeMap<MemberId, Member>,
    /// Empty until the group is loaded.
    subscriptions: Subscriptions,
    owners: BTreeMap<PartitionKey, MemberId>,
    /// The target assignment.
    target: BTreeMap<PartitionKey, MemberId>,
    /// Whether the members or their topics have changed since the target was computed.
    is_target_outdated: bool,
    /// The earliest time at which the target is computed again.
    next_assignment: Duration,
    /// No member times out before this time.
    first_timeout: Option<Duration>,
}

impl ConsumerGroup {
    pub(super) fn new(epoch: u64) -> Self {
        Self {
            epoch,
            ..Self::default()
        }
    }

    /// Returns the group epoch. It increases whenever the partitions of a member change.
    pub(super) fn epoch(&self) -> u64 {
        self.epoch
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    /// Returns the approximate memory of the members, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.subscriptions.bytes()
    }

    pub(super) fn state(&self) -> &'static str {
        match self.members.values().any(Member::is_reconciling) {
            _ if self.members.is_empty() => "EMPTY",
            true => "RECONCILING",
            false => "STABLE",
        }
    }

    /// Returns the assignor that most members request.
    pub(super) fn assignor(&self) -> Assignor {
        let mut votes = BTreeMap::<Assignor, usize>::new();
        for member in self.members.values() {
            *votes.entry(member.spec.assignor).or_default() += 1;
        }
        let max = votes.values().max().copied();
        let chosen = votes.into_iter().find(|(_, votes)| Some(*votes) == max);
        chosen.map_or_else(Assignor::default, |(assignor, _)| assignor)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = MemberView> {
        let mut targets = HashMap::<_, Vec<_>>::new();
        for (partition, id) in &self.target {
            targets.entry(id).or_default().push(*partition);
        }
        self.members.iter().map(move |(id, member)| MemberView {
            id: id.clone(),
            spec: member.spec.clone(),
            assignment: self.known_assignment(member),
            target: targets.remove(id).unwrap_or_default(),
        })
    }

    /// Returns the partitions of a member, with the epoch that it knows.
    pub(super) fn assignment_of(&self, id: &MemberId) -> Option<Assignment> {
        Some(self.known_assignment(self.members.get(id)?))
    }

    fn known_assignment(&self, member: &Member) -> Assignment {
        member.assignment(member.heartbeat_state.map_or(self.epoch, |it| it.epoch))
    }

    /// Returns each owned partition with the client id of its owner.
    pub(super) fn clients(&self) -> BTreeMap<PartitionKey, &str> {
        let clients = self.members.values().flat_map(|member| {
            let owned = member.owned.keys();
            owned.map(move |key| (*key, &*member.spec.client))
        });
        clients.collect()
    }

    /// Returns the topics that members subscribe to or still own, with repetitions.
    pub(super) fn read_topics(&self) -> impl Iterator<Item = TopicId> {
        let subscriptions = self.subscriptions.iter();
        let subscribed = subscriptions.flat_map(|it| it.subscription.topics());
        subscribed
            .copied()
            .chain(self.owners.keys().map(|it| it.topic))
    }

    pub(super) fn has_owner(&self, partition: PartitionKey) -> bool {
        self.owners.contains_key(&partition)
    }

    /// Returns the time at which [`ConsumerGroup::tick`] is due.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let assignment = self.is_target_outdated.then_some(self.next_assignment);
        assignment.into_iter().chain(self.first_timeout).min()
    }

    /// Applies a stored member record.
    pub(super) fn replay_member(&mut self, id: MemberId, stored: Option<StoredMember>) {
        self.drop_member(&id);
        if let Some(stored) = stored {
            self.add(id, Member::replayed(stored));
        }
    }

    /// Applies the stored group epoch.
    pub(super) fn replay_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
    }

    /// Starts the group after its records were replayed. All session timeouts start again.
    pub(super) fn on_loaded(&mut self, context: &mut EventContext<'_>) {
        for member in self.members.values_mut() {
            member.on_loaded(context.now.elapsed);
            // The stored state does not show whether the last response contained all changes.
            member.changed_epoch = self.epoch;
        }
        self.resolve(context.topics);
        self.rebalance(context, Changes::default());
        self.find_first_timeout();
    }

    fn resolve(&mut self, topics: &TopicsView) {
        let specs = self.members.iter_mut().map(|(id, it)| (id, &mut it.spec));
        self.subscriptions = Subscriptions::of(specs, topics);
    }

    fn find_first_timeout(&mut self) {
        self.first_timeout = self.members.values().map(Member::deadline).min();
    }

    /// Adds a member, or continues its session after the connection broke. The member receives its
    /// partitions in a notification.
    ///
    /// # Errors
    /// Returns an error if the request is invalid, or if the member wants to continue but is
    /// unknown. An unknown member has lost its partitions.
    pub(super) fn join(
        &mut self,
        context: &mut EventContext<'_>,
        join: Join,
    ) -> Result<(), GroupError> {
        let Join {
            member: id,
            epoch,
            spec,
        } = join;
        if spec.topics.is_empty() && spec.pattern.is_none() {
            return Err(GroupError::Invalid(
                "the member subscribes to nothing: specify topics or a pattern".to_owned(),
            ));
        }
        let known = self.members.get(&id);
        if known.is_some_and(|member| member.heartbeat_state.is_some()) {
            return Err(GroupError::Invalid(format!(
                "member {id} uses heartbeat requests and cannot open a session"
            )));
        }
        let resumes = known.is_some_and(|member| !member.fenced) && epoch <= self.epoch;
        if epoch > 0 && !resumes {
            return Err(GroupError::UnknownMember(id));
        }
        let needs_rebalance = epoch == 0 || known.is_none_or(|member| member.spec != spec);
        let subscription = self.admit(context, &id, &spec)?;
        let mut changes = Changes::default();
        if epoch == 0 {
            self.join_as_new(context, &id, &spec, &mut changes);
        }
        self.update(context.now, &id, spec, subscription, &mut changes);
        changes.notified.insert(id);
        match needs_rebalance {
            true => self.rebalance(context, changes),
            false => self.publish_changes(context, changes),
        }
        Ok(())
    }

    /// Adds a member that owns no partitions.
    fn join_as_new(
        &mut self,
        context: &mut EventContext<'_>,
        id: &MemberId,
        spec: &MemberSpec,
        changes: &mut Changes,
    ) {
        if self.members.get(id).is_some_and(|member| member.fenced) {
            self.remove(context, id, None);
        }
        match self.members.contains_key(id) {
            true => self.reset_member(id, changes),
            false => self.add_or_replace(context, id, spec.clone(), changes),
        }
    }

    /// Updates the specification of a member and extends its session.
    fn update(
        &mut self,
        now: Now,
        id: &MemberId,
        spec: MemberSpec,
        subscription: Subscription,
        changes: &mut Changes,
    ) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        member.expires = now.elapsed + spec.session_timeout;
        if member.spec != spec {
            changes.stored.insert(id.clone());
            member.spec = spec;
        }
        self.subscriptions
            .insert(id, &mut member.spec, subscription);
    }

    /// Checks a member that joins or changes its specification, and returns its subscription.
    ///
    /// # Errors
    /// Returns an error if the specification is invalid, or if the group or the node has no room.
    fn admit(
        &self,
        context: &EventContext<'_>,
        id: &MemberId,
        spec: &MemberSpec,
    ) -> Result<Subscription, GroupError> {
        let known = self.members.contains_key(id).then_some(id);
        let replaced = known.or_else(|| self.static_member(spec.instance.as_deref()?));
        self.subscriptions.admit(context, replaced, spec)
    }

    /// Returns the member with an instance id.
    fn static_member(&self, instance: &str) -> Option<&MemberId> {
        let mut members = self.members.iter();
        let static_member =
            members.find(|(_, known)| known.spec.instance.as_deref() == Some(instance));
        static_member.map(|(id, _)| id)
    }

    /// Adds a member, or replaces the member with the same instance id.
    fn add_or_replace(
        &mut self,
        context: &mut EventContext<'_>,
        id: &MemberId,
        spec: MemberSpec,
        changes: &mut Changes,
    ) {
        let static_member = spec
            .instance
            .as_deref()
            .and_then(|it| self.static_member(it));
        let static_member = static_member.cloned();
        let mut owned = BTreeMap::new();
        if let Some(static_member) = static_member {
            let error = GroupError::Replaced(static_member.clone());
            owned = self
                .remove(context, &static_member, Some(error))
                .unwrap_or_default();
            tracing::debug!(group = %context.group, member = %id, previous_member = %static_member, "a member replaced another one with the same instance id");
        }
        for since in owned.values_mut() {
            *since = self.epoch + 1;
        }
        self.add(id.clone(), Member::new(spec, owned));
        changes.stored.insert(id.clone());
    }

    /// Handles a member that restarted and owns nothing. Its partitions are assigned to it again,
    /// except the revoked ones, which count as released.
    fn reset_member(&mut self, id: &MemberId, changes: &mut Changes) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        for partition in std::mem::take(&mut member.revoking).into_keys() {
            member.owned.remove(&partition);
            self.owners.remove(&partition);
        }
        for since in member.owned.values_mut() {
            *since = self.epoch + 1;
        }
        changes.stored.insert(id.clone());
    }

    /// Extends the session of a member.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub(super) fn heartbeat(&mut self, now: Now, id: &MemberId) -> Result<(), GroupError> {
        let member = self.members.get_mut(id).filter(|member| !member.fenced);
        let member = member.ok_or_else(|| GroupError::UnknownMember(id.clone()))?;
        member.expires = now.elapsed + member.spec.session_timeout;
        Ok(())
    }

    /// Processes the release of partitions that were revoked in `epoch` or earlier.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub(super) fn release(
        &mut self,
        context: &mut EventContext<'_>,
        id: &MemberId,
        epoch: u64,
        partitions: &[PartitionKey],
    ) -> Result<(), GroupError> {
        self.heartbeat(context.now, id)?;
        let revoking = self.members.get(id).map(|member| &member.revoking);
        // A delayed release may refer to an earlier revocation of the same partition.
        let asked = |partition: &&PartitionKey| {
            let revocation = revoking.and_then(|revoking| revoking.get(*partition));
            revocation.is_some_and(|revocation| revocation.revoked_epoch <= epoch)
        };
        let freed: Vec<_> = partitions.iter().filter(asked).copied().collect();
        let mut changes = Changes::default();
        self.release_partitions(id, &freed, &mut changes);
        self.grant(&freed, &mut changes);
        self.publish_changes(context, changes);
        Ok(())
    }

    /// Removes a member that leaves.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub(super) fn leave(
        &mut self,
        context: &mut EventContext<'_>,
        id: &MemberId,
    ) -> Result<(), GroupError> {
        let left = self.remove(context, id, None);
        left.ok_or_else(|| GroupError::UnknownMember(id.clone()))?;
        self.rebalance(context, Changes::default());
        Ok(())
    }

    /// Removes members whose session or revocation has timed out by `heard_until`, and computes a
    /// target that has waited.
    pub(super) fn tick(&mut self, context: &mut EventContext<'_>, heard_until: Duration) {
        let late = |member: &Member| member.deadline() <= heard_until;
        let members = self.members.iter().filter(|(_, member)| late(member));
        let late: Vec<MemberId> = members.map(|(id, _)| id.clone()).collect();
        let needs_rebalance = self.is_target_outdated || !late.is_empty();
        for id in late {
            let error = GroupError::TimedOut(id.clone());
            match self.members.get_mut(&id) {
                Some(member) if member.expires > heard_until => {
                    tracing::info!(group = %context.group, member = %id, "a member did not release its partitions in time");
                    member.fenced = true;
                    context
                        .effects
                        .notify(context.group, &id, MemberNotification::Fenced(error));
                }
                _ => {
                    tracing::info!(group = %context.group, member = %id, "a member timed out");
                    self.remove(context, &id, Some(error));
                }
            }
        }
        if needs_rebalance {
            self.rebalance(context, Changes::default());
        }
        self.find_first_timeout();
    }

    /// Processes a change of the topics. Partitions of deleted topics are removed without a
    /// revocation.
    pub(super) fn topics_changed(
        &mut self,
        context: &mut EventContext<'_>,
        change: &mut TopicsChange,
    ) {
        let mut changes = Changes::default();
        // A member can still own partitions of a deleted topic that it has left.
        let deleted = change.deleted.iter();
        let deleted = deleted.flat_map(|topic| keys_of_topic(&self.owners, *topic));
        for partition in deleted.collect::<Vec<_>>() {
            if let Some(owner) = self.owners.get(&partition).cloned() {
                self.release_partitions(&owner, &[partition], &mut changes);
            }
        }
        if change.has_other_acls && self.subscriptions.depend_on_acls() {
            self.resolve(context.topics);
        } else if !self.subscriptions.apply(change, context.topics) {
            return self.publish_changes(context, changes);
        }
        self.rebalance(context, changes);
    }

    /// Checks that a member may commit an offset of a partition.
    ///
    /// # Errors
    /// Returns an error if it may not.
    pub(super) fn check_commit(
        &self,
        id: &MemberId,
        epoch: u64,
        partition: PartitionKey,
    ) -> Result<(), GroupError> {
        let member = self.members.get(id).filter(|member| !member.fenced);
        let member = member.ok_or_else(|| GroupError::UnknownMember(id.clone()))?;
        let member_epoch = member.heartbeat_state.map(|state| state.epoch);
        if let Some(known) = member_epoch
            && epoch > known
        {
            return Err(GroupError::EpochMismatch {
                given: epoch,
                known,
            });
        }
        match member.owned.get(&partition) {
            Some(since) if *since <= epoch => Ok(()),
            Some(since) => Err(GroupError::StaleEpoch {
                given: epoch,
                since: *since,
            }),
            // Kafka's clients may commit offsets of partitions without an owner.
            None if member_epoch == Some(epoch) && !self.has_owner(partition) => Ok(()),
            None => Err(GroupError::NotOwned(partition)),
        }
    }

    fn add(&mut self, id: MemberId, member: Member) {
        for partition in member.owned.keys() {
            self.owners.insert(*partition, id.clone());
        }
        self.members.insert(id, member);
    }

    fn drop_member(&mut self, id: &MemberId) -> Option<BTreeMap<PartitionKey, u64>> {
        let member = self.members.remove(id)?;
        self.subscriptions.remove(id);
        for partition in member.owned.keys() {
            // During replay, the record of the next owner may come before the record of this
            // member's release.
            if self.owners.get(partition) == Some(id) {
                self.owners.remove(partition);
            }
        }
        Some(member.owned)
    }

    /// Removes a member and notifies it of the reason. Returns the partitions that it owned.
    fn remove(
        &mut self,
        context: &mut EventContext<'_>,
        id: &MemberId,
        why: Option<GroupError>,
    ) -> Option<BTreeMap<PartitionKey, u64>> {
        let owned = self.drop_member(id)?;
        context.effects.records.push(GroupRecord::Member {
            group: context.group.clone(),
            member: id.clone(),
            value: None,
        });
        if let Some(why) = why {
            let notification = MemberNotification::Fenced(why);
            context.effects.notify(context.group, id, notification);
        }
        Some(owned)
    }
}

#[cfg(test)]
mod tests;
