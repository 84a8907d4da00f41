//! Committed offsets: stores, returns, deletes and expires them.

use std::collections::BTreeSet;

use quipu_model::{Offset, RedrivenOffsets};

use super::*;
use crate::counts::resized;
use crate::group::CommittedPosition;

/// Partitions without a commit and an owner count for no limit of the coordinator. This one bounds
/// the memory of their measurement.
const MAX_UNOWNED_PARTITIONS: usize = 100_000;

impl GroupCoordinator {
    /// Stores offsets. Returns the partitions whose offsets were rejected.
    ///
    /// # Errors
    /// Returns an error if no offset was stored.
    pub fn commit(
        &mut self,
        now: Now,
        group: &GroupId,
        commit: Commit,
        effects: &mut Effects,
    ) -> Result<Vec<(PartitionKey, GroupError)>, GroupError> {
        let committer = self.committer(group, commit.committer);
        self.check_committer(now, group, &committer)?;
        if committer == Committer::NonReader && self.has_readers(group, &commit.offsets) {
            return Err(GroupError::NotEmpty(group.clone()));
        }
        self.check_limits(group)?;
        let mut refused = Vec::new();
        for (partition, mut value) in commit.offsets {
            let checked = value.check(group);
            let checked = checked.and_then(|()| self.check_owned(group, &committer, partition));
            match checked {
                Ok(()) => {
                    value.committed_at = self.commit_time(now, partition);
                    self.store_offset(group, partition, Some(value), effects);
                    self.delete_pending(group, partition, effects);
                }
                Err(error) => refused.push((partition, error)),
            }
        }
        Ok(refused)
    }

    /// Returns whether a member of a group may read one of the topics of these offsets.
    fn has_readers(&self, group: &GroupId, offsets: &[(PartitionKey, CommittedOffset)]) -> bool {
        let Some(group) = self.groups.get(group).filter(|it| it.has_members()) else {
            return false;
        };
        let Some(read) = group.read_topics(&self.topics) else {
            return true;
        };
        // The subscriptions lack a topic that is newer than this coordinator's view.
        let mut topics = offsets.iter().map(|(key, _)| key.topic);
        topics.any(|it| read.contains(&it) || !self.topics.exists(it))
    }

    /// Returns whether a group has these positions with this metadata. A partition without an
    /// offset is at 0, and has no metadata.
    pub fn has_offsets(
        &self,
        group: &GroupId,
        expected: &[(PartitionKey, CommittedOffset)],
    ) -> bool {
        expected.iter().all(|(partition, expected)| {
            let stored = self.groups.get(group);
            let stored = stored.and_then(|it| it.offsets.get(*partition));
            let stored = stored.filter(|it| matches!(it.position, CommittedPosition::At(_)));
            let none = (CommittedPosition::At(Offset::new(0)), "");
            let found = stored.map_or(none, |it| (it.position, &*it.metadata));
            found == (expected.position, &*expected.metadata)
        })
    }

    /// A commit from a clock that is behind must not look older than a recovery that it follows.
    pub(super) fn commit_time(&self, now: Now, partition: PartitionKey) -> TimestampMs {
        let recovered = self.topics.recovered.get(&partition);
        recovered.map_or(now.wall, |it| it.at.max(now.wall))
    }

    /// Checks that the sender may commit offsets, and extends its session.
    pub(super) fn check_committer(
        &mut self,
        now: Now,
        group: &GroupId,
        committer: &Committer,
    ) -> Result<(), GroupError> {
        let known = self.groups.get(group);
        if known.is_some_and(|known| matches!(known.members, Members::Share(_))) {
            return Err(GroupError::KindMismatch(group.clone()));
        }
        match committer {
            Committer::NonMember if known.is_some_and(Group::has_members) => {
                Err(GroupError::NotEmpty(group.clone()))
            }
            Committer::NonMember | Committer::NonReader => Ok(()),
            Committer::Member { id, .. } => self.heartbeat(now, group, id),
            Committer::Classic(member) => self.check_classic_commit(now, group, member),
        }
    }

    /// Interprets the sender of a commit by the protocol of the group's members, because Kafka
    /// clients send the generation and the epoch in the same field.
    pub(super) fn committer(&self, group: &GroupId, committer: Committer) -> Committer {
        let known = self.groups.get(group);
        let members = known.map(|group| &group.members);
        match (members, committer) {
            // Kafka clients that assign partitions to themselves send no generation.
            (_, Committer::Classic(member))
                if member.generation < 0 && !known.is_some_and(Group::has_members) =>
            {
                Committer::NonMember
            }
            (Some(Members::Consumer(_)), Committer::Classic(member)) => Committer::Member {
                id: member.id,
                epoch: u64::try_from(member.generation).unwrap_or_default(),
            },
            (_, committer) => committer,
        }
    }

    pub(super) fn check_owned(
        &self,
        group: &GroupId,
        committer: &Committer,
        partition: PartitionKey,
    ) -> Result<(), GroupError> {
        let Committer::Member { id, epoch } = committer else {
            return Ok(());
        };
        match self.groups.get(group).map(|group| &group.members) {
            Some(Members::Consumer(members)) => members.check_commit(id, *epoch, partition),
            _ => Err(GroupError::UnknownMember(id.clone())),
        }
    }

    /// Returns the committed offsets of the given partitions, or of all partitions.
    pub fn fetch(
        &self,
        group: &GroupId,
        partitions: Option<&[PartitionKey]>,
    ) -> Vec<(PartitionKey, CommittedOffset)> {
        let Some(group) = self.groups.get(group) else {
            return Vec::new();
        };
        let found =
            |(partition, value): (PartitionKey, &CommittedOffset)| (partition, value.clone());
        match partitions {
            None => group.offsets.iter().map(found).collect(),
            Some(partitions) => partitions
                .iter()
                .filter_map(|partition| Some((*partition, group.offsets.get(*partition)?)))
                .map(found)
                .collect(),
        }
    }

    /// Returns the committed offsets of all groups. Those of a group are sorted by partition.
    pub fn offsets(&self) -> impl Iterator<Item = (&GroupId, PartitionKey, &CommittedOffset)> {
        self.groups.iter().flat_map(|(name, group)| {
            let offsets = group.offsets.iter();
            offsets.map(move |(partition, value)| (name, partition, value))
        })
    }

    /// Returns the partitions without a committed offset in the topics that a group reads or has
    /// read, with the client id of the owner if there is one.
    pub fn uncommitted(&self) -> Vec<(GroupId, PartitionKey, Option<Box<str>>)> {
        let (mut found, mut unowned) = (Vec::new(), Vec::new());
        for (name, group) in &self.groups {
            let owners = match &group.members {
                Members::Consumer(members) => members.clients(),
                Members::Classic(members) => members.clients(&self.topics),
                Members::None | Members::Share(_) => BTreeMap::new(),
            };
            let is_committed = |key: &PartitionKey| {
                let position = group.offsets.get(*key).map(|stored| stored.position);
                matches!(position, Some(crate::group::CommittedPosition::At(_)))
            };
            let used = group
                .offsets
                .iter()
                .map(|(key, _)| key)
                .chain(owners.keys().copied());
            let topics: BTreeSet<_> = used.map(|key| key.topic).collect();
            let topics = topics.into_iter().filter_map(|id| self.topics.by_id(id));
            let rest = topics.flat_map(|it| it.partitions());
            let rest = rest.filter(|key| !is_committed(key) && !owners.contains_key(key));
            let rest = rest.take(MAX_UNOWNED_PARTITIONS - unowned.len());
            unowned.extend(rest.map(|key| (name.clone(), key, None)));
            let owned = owners.into_iter().filter(|(key, _)| !is_committed(key));
            found.extend(owned.map(|(key, client)| (name.clone(), key, Some(client.into()))));
        }
        found.append(&mut unowned);
        found
    }

    /// Deletes offsets in topics that no member reads.
    ///
    /// # Errors
    /// Returns an error if the group does not exist, or if a member may read one of the topics.
    /// Nothing is deleted then.
    pub fn delete_offsets(
        &mut self,
        group: &GroupId,
        partitions: &[PartitionKey],
        effects: &mut Effects,
    ) -> Result<(), GroupError> {
        let known = self.find_group(group)?;
        let mut topics = known
            .read_topics(&self.topics)
            .ok_or_else(|| GroupError::NotEmpty(group.clone()))?;
        let requested: BTreeSet<_> = partitions.iter().map(|it| it.topic).collect();
        topics.retain(|it| requested.contains(it));
        if !topics.is_empty() {
            let group = group.clone();
            return Err(GroupError::Subscribed { group, topics });
        }
        let stored = partitions.iter().copied();
        let stored: Vec<_> = stored
            .filter(|partition| known.offsets.get(*partition).is_some())
            .collect();
        for partition in stored {
            self.store_offset(group, partition, None, effects);
        }
        for partition in partitions {
            self.delete_pending(group, *partition, effects);
        }
        Ok(())
    }

    pub(super) fn store_offset(
        &mut self,
        group: &GroupId,
        partition: PartitionKey,
        value: Option<CommittedOffset>,
        effects: &mut Effects,
    ) {
        let record = GroupRecord::Offset {
            group: group.clone(),
            partition,
            value,
        };
        self.store_offset_record(group, record, effects);
    }

    /// Stores and applies the record of a committed or pending offset. Deletes the group if nothing
    /// is left of it.
    pub(super) fn store_offset_record(
        &mut self,
        group: &GroupId,
        record: GroupRecord,
        effects: &mut Effects,
    ) {
        effects.records.push(record.clone());
        let known = self.groups.get(group);
        let epoch = known.map_or(0, |known| known.epoch);
        self.replay(record);
        if epoch > 0 && !self.groups.contains_key(group) {
            effects.records.push(GroupRecord::Group {
                group: group.clone(),
                value: None,
            });
        }
    }

    pub(super) fn set_offset(
        &mut self,
        group: &GroupId,
        partition: PartitionKey,
        value: Option<CommittedOffset>,
    ) {
        if value.is_none() && !self.groups.contains_key(group) {
            return;
        }
        let forgets = value.is_none();
        let (grown, shrunk) = self.group(group).offsets.set(partition, value);
        self.bytes = resized(self.bytes, grown, shrunk);
        if forgets {
            self.remove_if_empty(group);
        }
    }

    /// Deletes expired offsets if a majority of the nodes' clocks confirm the time of day. A
    /// single-node cluster confirms even a wrong clock, so the time is capped at the newest
    /// timestamp that this coordinator loaded, plus the monotonic time since loading.
    pub(super) fn sweep(&mut self, now: Now, effects: &mut Effects) {
        let Some(retention) = self.topics.offsets_retention.filter(|_| now.confirmed) else {
            return;
        };
        let milliseconds = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let (newest_timestamp, loaded_at) = self.loaded_at;
        let passed = milliseconds(now.elapsed.saturating_sub(loaded_at));
        let now = now
            .wall
            .get()
            .min(newest_timestamp.get().saturating_add(passed));
        let oldest = now.saturating_sub(milliseconds(retention));
        let oldest = TimestampMs::new(oldest);
        let groups = self.delete_offsets_if(effects, |name, group, partition, value| {
            // Without these offsets, handled dead letters would be sent again.
            RedrivenOffsets::topic_of(name.as_str()).is_none()
                && !group.retains(partition, value.committed_at, oldest)
        });
        for group in groups {
            tracing::info!(
                group = group.as_str(),
                "unused offsets of a group have expired by offsets.retention.minutes"
            );
        }
    }

    /// Moves the offsets that refer to lost records back to the ends of their partitions.
    pub(super) fn rewind_lost_offsets(&mut self, effects: &mut Effects) {
        if self.topics.recovered.is_empty() {
            return;
        }
        let lost = self.offsets().filter_map(|(group, partition, value)| {
            let end = self.topics.recovered.get(&partition)?;
            let is_lost = value.committed_at < end.at
                && matches!(value.position, CommittedPosition::At(offset) if offset > end.offset);
            let rewound = CommittedOffset {
                position: CommittedPosition::At(end.offset),
                leader_epoch: None,
                ..value.clone()
            };
            is_lost.then(|| (group.clone(), partition, rewound))
        });
        for (group, partition, value) in lost.collect::<Vec<_>>() {
            self.store_offset(&group, partition, Some(value), effects);
        }
    }

    pub(super) fn delete_offsets_of_topics(
        &mut self,
        topics: &BTreeSet<TopicId>,
        effects: &mut Effects,
    ) {
        let mut to_delete = Vec::new();
        for (name, group) in &self.groups {
            let stored = topics
                .iter()
                .flat_map(|it| group.offsets.partitions_of(*it));
            to_delete.extend(stored.map(|partition| (name.clone(), partition)));
        }
        for (group, partition) in to_delete {
            self.store_offset(&group, partition, None, effects);
        }
    }

    /// Returns the groups that have lost offsets.
    fn delete_offsets_if(
        &mut self,
        effects: &mut Effects,
        should_delete: impl Fn(&GroupId, &Group, PartitionKey, &CommittedOffset) -> bool,
    ) -> BTreeSet<GroupId> {
        let mut to_delete = Vec::new();
        for (name, group) in &self.groups {
            let stored = group.offsets.iter();
            let old =
                stored.filter(|(partition, value)| should_delete(name, group, *partition, value));
            to_delete.extend(old.map(|(partition, _)| (name.clone(), partition)));
        }
        for (group, partition) in &to_delete {
            self.store_offset(group, *partition, None, effects);
        }
        to_delete.into_iter().map(|it| it.0).collect()
    }
}
