//! Plans that move or delete the offsets of a group.

use std::collections::BTreeMap;

use quipu_coordinator::group::{CommittedOffset, CommittedPosition, Committer, GroupId};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{LeaderEpoch, Offset, PartitionKey, TimestampMs, acl::Operation};
use quipu_proto::v1::{Applied, OffsetReset, PartitionOffset, Plan, TopicOffsets};

use super::{PlanCalls, applied, outdated_error};
use crate::api::session::Resource;

type Offsets = Vec<(PartitionKey, CommittedOffset)>;

impl PlanCalls<'_> {
    /// Returns the offsets of a group. Fails if it has members, which would overwrite them.
    async fn idle_offsets(
        self,
        group: &GroupId,
    ) -> Result<BTreeMap<PartitionKey, CommittedOffset>, BrokerError> {
        let groups = self.session.groups();
        match groups
            .describe_group(group.clone())
            .await
            .map_err(BrokerError::from)
        {
            Ok(described) if !described.members.is_empty() => {
                let count = described.members.len();
                let message = format!("group {group} has {count} member(s): stop them first");
                return Err(BrokerError::new(Reason::GroupNotEmpty, message));
            }
            Err(error) if error.reason != Reason::UnknownGroup => return Err(error),
            _ => {}
        }
        let fetched = groups.fetch_offsets(group.clone(), None, None).await?;
        Ok(fetched.committed.into_iter().collect())
    }

    pub(super) async fn plan_group_deletion(self, name: &str) -> Result<Plan, BrokerError> {
        let group = GroupId::new(name)?;
        (self.session).check(Operation::Delete, Resource::Group(&group))?;
        let stored = self.idle_offsets(&group).await?;
        let committed = stored.iter().filter_map(|(key, it)| {
            Some(TopicOffsets {
                topic: self.session.topic_name(key.topic)?.to_string(),
                partitions: vec![position(key.partition.get(), Some(it))],
            })
        });
        let count = stored.len();
        Ok(Plan {
            effect: format!("delete group {group}"),
            losses: vec![format!(
                "group {group} loses its offsets in {count} partition(s), and its next member begins at its configured start"
            )],
            committed: committed.collect(),
            ..Plan::default()
        })
    }

    pub(super) async fn delete_group(
        self,
        name: &str,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let present = self.prepare_again(plan).await?;
        // The group has run again, or another one has its name.
        if !present.committed.is_empty() && present.committed != plan.committed {
            return Err(outdated_error(&present));
        }
        let deleted = self
            .session
            .groups()
            .delete_group(GroupId::new(name)?)
            .await;
        match deleted.map_err(BrokerError::from) {
            Err(error) if error.reason != Reason::UnknownGroup || plan.committed.is_empty() => {
                Err(error)
            }
            _ => Ok(Applied::default()),
        }
    }

    pub(super) async fn plan_reset(self, reset: &OffsetReset) -> Result<Plan, BrokerError> {
        let group = GroupId::new(&reset.group)?;
        (self.session).check(Operation::Read, Resource::Group(&group))?;
        let stored = self.idle_offsets(&group).await?;
        let mut plan = Plan {
            effect: format!("reset the offsets of group {group}"),
            ..Plan::default()
        };
        let (mut skipped, mut repeated, mut bytes, mut is_known) = (0, 0, 0, true);
        for wanted in &reset.topics {
            let topic = self.topic(Operation::Read, &wanted.topic).await?;
            let (contents, mut committed) = (self.contents(&topic).await?, Vec::new());
            for target in &wanted.partitions {
                let key = self
                    .session
                    .partition_key(&wanted.topic, target.partition)?;
                let present = position(target.partition, stored.get(&key));
                if let Some(contents) = contents.iter().find(|it| it.partition == key.partition) {
                    let [from, to] =
                        [&present, target].map(|it| contents.before(Offset::new(it.offset)));
                    skipped += to.records.saturating_sub(from.records);
                    repeated += from.records.saturating_sub(to.records);
                    bytes += to.bytes.saturating_sub(from.bytes);
                    is_known &= to.unknown == 0 || target.offset == present.offset;
                }
                committed.push(present);
            }
            (plan.topic_ids).insert(wanted.topic.clone(), topic.id.to_string());
            plan.committed.push(TopicOffsets {
                topic: wanted.topic.clone(),
                partitions: committed,
            });
        }
        let at_least = if is_known { "" } else { "at least " };
        if skipped > 0 || !is_known {
            (plan.losses).push(format!("group {group} skips {at_least}{skipped} record(s)"));
        }
        if repeated > 0 {
            (plan.losses).push(format!(
                "group {group} reads {at_least}{repeated} record(s) again"
            ));
        }
        (plan.records, plan.bytes) = (is_known.then_some(skipped), is_known.then_some(bytes));
        Ok(plan)
    }

    pub(super) async fn reset(
        self,
        reset: &OffsetReset,
        plan: &Plan,
    ) -> Result<Applied, BrokerError> {
        let group = GroupId::new(&reset.group)?;
        (self.session).check(Operation::Read, Resource::Group(&group))?;
        for wanted in &reset.topics {
            (self.planned_topic(Operation::Read, &wanted.topic, plan)).await?;
        }
        let (expected, wanted) = (self.offsets(&plan.committed)?, self.offsets(&reset.topics)?);
        let groups = self.session.groups();
        for (key, it) in &wanted {
            if let CommittedPosition::At(offset) = it.position {
                groups.check_not_past_end(*key, offset).await?;
            }
        }
        // The group can be back at the plan's offsets, because it has read the records again.
        let replaced = match self.prepare_again(plan).await?.committed == plan.committed {
            true => (groups.replace_offsets(group, Committer::NonMember, expected, wanted)).await?,
            false => None,
        };
        match replaced {
            Some(rejected) => match rejected.into_iter().next() {
                Some((_, error)) => Err(error.into()),
                None => Ok(applied(plan.records(), 0)),
            },
            None => match self.prepare_again(plan).await? {
                present if present.losses.is_empty() => Ok(applied(0, plan.records())),
                present => Err(outdated_error(&present)),
            },
        }
    }

    fn offsets(self, topics: &[TopicOffsets]) -> Result<Offsets, BrokerError> {
        let mut offsets = Vec::new();
        for TopicOffsets { topic, partitions } in topics {
            for it in partitions {
                let value = CommittedOffset {
                    position: CommittedPosition::At(Offset::new(it.offset)),
                    leader_epoch: it.leader_epoch.map(LeaderEpoch::new),
                    metadata: it.metadata.as_str().into(),
                    // The coordinator sets the time when it stores the offset.
                    committed_at: TimestampMs::NONE,
                };
                offsets.push((self.session.partition_key(topic, it.partition)?, value));
            }
        }
        Ok(offsets)
    }
}

/// Returns where a group is. Without a commit, it is before the first record.
fn position(partition: u32, stored: Option<&CommittedOffset>) -> PartitionOffset {
    let offset = stored.and_then(|it| match it.position {
        CommittedPosition::At(offset) => Some(offset.get()),
        CommittedPosition::ClientDefined(_) => None,
    });
    PartitionOffset {
        partition,
        offset: offset.unwrap_or(0),
        metadata: stored.map(|it| it.metadata.to_string()).unwrap_or_default(),
        committed_at_ms: stored.map_or(0, |it| it.committed_at.get()),
        ..PartitionOffset::default()
    }
}
