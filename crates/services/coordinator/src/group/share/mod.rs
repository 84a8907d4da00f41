//! Share groups: members that share the records of their partitions.
//!
//! Several members can have the same partition, and each partition has at least one member. An
//! assignment only lists the partitions from which a member fetches. The queue group of the
//! partition (`crate::queue`) decides which records a member receives. Partitions therefore move
//! between members at once, without a revocation. A member's partitions follow from its place
//! among the subscribers, so they are computed at its own heartbeat, and a join touches no other
//! member.

mod assign;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quipu_model::{PartitionKey, TopicName};

use self::assign::partitions_of;
use super::{
    event::{Assignment, EventContext},
    names::{GroupError, MemberId},
    records::{GroupRecord, StoredShareMember},
    spec::MemberSpec,
    subscriptions::Subscriptions,
    topics_change::TopicsChange,
    view::MemberView,
};
use crate::topics::TopicsView;

/// A `ShareGroupHeartbeat` request. A field that is `None` has not changed.
#[derive(Clone, Debug)]
pub struct ShareHeartbeat {
    pub member: MemberId,
    /// The member epoch from the last response. 0 if the member joins.
    pub epoch: u64,
    pub client: Box<str>,
    pub client_host: Box<str>,
    pub rack: Option<Box<str>>,
    pub topics: Option<BTreeSet<Box<str>>>,
    /// The member is removed if it sends no heartbeat for this time.
    pub session_timeout: Duration,
}

/// The response to a heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShareHeartbeatResponse {
    pub epoch: u64,
    /// The partitions from which the member must fetch. `None` if they have not changed since the
    /// epoch in the request.
    pub assignment: Option<Vec<PartitionKey>>,
}

#[derive(Debug)]
struct Member {
    spec: MemberSpec,
    partitions: Vec<PartitionKey>,
    /// The epoch in which the partitions were computed.
    assigned_epoch: u64,
    /// The newest epoch in which the partitions changed.
    changed_epoch: u64,
    /// The time at which the session expires.
    expires: Duration,
}

impl Member {
    fn new(spec: MemberSpec) -> Self {
        Self {
            spec,
            partitions: Vec::new(),
            assigned_epoch: 0,
            changed_epoch: 0,
            expires: Duration::ZERO,
        }
    }
}

/// The members of a group and their partitions.
#[derive(Debug, Default)]
pub(super) struct ShareGroup {
    epoch: u64,
    members: BTreeMap<MemberId, Member>,
    /// Empty until the group is loaded.
    subscriptions: Subscriptions,
    /// No member times out before this time.
    first_timeout: Option<Duration>,
}

impl ShareGroup {
    /// The name of the assignment strategy in descriptions.
    pub(super) const ASSIGNOR: &str = "simple";

    pub(super) fn new(epoch: u64) -> Self {
        Self {
            epoch,
            ..Self::default()
        }
    }

    /// Returns the group epoch. It increases whenever the members or their topics change. It is 0
    /// only until the group is stored.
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
        match self.members.is_empty() {
            true => "EMPTY",
            false => "STABLE",
        }
    }

    pub(super) fn members(&self, topics: &TopicsView) -> impl Iterator<Item = MemberView> {
        self.members.iter().map(move |(id, member)| {
            let partitions = partitions_of(id, &self.subscriptions, topics);
            MemberView {
                id: id.clone(),
                spec: member.spec.clone(),
                assignment: Assignment {
                    epoch: self.epoch,
                    owned: partitions.clone(),
                    revoking: Vec::new(),
                },
                target: partitions,
            }
        })
    }

    /// Returns the time at which [`ShareGroup::tick`] is due.
    pub(super) fn deadline(&self) -> Option<Duration> {
        self.first_timeout
    }

    fn find_first_timeout(&mut self) {
        self.first_timeout = self.members.values().map(|member| member.expires).min();
    }

    /// Starts the first epoch, so that the group is stored without members.
    pub(super) fn create_empty(&mut self) {
        self.epoch = self.epoch.max(1);
    }

    /// Applies a stored member record.
    pub(super) fn replay_member(&mut self, id: MemberId, stored: Option<StoredShareMember>) {
        self.drop_member(&id);
        if let Some(StoredShareMember { spec }) = stored {
            self.members.insert(id, Member::new(spec));
        }
    }

    /// Applies the stored group epoch.
    pub(super) fn replay_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
    }

    /// Starts the group after its records were replayed. All session timeouts start again. The
    /// topics may have changed, so all members receive their partitions again.
    pub(super) fn on_loaded(&mut self, context: &mut EventContext<'_>) {
        if self.members.is_empty() {
            return;
        }
        let specs = self.members.iter_mut().map(|(id, it)| (id, &mut it.spec));
        self.subscriptions = Subscriptions::of(specs, context.topics);
        self.epoch += 1;
        for member in self.members.values_mut() {
            member.changed_epoch = self.epoch;
            member.expires = context.now.elapsed + member.spec.session_timeout;
        }
        self.find_first_timeout();
    }

    /// Processes a change of the topics.
    pub(super) fn topics_changed(
        &mut self,
        context: &mut EventContext<'_>,
        change: &mut TopicsChange,
    ) {
        self.epoch += u64::from(self.subscriptions.apply(change, context.topics));
    }

    /// Processes a heartbeat. `limit_check` is an error if the coordinator has no room for a new
    /// member.
    ///
    /// # Errors
    /// Returns an error if the member is unknown, if its epoch is wrong, or if the request is
    /// invalid.
    pub(super) fn heartbeat(
        &mut self,
        context: &mut EventContext<'_>,
        limit_check: Result<(), GroupError>,
        heartbeat: &ShareHeartbeat,
    ) -> Result<ShareHeartbeatResponse, GroupError> {
        let id = &heartbeat.member;
        self.check_epoch(id, heartbeat.epoch)?;
        let known = self.members.get(id).map(|member| &member.spec);
        let spec = heartbeat.spec(known);
        if known != Some(&spec) {
            limit_check?;
            self.update(context, id, spec)?;
        }
        let epoch = self.epoch;
        let member = self.members.get_mut(id);
        let member = member.ok_or_else(|| GroupError::UnknownMember(id.clone()))?;
        member.expires = context.now.elapsed + member.spec.session_timeout;
        self.first_timeout = self.first_timeout.into_iter().chain([member.expires]).min();
        if std::mem::replace(&mut member.assigned_epoch, epoch) < epoch {
            let partitions = partitions_of(id, &self.subscriptions, context.topics);
            if member.partitions != partitions {
                (member.partitions, member.changed_epoch) = (partitions, epoch);
            }
        }
        // Members send their subscription again if they may have missed a response.
        let is_needed = heartbeat.topics.is_some() || heartbeat.epoch < member.changed_epoch;
        Ok(ShareHeartbeatResponse {
            epoch,
            assignment: is_needed.then(|| member.partitions.clone()),
        })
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
        if !self.members.contains_key(id) {
            return Err(GroupError::UnknownMember(id.clone()));
        }
        self.remove(context, vec![id.clone()]);
        Ok(())
    }

    /// Removes members whose session has timed out by `heard_until`.
    pub(super) fn tick(&mut self, context: &mut EventContext<'_>, heard_until: Duration) {
        let late = self
            .members
            .iter()
            .filter(|(_, it)| it.expires <= heard_until);
        let late: Vec<MemberId> = late.map(|(id, _)| id.clone()).collect();
        for id in &late {
            tracing::info!(group = %context.group, member = %id, "a member timed out");
        }
        if !late.is_empty() {
            self.remove(context, late);
        }
        self.find_first_timeout();
    }

    /// Checks the epoch of a heartbeat. An older epoch is valid, because members share partitions.
    /// A member with an outdated assignment therefore blocks no other member.
    fn check_epoch(&self, id: &MemberId, epoch: u64) -> Result<(), GroupError> {
        match epoch {
            0 => Ok(()),
            _ if !self.members.contains_key(id) => Err(GroupError::UnknownMember(id.clone())),
            _ if epoch > self.epoch => Err(GroupError::EpochMismatch {
                given: epoch,
                known: self.epoch,
            }),
            _ => Ok(()),
        }
    }

    /// Adds a member or changes its specification.
    fn update(
        &mut self,
        context: &mut EventContext<'_>,
        id: &MemberId,
        spec: MemberSpec,
    ) -> Result<(), GroupError> {
        if spec.topics.is_empty() {
            return Err(GroupError::Invalid(
                "the member subscribes to nothing: specify topics".to_owned(),
            ));
        }
        let known = self.members.contains_key(id).then_some(id);
        let subscription = self.subscriptions.admit(context, known, &spec)?;
        context.effects.records.push(GroupRecord::ShareMember {
            group: context.group.clone(),
            member: id.clone(),
            value: StoredShareMember { spec: spec.clone() },
        });
        let member = self.members.entry(id.clone());
        let member = member.or_insert_with(|| Member::new(spec.clone()));
        member.spec = spec;
        self.subscriptions
            .insert(id, &mut member.spec, subscription);
        self.epoch += 1;
        Ok(())
    }

    fn remove(&mut self, context: &mut EventContext<'_>, ids: Vec<MemberId>) {
        for member in ids {
            self.drop_member(&member);
            context.effects.records.push(GroupRecord::Member {
                group: context.group.clone(),
                member,
                value: None,
            });
        }
        self.epoch += 1;
    }

    fn drop_member(&mut self, id: &MemberId) {
        self.members.remove(id);
        self.subscriptions.remove(id);
    }
}

impl ShareHeartbeat {
    /// Returns the member's specification after this heartbeat.
    fn spec(&self, before: Option<&MemberSpec>) -> MemberSpec {
        let mut spec = before.cloned().unwrap_or_else(MemberSpec::for_heartbeats);
        if self.epoch == 0 {
            spec.client = self.client.clone();
            spec.client_host = self.client_host.clone();
        }
        if let Some(rack) = &self.rack {
            spec.rack = rack.clone();
        }
        if let Some(topics) = &self.topics {
            // An invalid topic name is treated like the name of a topic that does not exist.
            let named = topics.iter().filter(|name| TopicName::new(name).is_ok());
            spec.topics = Arc::new(named.cloned().collect());
        }
        spec.session_timeout = self.session_timeout;
        spec
    }
}

#[cfg(test)]
mod tests;
