//! The state machine of the groups in one partition of `__consumer_offsets`.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use quipu_model::{PartitionKey, ProducerId, TimestampMs, TopicId};

pub use self::limits::Limits;
use self::{
    group::{Group, Members},
    pending::ProducerOffsets,
    refusals::RefusalLog,
};
use super::{
    classic::{ClassicGroup, ClassicMember},
    consumer::{ConsumerGroup, Join},
    event::{Effects, EventContext, MemberNotification, Reply},
    member_memory::MemberBytes,
    names::{GroupError, GroupId, MemberId},
    offsets::{CommittedOffset, GroupOffsets, PendingOffset},
    records::{GroupKind, GroupRecord, StoredClassic, StoredGroup},
    share::ShareGroup,
    tickets::Tickets,
    topics_change::TopicsChange,
    view::{GroupDescription, GroupSummary},
};
use crate::{Now, StateMachine, counts::resized, topics::TopicsView};

/// The sender of an offset commit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Committer {
    /// A client that is not a member of the group.
    NonMember,
    /// Like `NonMember`, but the group may have members that read other topics.
    NonReader,
    /// A member, with the epoch of the newest assignment that it has received.
    Member { id: MemberId, epoch: u64 },
    /// A member of a classic group.
    Classic(ClassicMember),
}

/// An offset commit.
#[derive(Clone, Debug)]
pub struct Commit {
    pub committer: Committer,
    pub offsets: Vec<(PartitionKey, CommittedOffset)>,
}

/// The groups of one partition.
#[derive(Debug)]
pub struct GroupCoordinator {
    limits: Limits,
    topics: Arc<TopicsView>,
    groups: HashMap<GroupId, Group>,
    /// An index of the groups' pending offsets.
    pending: HashMap<ProducerId, ProducerOffsets>,
    tickets: Tickets,
    /// The approximate memory of the groups without their members.
    bytes: usize,
    member_bytes: MemberBytes,
    refusals: RefusalLog,
    /// The times at which groups need a tick.
    due: BTreeSet<(Duration, GroupId)>,
    next_sweep: Duration,
    /// The newest stored timestamp when the state was loaded, and the time of loading.
    loaded_at: (TimestampMs, Duration),
}

impl GroupCoordinator {
    /// The interval at which expired offsets and groups are removed.
    const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

    pub fn new(limits: Limits) -> Self {
        Self {
            member_bytes: MemberBytes::new(limits.member_memory.clone()),
            refusals: RefusalLog::default(),
            limits,
            topics: Arc::default(),
            groups: HashMap::new(),
            pending: HashMap::new(),
            tickets: Tickets::default(),
            bytes: 0,
            due: BTreeSet::new(),
            next_sweep: Duration::MAX,
            loaded_at: (TimestampMs::NONE, Duration::ZERO),
        }
    }
}

impl StateMachine for GroupCoordinator {
    type Record = GroupRecord;
    type Reply = Reply;
    type Notification = (GroupId, MemberId, MemberNotification);

    fn replay(&mut self, stored: GroupRecord) {
        match stored {
            GroupRecord::Offset {
                group,
                partition,
                value,
            } => self.set_offset(&group, partition, value),
            GroupRecord::PendingOffset {
                group,
                partition,
                producer,
                value,
            } => self.set_pending(&group, partition, producer, value),
            GroupRecord::EmptyMarker { .. } => {}
            GroupRecord::Group { group, value } => {
                let Some(value) = value else {
                    self.forget_share_group(&group);
                    self.remove_if_empty(&group);
                    return;
                };
                self.change_members(&group, |known| {
                    known.epoch = value.epoch;
                    known.empty_since = value.empty_since;
                    known.members.replay_kind(value.kind, value.epoch);
                    match (&mut known.members, value.classic) {
                        (Members::Consumer(members), _) => members.replay_epoch(value.epoch),
                        (Members::Share(members), _) => members.replay_epoch(value.epoch),
                        (Members::Classic(members), Some(classic)) => {
                            let protocol = (classic.protocol_type, classic.protocol);
                            members.replay_group(value.epoch, protocol, classic.leader);
                        }
                        _ => {}
                    }
                });
            }
            GroupRecord::Member {
                group,
                member,
                value: None,
            } => {
                if self.groups.contains_key(&group) {
                    self.change_members(&group, |known| match &mut known.members {
                        Members::None => {}
                        Members::Consumer(members) => members.replay_member(member, None),
                        Members::Classic(members) => members.replay_member(member, None),
                        Members::Share(members) => members.replay_member(member, None),
                    });
                }
            }
            GroupRecord::Member {
                group,
                member,
                value,
            } => self.change_members(&group, |known| {
                let kind = GroupKind::Consumer;
                known.members.replay_kind(kind, known.epoch);
                if let Members::Consumer(members) = &mut known.members {
                    members.replay_member(member, value);
                }
            }),
            GroupRecord::ClassicMember {
                group,
                member,
                value,
            } => self.change_members(&group, |known| {
                let kind = GroupKind::Classic;
                known.members.replay_kind(kind, known.epoch);
                if let Members::Classic(members) = &mut known.members {
                    members.replay_member(member, Some(value));
                }
            }),
            GroupRecord::ShareMember {
                group,
                member,
                value,
            } => self.change_members(&group, |known| {
                let kind = GroupKind::Share;
                known.members.replay_kind(kind, known.epoch);
                if let Members::Share(members) = &mut known.members {
                    members.replay_member(member, Some(value));
                }
            }),
        }
    }

    fn on_loaded(&mut self, now: Now, topics: Arc<TopicsView>, effects: &mut Effects) {
        self.topics = topics;
        self.next_sweep = now.elapsed + Self::SWEEP_INTERVAL;
        let newest_timestamp = self
            .groups
            .values()
            .filter_map(Group::newest_timestamp)
            .max();
        self.loaded_at = (newest_timestamp.unwrap_or(now.wall), now.elapsed);
        self.rewind_lost_offsets(effects);
        for group in self.groups.keys().cloned().collect::<Vec<_>>() {
            // At most one of the calls succeeds, because a group has members of one kind only.
            let _ = self.consumer_event(now, &group, effects, ConsumerGroup::on_loaded);
            let _ = self.classic_event(now, &group, effects, ClassicGroup::on_loaded);
            let _ = self.share_event(now, &group, effects, ShareGroup::on_loaded);
        }
    }

    fn next_deadline(&self) -> Option<Duration> {
        let sweep = (!self.groups.is_empty()).then_some(self.next_sweep);
        let first = self.due.first().map(|(due, _)| *due);
        sweep.into_iter().chain(first).min()
    }

    fn tick(&mut self, now: Now, effects: &mut Effects) {
        self.tick_with_backlog(now, now.elapsed, effects);
    }

    /// A member times out only once all requests that arrived in time have been applied.
    fn tick_with_backlog(&mut self, now: Now, heard_until: Duration, effects: &mut Effects) {
        let mut late = Vec::new();
        while let Some((due, _)) = self.due.first()
            && *due <= heard_until
        {
            late.extend(self.due.pop_first());
        }
        for (_, group) in late {
            if let Some(known) = self.groups.get_mut(&group) {
                known.due = None;
            }
            let _ = self.consumer_event(now, &group, effects, |it, context| {
                it.tick(context, heard_until)
            });
            let _ = self.classic_event(now, &group, effects, |it, context| {
                it.tick(context, heard_until)
            });
            let _ = self.share_event(now, &group, effects, |it, context| {
                it.tick(context, heard_until)
            });
        }
        if self.next_sweep <= now.elapsed {
            self.next_sweep = now.elapsed + Self::SWEEP_INTERVAL;
            self.sweep(now, effects);
        }
    }

    fn topics_changed(&mut self, now: Now, topics: Arc<TopicsView>, effects: &mut Effects) {
        let before = std::mem::replace(&mut self.topics, topics);
        if self.groups.is_empty() {
            return;
        }
        self.rewind_lost_offsets(effects);
        let mut change = TopicsChange::new(&before, &self.topics);
        let assigned = self.groups.iter().filter(|(_, it)| {
            matches!(it.members, Members::Consumer(_) | Members::Share(_)) && it.has_members()
        });
        for group in assigned.map(|it| it.0.clone()).collect::<Vec<_>>() {
            let _ = self.consumer_event(now, &group, effects, |members, context| {
                members.topics_changed(context, &mut change);
            });
            let _ = self.share_event(now, &group, effects, |members, context| {
                members.topics_changed(context, &mut change);
            });
        }
        if !change.deleted.is_empty() {
            self.delete_pending_of_topics(&change.deleted, effects);
            self.delete_offsets_of_topics(&change.deleted, effects);
        }
    }
}

impl GroupCoordinator {
    /// Changes the members of a group and updates the memory count.
    fn change_members<T>(&mut self, group: &GroupId, change: impl FnOnce(&mut Group) -> T) -> T {
        let known = self.group(group);
        let before = known.members.bytes();
        let changed = change(known);
        let after = known.members.bytes();
        self.member_bytes.resize(group, before, after);
        changed
    }

    /// Adds a member, or continues its session after the connection broke. The member receives its
    /// partitions in a notification.
    ///
    /// # Errors
    /// Returns an error if the request is invalid or the member is unknown.
    pub fn join(
        &mut self,
        now: Now,
        group: &GroupId,
        join: Join,
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        if join.epoch > 0 && !self.groups.contains_key(group) {
            return Err(GroupError::UnknownMember(join.member));
        }
        self.admission(now, group, |this| {
            this.check_limits(group)?;
            this.change_members(group, |known| known.ensure_consumer(group))?;
            this.consumer_event(now, group, effects, |members, context| {
                members.join(context, join)
            })?
        })
    }

    /// Extends the session of a member.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub fn heartbeat(
        &mut self,
        now: Now,
        group: &GroupId,
        member: &MemberId,
    ) -> Result<(), GroupError> {
        match self.groups.get_mut(group).map(|group| &mut group.members) {
            Some(Members::Consumer(members)) => members.heartbeat(now, member),
            _ => Err(GroupError::UnknownMember(member.clone())),
        }
    }

    /// Processes the release of partitions that were revoked in the given epoch or earlier.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub fn release(
        &mut self,
        now: Now,
        group: &GroupId,
        (member, epoch): (&MemberId, u64),
        partitions: &[PartitionKey],
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        self.consumer_event(now, group, effects, |members, context| {
            members.release(context, member, epoch, partitions)
        })?
    }

    /// Removes a member that leaves.
    ///
    /// # Errors
    /// Returns an error if the member is unknown.
    pub fn leave(
        &mut self,
        now: Now,
        group: &GroupId,
        member: &MemberId,
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        self.consumer_event(now, group, effects, |members, context| {
            members.leave(context, member)
        })?
    }

    /// Deletes a group without members.
    ///
    /// # Errors
    /// Returns an error if the group does not exist or has members.
    pub fn delete(&mut self, group: &GroupId, effects: &mut Effects) -> Result<(), GroupError> {
        let offsets = self.find_empty_group(group)?.offsets.iter();
        let stored: Vec<_> = offsets.map(|(partition, _)| partition).collect();
        for partition in stored {
            self.store_offset(group, partition, None, effects);
        }
        for partition in self.unstable(group, None) {
            self.delete_pending(group, partition, effects);
        }
        self.forget_share_group(group);
        if self.groups.contains_key(group) {
            self.delete_if_empty(group, effects);
        }
        Ok(())
    }

    /// Returns all groups.
    pub fn list(&self) -> Vec<GroupSummary> {
        let groups = self.groups.iter();
        groups.map(|(name, group)| group.summary(name)).collect()
    }

    /// Describes a group.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn describe(&self, group: &GroupId) -> Result<GroupDescription, GroupError> {
        let known = self.find_group(group)?;
        let (epoch, assignor, members) = match &known.members {
            Members::None => (known.epoch, String::new(), Vec::new()),
            Members::Consumer(members) => {
                let assignor = members.assignor().to_string();
                (members.epoch(), assignor, members.members().collect())
            }
            Members::Classic(members) => {
                let protocol = members.protocol().to_owned();
                (
                    members.generation(),
                    protocol,
                    members.members(&self.topics),
                )
            }
            Members::Share(members) => {
                let assignor = ShareGroup::ASSIGNOR.to_owned();
                (
                    members.epoch(),
                    assignor,
                    members.members(&self.topics).collect(),
                )
            }
        };
        Ok(GroupDescription {
            summary: known.summary(group),
            epoch,
            assignor,
            members,
        })
    }

    fn find_group(&self, group: &GroupId) -> Result<&Group, GroupError> {
        let known = self.groups.get(group);
        known.ok_or_else(|| GroupError::UnknownGroup(group.clone()))
    }

    fn find_empty_group(&self, group: &GroupId) -> Result<&Group, GroupError> {
        match self.find_group(group)? {
            known if known.has_members() => Err(GroupError::NotEmpty(group.clone())),
            known => Ok(known),
        }
    }

    /// Returns a group, and creates it if it does not exist.
    fn group(&mut self, group: &GroupId) -> &mut Group {
        self.groups.entry(group.clone()).or_insert_with(|| {
            self.bytes += Group::OVERHEAD_BYTES;
            Group::default()
        })
    }

    /// Runs an event on a group. `event` also returns whether the group's stored record is out of
    /// date. The group is removed if nothing is left of it.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, or the error of `event`.
    fn group_event<T>(
        &mut self,
        now: Now,
        group: &GroupId,
        effects: &mut Effects,
        event: impl FnOnce(&mut Group, &mut EventContext<'_>) -> Result<(T, bool), GroupError>,
    ) -> Result<T, GroupError> {
        let known = self.groups.get_mut(group);
        let known = known.ok_or_else(|| GroupError::UnknownGroup(group.clone()))?;
        let bytes = known.members.bytes();
        let mut context = EventContext {
            group,
            now,
            topics: &self.topics,
            member_memory: self.limits.member_memory.room(bytes),
            effects,
        };
        let (answer, is_changed) = event(known, &mut context)?;
        self.member_bytes
            .resize(group, bytes, known.members.bytes());
        let (epoch, next) = (known.epoch, known.members.deadline());
        if is_changed {
            self.store_group(group, effects);
        }
        match epoch {
            // The group was never stored.
            0 => self.remove_if_empty(group),
            _ => self.delete_if_empty(group, effects),
        }
        self.schedule_tick(group, next);
        Ok(answer)
    }

    /// Runs an event on the members of a consumer group.
    ///
    /// # Errors
    /// Returns an error if the group has no such members.
    fn consumer_event<T>(
        &mut self,
        now: Now,
        group: &GroupId,
        effects: &mut Effects,
        event: impl FnOnce(&mut ConsumerGroup, &mut EventContext<'_>) -> T,
    ) -> Result<T, GroupError> {
        self.group_event(now, group, effects, |known, context| {
            let Members::Consumer(members) = &mut known.members else {
                return Err(GroupError::UnknownGroup(group.clone()));
            };
            let (epoch, members_before) = (members.epoch(), members.len());
            let answer = event(members, context);
            known.epoch = members.epoch();
            let is_empty = members.len() == 0;
            let is_changed = match is_empty {
                true => members_before > 0,
                false => known.epoch != epoch,
            };
            if is_changed {
                known.empty_since = is_empty.then_some(now.wall);
            }
            if is_empty {
                known.members = Members::None;
            }
            Ok((answer, is_changed))
        })
    }

    /// Schedules a tick of the group at `next`, unless an earlier one is scheduled.
    fn schedule_tick(&mut self, group: &GroupId, next: Option<Duration>) {
        let (Some(known), Some(next)) = (self.groups.get_mut(group), next) else {
            return;
        };
        if known.due.is_none_or(|due| next < due) {
            if let Some(due) = known.due.replace(next) {
                self.due.remove(&(due, group.clone()));
            }
            self.due.insert((next, group.clone()));
        }
    }

    fn store_group(&mut self, group: &GroupId, effects: &mut Effects) {
        let Some(known) = self.groups.get(group) else {
            return;
        };
        effects.records.push(GroupRecord::Group {
            group: group.clone(),
            value: Some(StoredGroup {
                kind: known.kind(),
                epoch: known.epoch,
                empty_since: known.empty_since,
                classic: match &known.members {
                    Members::Classic(members) if members.len() > 0 => Some(StoredClassic {
                        protocol_type: members.protocol_type().into(),
                        protocol: members.protocol().into(),
                        leader: members.leader().cloned(),
                    }),
                    _ => None,
                },
            }),
        });
    }

    /// Deletes a group, including its stored record, if nothing is left of it.
    fn delete_if_empty(&mut self, group: &GroupId, effects: &mut Effects) {
        self.remove_if_empty(group);
        if !self.groups.contains_key(group) {
            effects.records.push(GroupRecord::Group {
                group: group.clone(),
                value: None,
            });
        }
    }

    fn remove_if_empty(&mut self, group: &GroupId) {
        if self.groups.get(group).is_some_and(Group::is_empty)
            && let Some(deleted) = self.groups.remove(group)
        {
            self.bytes = resized(self.bytes, 0, Group::OVERHEAD_BYTES);
            if let Some(due) = deleted.due {
                self.due.remove(&(due, group.clone()));
            }
        }
    }
}

mod classic;
mod group;
mod heartbeat;
mod limits;
mod offsets;
mod pending;
mod refusals;
mod share;
#[cfg(test)]
mod tests;
