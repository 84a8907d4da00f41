//! Computes the target assignment and moves partitions towards it.

use std::{collections::BTreeSet, time::Duration};

use quipu_model::PartitionKey;

use super::{ConsumerGroup, EventContext, member::Revocation};
use crate::group::{
    assign::{Candidate, assign},
    event::MemberNotification,
    names::MemberId,
    records::GroupRecord,
};

/// The members that an event changed.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The members to notify of their partitions.
    pub(super) notified: BTreeSet<MemberId>,
    /// The members whose stored record changed.
    pub(super) stored: BTreeSet<MemberId>,
    /// The member whose heartbeat is being answered, and the epoch that it sent.
    pub(super) responds_to: Option<(MemberId, u64)>,
}

impl ConsumerGroup {
    /// Computes the target assignment and starts to move partitions.
    pub(super) fn rebalance(&mut self, context: &mut EventContext<'_>, mut changes: Changes) {
        let candidates: Vec<_> = self
            .members
            .iter()
            .filter(|(_, member)| !member.fenced)
            .map(|(id, member)| Candidate {
                id,
                name: member.spec.instance.as_deref().unwrap_or(id.as_str()),
                rack: &member.spec.rack,
                subscribed: &member.subscribed,
            })
            .collect();
        let owner = |partition| self.owners.get(&partition).cloned();
        self.target = assign(self.assignor(), &candidates, context.topics, owner);
        self.revoke(context, &mut changes);
        let wanted: Vec<_> = self.target.keys().copied().collect();
        self.grant(&wanted, &mut changes);
        self.publish_changes(context, changes);
    }

    /// Revokes partitions that members must not keep. A partition that the member never received is
    /// released at once.
    fn revoke(&mut self, context: &EventContext<'_>, changes: &mut Changes) {
        let revoked_epoch = self.epoch + 1;
        let mut unannounced = Vec::new();
        let members = self.members.iter_mut();
        for (id, member) in members.filter(|(_, member)| !member.fenced) {
            let member_epoch = member.heartbeat_state.map(|state| state.epoch);
            let is_visible = context.topics.visible_to(member.spec.subscriber.as_ref());
            for (partition, since) in &member.owned {
                // If a topic is unknown, it may be newer than this node's view of the topics.
                let stays = self.target.get(partition) == Some(id)
                    || !context.topics.exists(partition.topic);
                let asked = member.revoking.get(partition);
                match asked.map(|revocation| revocation.revoked_epoch) {
                    // A session does not name hidden topics, so the member could not release them.
                    _ if !stays && member_epoch.is_none() && !is_visible(partition.topic) => {
                        unannounced.push((id.clone(), *partition));
                    }
                    // The member may have released the partition already. It receives the partition
                    // again after it reports the release.
                    Some(revoked_epoch)
                        if stays && member_epoch.is_some_and(|epoch| revoked_epoch <= epoch) =>
                    {
                        continue;
                    }
                    Some(_) if stays => drop(member.revoking.remove(partition)),
                    None if !stays && member_epoch.is_some_and(|epoch| epoch < *since) => {
                        unannounced.push((id.clone(), *partition));
                    }
                    None if !stays => {
                        let deadline = match member_epoch {
                            Some(_) => Revocation::NOT_DELIVERED,
                            None => context.now.elapsed + member.spec.rebalance_timeout,
                        };
                        member.revoking.insert(
                            *partition,
                            Revocation {
                                deadline,
                                revoked_epoch,
                            },
                        );
                    }
                    _ => continue,
                }
                changes.notified.insert(id.clone());
                changes.stored.insert(id.clone());
            }
        }
        for (id, partition) in unannounced {
            self.release_partitions(&id, &[partition], changes);
        }
    }

    /// Removes released partitions from a member.
    pub(super) fn release_partitions(
        &mut self,
        id: &MemberId,
        partitions: &[PartitionKey],
        changes: &mut Changes,
    ) {
        let Some(member) = self.members.get_mut(id).filter(|_| !partitions.is_empty()) else {
            return;
        };
        for partition in partitions {
            member.revoking.remove(partition);
            member.owned.remove(partition);
            self.owners.remove(partition);
        }
        changes.notified.insert(id.clone());
        changes.stored.insert(id.clone());
    }

    /// Assigns those of the given partitions that have no owner to their target members.
    pub(super) fn grant(&mut self, partitions: &[PartitionKey], changes: &mut Changes) {
        let since = self.epoch + 1;
        for partition in partitions {
            let Some(id) = self.target.get(partition) else {
                continue;
            };
            if self.owners.contains_key(partition) {
                continue;
            }
            if let Some(member) = self.members.get_mut(id) {
                member.owned.insert(*partition, since);
                self.owners.insert(*partition, id.clone());
                changes.notified.insert(id.clone());
                changes.stored.insert(id.clone());
            }
        }
    }

    /// Stores the changes and notifies the affected members.
    pub(super) fn publish_changes(&mut self, context: &mut EventContext<'_>, mut changes: Changes) {
        if !changes.notified.is_empty() || !changes.stored.is_empty() {
            self.epoch += 1;
        }
        for id in &changes.notified {
            if let Some(member) = self.members.get_mut(id) {
                member.changed_epoch = self.epoch;
            }
        }
        if let Some((id, named)) = changes.responds_to.take()
            && self.update_heartbeat_state(&id, named, context.now.elapsed)
        {
            changes.stored.insert(id);
        }
        let members = changes.stored.iter();
        let members = members.filter_map(|id| Some((id, self.members.get(id)?)));
        for (id, member) in members {
            context.effects.records.push(GroupRecord::Member {
                group: context.group.clone(),
                member: id.clone(),
                value: Some(member.stored()),
            });
        }
        for id in &changes.notified {
            if let Some(member) = self.members.get(id).filter(|member| !member.fenced) {
                let notification = MemberNotification::Assigned(member.assignment(self.epoch));
                context.effects.notify(context.group, id, notification);
            }
        }
    }

    /// Marks all changes as delivered to a member that sent the epoch `named`. Returns whether
    /// there were any.
    fn update_heartbeat_state(&mut self, id: &MemberId, named: u64, now: Duration) -> bool {
        let Some(member) = self.members.get_mut(id) else {
            return false;
        };
        match &mut member.heartbeat_state {
            Some(heartbeat_state) if heartbeat_state.epoch < member.changed_epoch => {
                heartbeat_state.previous_epoch = named;
                heartbeat_state.epoch = member.changed_epoch;
                let deadline = now + member.spec.rebalance_timeout;
                let revoking = member.revoking.values_mut();
                let unsent =
                    revoking.filter(|revocation| revocation.deadline == Revocation::NOT_DELIVERED);
                unsent.for_each(|revocation| revocation.deadline = deadline);
                true
            }
            _ => false,
        }
    }
}
