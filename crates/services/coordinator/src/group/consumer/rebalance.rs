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

/// Returns the time that must pass between two assignments of a group. An assignment visits all
/// members and partitions, on a loop that other groups share. The pause lets the events of a burst
/// share one, and limits the group to a small part of the loop. `subscribed` counts the topics of
/// each distinct subscription.
fn assignment_pause(members: usize, partitions: usize, subscribed: usize) -> Duration {
    /// The assignment of a smaller group costs about as much as a few requests.
    const MAX_FREE_SIZE: usize = 500;
    const PAUSE_FOR_EACH: Duration = Duration::from_micros(20);
    let size = (members + partitions + subscribed / 10).saturating_sub(MAX_FREE_SIZE);
    PAUSE_FOR_EACH * u32::try_from(size).unwrap_or(u32::MAX)
}

impl ConsumerGroup {
    /// Computes the target assignment and starts to move partitions. During the pause after the
    /// last assignment, it leaves that to a tick.
    pub(super) fn rebalance(&mut self, context: &mut EventContext<'_>, mut changes: Changes) {
        self.is_target_outdated = context.now.elapsed < self.next_assignment;
        let concerned: Vec<_> = match self.is_target_outdated {
            true => changes.stored.iter().cloned().collect(),
            false => {
                self.compute_target(context);
                self.members.keys().cloned().collect()
            }
        };
        for id in &concerned {
            self.revoke(context, id, &mut changes);
        }
        if !self.is_target_outdated {
            let wanted: Vec<_> = self.target.keys().copied().collect();
            self.grant(&wanted, &mut changes);
        }
        self.publish_changes(context, changes);
    }

    fn compute_target(&mut self, context: &EventContext<'_>) {
        let candidates: Vec<_> = self
            .members
            .iter()
            .filter(|(_, member)| !member.fenced)
            .map(|(id, member)| Candidate {
                id,
                name: member.spec.instance.as_deref().unwrap_or(id.as_str()),
                rack: &member.spec.rack,
                subscribed: self.subscriptions.topics_of(id),
            })
            .collect();
        let owner = |partition| self.owners.get(&partition).cloned();
        self.target = assign(self.assignor(), &candidates, context.topics, owner);
        let subscriptions = self.subscriptions.iter();
        let subscribed = subscriptions.map(|it| it.subscription.topics().len()).sum();
        let pause = assignment_pause(self.members.len(), self.target.len(), subscribed);
        self.next_assignment = context.now.elapsed + pause;
    }

    /// Revokes the partitions that a member must not keep. While the target is outdated, these are
    /// only those outside its subscription. A partition that the member never received is released
    /// at once.
    fn revoke(&mut self, context: &EventContext<'_>, id: &MemberId, changes: &mut Changes) {
        let Some(member) = self.members.get_mut(id).filter(|member| !member.fenced) else {
            return;
        };
        let revoked_epoch = self.epoch + 1;
        let mut unannounced = Vec::new();
        let member_epoch = member.heartbeat_state.map(|state| state.epoch);
        let subscribed = self.subscriptions.topics_of(id);
        let is_visible = context.topics.visible_to(member.spec.subscriber.as_ref());
        for (partition, since) in &member.owned {
            let asked = member.revoking.get(partition);
            let is_wanted = match self.is_target_outdated {
                true => asked.is_none() && subscribed.contains(&partition.topic),
                false => self.target.get(partition) == Some(id),
            };
            // If a topic is unknown, it may be newer than this node's view of the topics.
            let stays = is_wanted || !context.topics.exists(partition.topic);
            match asked.map(|revocation| revocation.revoked_epoch) {
                // A session does not name hidden topics, so the member could not release them.
                _ if !stays && member_epoch.is_none() && !is_visible(partition.topic) => {
                    unannounced.push(*partition);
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
                    unannounced.push(*partition);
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
        self.release_partitions(id, &unannounced, changes);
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

    /// Assigns those of the given partitions that have no owner to their target members. An
    /// outdated target may name a member that must not have them, so they wait for the next one.
    pub(super) fn grant(&mut self, partitions: &[PartitionKey], changes: &mut Changes) {
        if self.is_target_outdated {
            return;
        }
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
        // Any other event only postpones the timeouts of a member.
        let changed = changes.stored.union(&changes.notified);
        let timeouts = changed.filter_map(|id| Some(self.members.get(id)?.deadline()));
        self.first_timeout = timeouts.chain(self.first_timeout).min();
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
