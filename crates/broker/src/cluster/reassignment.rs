//! Reassignment and leadership of the partitions that this node leads.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture};
use quipu_metadata::{Assignment, BrokerError, state_data_key};
use quipu_model::{LeaderEpoch, NodeId, PartitionKey, TopicName};
use quipu_node::{Node, is_nearly_caught_up};
use quipu_proto::peer::v1::{FinishReassignment, change_request::Change};
use quipu_queues::Queues;
use quipu_replication::{
    AppendError, FollowerProgress, Members, Partition, Replicator, StableMembership,
};
use quipu_runtime::Agenda;
use quipu_transport::peer::PeerLinks;
use tokio::{
    sync::{Mutex, Notify, watch},
    time::{Instant, MissedTickBehavior},
};

use super::{MetadataMembers, Verifications, verification::Checks};

/// Carries out the reassignments of the partitions that this node leads, and transfers leadership
/// to preferred replicas or away from a full disk or a node in maintenance.
#[derive(Debug)]
pub(crate) struct ReassignmentController {
    pub(crate) node: Arc<Node>,
    pub(crate) queues: Arc<Queues>,
    pub(crate) replicator: Replicator,
    pub(crate) members: MetadataMembers,
    pub(crate) verifications: Verifications,
    /// Notified when this node starts to lead a partition.
    pub(crate) wake: Arc<Notify>,
    /// The nodes that this node is connected to.
    pub(crate) connected_nodes: watch::Receiver<HashSet<NodeId>>,
    pub(crate) links: Arc<PeerLinks>,
    /// The other nodes that have no disk space.
    pub(crate) disk_full: watch::Receiver<HashSet<NodeId>>,
}

/// The moving partitions that this node leads, with the epoch of each.
type LedMoves = HashMap<PartitionKey, LeaderEpoch>;
/// The answers of the nodes that one pass has asked whether they have applied the metadata.
type Reconciled = Mutex<HashMap<NodeId, bool>>;

/// The reason why this node should lead no partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unfit {
    DiskFull,
    DiskHangs,
    /// Other nodes cannot connect to it, so they cannot forward requests to its leaders.
    Unreachable,
    Maintenance,
}

/// The reason why a step of a reassignment failed.
#[derive(Debug, thiserror::Error)]
enum ReassignmentError {
    #[error(transparent)]
    Group(#[from] AppendError),
    #[error(transparent)]
    Metadata(#[from] BrokerError),
}

impl ReassignmentController {
    /// The interval at which postponed steps are retried.
    const RECONCILE_INTERVAL: Duration = Duration::from_secs(2);
    /// The same while this node leads a moving partition.
    const MOVE_INTERVAL: Duration = Duration::from_millis(250);
    /// The interval at which leadership returns to preferred replicas.
    const PREFERRED_LEADER_INTERVAL: Duration = Duration::from_secs(10);
    /// The part of that interval in which idle groups wake for it. Thousands can wait, and would
    /// delay the reassignments.
    const IDLE_TRANSFER_TIME: Duration = Duration::from_secs(3);
    const TIMEOUT: Duration = Duration::from_secs(10);
    /// The number of partitions whose members or leaders a node changes at a time.
    const MAX_CHANGES: usize = 16;

    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        tokio::select! {
            biased;
            () = self.reconcile() => {}
            () = self.give_way() => {}
        }
    }

    /// Transfers the leaderships that this node cannot serve, and never returns. It runs beside the
    /// other steps, because each of them can wait for the same failure.
    async fn give_way(&self) {
        let mut mute = Vec::new();
        loop {
            tokio::time::sleep(Self::RECONCILE_INTERVAL).await;
            // A node without outgoing links cannot give way itself.
            let known = std::mem::replace(&mut mute, self.replicator.timing().mute_peers());
            for node in mute.iter().filter(|it| !known.contains(it)) {
                self.replicator.replace_idle_leaders(*node);
            }
            if self.replicator.timing().is_disk_hanging() {
                self.transfer_all_leaders(Unfit::DiskHangs).await;
            } else if !self.replicator.timing().one_way_peers().is_empty() {
                self.transfer_all_leaders(Unfit::Unreachable).await;
            }
        }
    }

    async fn reconcile(&self) {
        let mut applied = self.node.metadata.applied();
        let mut ticks = tokio::time::interval(Self::RECONCILE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut preferred = Instant::now() + Self::PREFERRED_LEADER_INTERVAL;
        let (mut confirmed, agenda) = (LedMoves::new(), self.replicator.agenda());
        loop {
            tokio::select! {
                () = self.node.stop.cancelled() => return,
                changed = applied.changed() => if changed.is_err() { return },
                () = self.wake.notified() => {}
                _ = ticks.tick() => {}
                () = tokio::time::sleep(Self::MOVE_INTERVAL), if !confirmed.is_empty() => {}
            }
            applied.mark_unchanged();
            if let Err(error) = self.members.reconcile().await {
                tracing::info!(%error, "could not update the Raft group of the cluster metadata yet");
            }
            match self.confirm_moves(&mut confirmed).await {
                Ok(()) => self.advance_reassignments(&confirmed).await,
                Err(error) => tracing::info!(%error, "reassignments wait for the cluster metadata"),
            }
            let is_full = self.replicator.disk_full_error().is_some();
            // Repeat the announcement each time, because a node forgets it when its link to this
            // node breaks.
            self.links.announce_disk_full(is_full);
            if is_full {
                self.transfer_all_leaders(Unfit::DiskFull).await;
            } else if self.replicator.timing().is_disk_hanging() {
                // The next steps would wake sleeping leaders, which cannot store their votes.
                continue;
            } else if self.is_in_maintenance(self.node.id) {
                self.transfer_all_leaders(Unfit::Maintenance).await;
            } else if Instant::now() >= preferred {
                preferred = Instant::now() + Self::PREFERRED_LEADER_INTERVAL;
                self.elect_preferred_leaders(&agenda).await;
            }
        }
    }

    /// Brings the metadata up to date if this node has started to lead a moving partition.
    ///
    /// An earlier leader may have finished the move with another target, which this node does not
    /// know yet. A move to the old target would make voters of nodes that then delete their
    /// replicas. Within an epoch, only this node finishes moves, so one confirmation is enough.
    async fn confirm_moves(&self, confirmed: &mut LedMoves) -> Result<(), BrokerError> {
        let table = self.node.table.snapshot();
        let led: LedMoves = table
            .moving()
            .filter(|entry| !entry.topic.is_cluster_metadata())
            .flat_map(|entry| entry.assigned())
            .filter(|(assignment, running)| assignment.is_moving() && running.partition.is_leader())
            .map(|(_, running)| (running.partition.key(), running.partition.leader().1))
            .collect();
        if led
            .iter()
            .any(|(key, epoch)| confirmed.get(key) != Some(epoch))
        {
            self.node.controller()?.catch_up().await?;
        }
        self.verifications.retain(&led);
        *confirmed = led;
        Ok(())
    }

    async fn advance_reassignments(&self, confirmed: &LedMoves) {
        let (table, reconciled) = (self.node.table.snapshot(), Reconciled::default());
        let mut moves = Vec::new();
        for entry in table.moving() {
            for (assignment, running) in entry.assigned().filter(|it| it.0.is_moving()) {
                let place = (&entry.topic.name, assignment, &running.partition);
                moves.push(self.advance_if_led(place, confirmed, &reconciled));
            }
        }
        let moves = futures::stream::iter(moves);
        moves.buffer_unordered(Self::MAX_CHANGES).count().await;
    }

    fn advance_if_led<'a>(
        &'a self,
        (topic, assignment, partition): (&'a TopicName, &'a Assignment, &'a Partition),
        confirmed: &'a LedMoves,
        reconciled: &'a Reconciled,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let key = partition.key();
            if !partition.is_leader()
                || confirmed.get(&key) != Some(&partition.leader().1)
                || self.is_data_moving(partition)
            {
                return;
            }
            match self
                .advance_reassignment(assignment, partition, reconciled)
                .await
            {
                Ok(true) => {
                    tracing::info!(%topic, partition = %key.partition, replicas = ?assignment.replicas, "partition reassigned");
                }
                Ok(false) => {}
                Err(error) => {
                    tracing::info!(%topic, partition = %key.partition, %error, "the reassignment of a partition is not complete yet");
                }
            }
        })
    }

    /// Returns whether this is a state partition of queue groups whose data partition still moves.
    /// The state partition is much smaller and would finish first, but the data partition's leader
    /// needs the state until the data has moved.
    fn is_data_moving(&self, partition: &Partition) -> bool {
        let image = self.node.metadata.image();
        let data = state_data_key(partition.key()).and_then(|data| image.assignment(data));
        data.is_some_and(Assignment::is_moving)
    }

    /// Takes the next steps of a reassignment that are possible now. Returns whether the
    /// reassignment is finished.
    async fn advance_reassignment(
        &self,
        assignment: &Assignment,
        partition: &Partition,
        reconciled: &Reconciled,
    ) -> Result<bool, ReassignmentError> {
        let (_, epoch) = partition.leader();
        let target: BTreeSet<NodeId> = assignment.replicas.iter().copied().collect();
        let members = partition.members().borrow().clone();
        if members.voters != target || members.changing {
            let missing = target
                .iter()
                .filter(|node| !members.voters.contains(node) && !members.learners.contains(node));
            for node in missing {
                // With older metadata, the node may run a replica from before an earlier move. It
                // would acknowledge entries, and delete them when it learns of that move.
                if self.has_reconciled(*node, reconciled).await && partition.leader().1 == epoch {
                    partition.add_learner(*node, Self::TIMEOUT).await?;
                }
            }
            let ready = |node: &NodeId| self.may_vote(assignment, partition, *node);
            // A change to voters without a quorum could neither end nor be undone.
            let is_cut_off = self
                .node
                .node_addresses
                .lost_quorum(&assignment.replicas)
                .is_some();
            // Another node may have led while the learners were added.
            if is_cut_off || !target.iter().all(ready) || partition.leader().1 != epoch {
                return Ok(false);
            }
            let (stays, mut leaving) = (
                target.contains(&self.node.id),
                members.voters.difference(&target),
            );
            let checks = Checks {
                log: stays && target.len() == 1,
                // A leaving replica can have records that the others have only in the bucket.
                objects: self.is_tiered(partition)
                    && leaving.any(|it| self.node.node_addresses.is_reachable(*it)),
            };
            if !self.verifications.has_passed(partition, checks, &self.wake) {
                return Ok(false);
            }
            if !stays {
                self.transfer_before_removal(assignment, partition).await?;
                return Ok(false);
            }
            partition
                .change_voters(&assignment.replicas, Self::TIMEOUT)
                .await?;
        }
        for node in members.learners.difference(&target) {
            partition.remove_learner(*node, Self::TIMEOUT).await?;
        }
        let key = partition.key();
        // If learners were added in the meantime, this returns `None`, and the next pass removes
        // them.
        let stable_membership = partition.stable_membership(&target, Self::TIMEOUT).await?;
        let Some(StableMembership { leader, index }) = stable_membership else {
            return Ok(false);
        };
        let finish = FinishReassignment {
            topic_id: key.topic.as_bytes().to_vec().into(),
            partition: key.partition.get(),
            replicas: assignment.replicas.iter().map(|node| node.get()).collect(),
            leader: leader.node.get(),
            term: leader.term.get(),
            index: index.get(),
        };
        let controller = self.node.controller()?;
        controller
            .change(Change::FinishReassignment(finish))
            .await?;
        Ok(true)
    }

    /// Asks a node once in each pass, whose answers are in `known`.
    async fn has_reconciled(&self, node: NodeId, known: &Reconciled) -> bool {
        let mut known = known.lock().await;
        if let Some(answer) = known.get(&node) {
            return *answer;
        }
        let answer = self.node.has_reconciled(node).await;
        known.insert(node, answer);
        answer
    }

    /// Transfers leadership to a replica that stays, which then removes this one. If a leader
    /// removed itself, the group would have no leader until an election.
    async fn transfer_before_removal(
        &self,
        assignment: &Assignment,
        partition: &Partition,
    ) -> Result<(), ReassignmentError> {
        let members = partition.members().borrow().clone();
        let reachable = assignment
            .replicas
            .iter()
            .copied()
            .filter(|it| self.node.node_addresses.is_reachable(*it));
        let Some(next) = reachable.min_by_key(|it| !members.voters.contains(it)) else {
            return Ok(());
        };
        // This step is the last resort: two of four voters can be in one zone.
        if !members.voters.contains(&next) {
            let voters = [&assignment.replicas[..], &[self.node.id]].concat();
            partition.change_voters(&voters, Self::TIMEOUT).await?;
        }
        self.queues.drain(partition.key()).await;
        partition.transfer_leader(next, Self::TIMEOUT).await?;
        Ok(())
    }

    /// Returns whether a replica may become a voter. It must have nearly all entries of the leader,
    /// including the one with the last stable membership. A replica that returned without its files
    /// does not vote before it has that entry. If the replica were promoted earlier, an election
    /// could wait for a vote that the replica cannot cast.
    ///
    /// A learner also needs the entry that has added it, and thus all records from before the move.
    /// A few missing entries can be gigabytes.
    fn may_vote(&self, assignment: &Assignment, partition: &Partition, node: NodeId) -> bool {
        let needed = assignment
            .stable_membership
            .map(|stable_membership| stable_membership.index);
        let is_learner = partition.members().borrow().learners.contains(&node);
        let needed = needed.max(partition.membership_index().filter(|_| is_learner));
        let progress = partition.progress();
        let mut follower = progress.iter().filter(|follower| follower.node == node);
        node == self.node.id
            || follower.any(|follower| is_nearly_caught_up(follower) && follower.matched >= needed)
    }

    fn is_tiered(&self, partition: &Partition) -> bool {
        let image = self.node.metadata.image();
        let topic = image.topic_by_id(partition.key().topic);
        topic.is_some_and(|it| it.config.remote.is_tiered)
    }

    fn is_in_maintenance(&self, node: NodeId) -> bool {
        let image = self.node.metadata.image();
        image
            .nodes
            .get(&node)
            .is_some_and(|known| known.maintenance)
    }

    /// Transfers the partitions that this node leads to other replicas.
    async fn transfer_all_leaders(&self, reason: Unfit) {
        let (topics, mut transfers) = (self.node.table.snapshot(), Vec::new());
        let one_way = self.replicator.timing().one_way_peers();
        // Only they can vote for a successor, which does not reach this node.
        let are_majority = |partition: &Partition| {
            let voters = partition.members().borrow().voters.clone();
            2 * one_way.iter().filter(|it| voters.contains(*it)).count() > voters.len()
        };
        for entry in topics.values() {
            let must_move = |partition: &Partition| match reason {
                // The followers of a sleeping leader replace it when a request fails to wake it.
                // This node cannot store the vote for a successor, and so reports none.
                Unfit::DiskHangs => !partition.is_asleep() && partition.has_quorum(),
                // Its followers count this node as lost, and replace its sleeping leaders.
                Unfit::Unreachable => {
                    !partition.is_asleep() && partition.has_quorum() && are_majority(partition)
                }
                // The leadership of a state partition follows the leader of its data partition.
                _ => !entry.topic.is_state_topic() && partition.is_leader(),
            };
            for running in entry.running().filter(|it| must_move(&it.partition)) {
                transfers.push(self.transfer_away(&entry.topic.name, &running.partition, reason));
            }
        }
        let transfers = futures::stream::iter(transfers);
        transfers.buffer_unordered(Self::MAX_CHANGES).count().await;
    }

    fn transfer_away<'a>(
        &'a self,
        topic: &'a TopicName,
        partition: &'a Partition,
        reason: Unfit,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let members = partition.members().borrow().clone();
            let available = self
                .connected_nodes
                .borrow()
                .difference(&self.disk_full.borrow())
                .copied()
                .filter(|node| reason != Unfit::Maintenance || !self.is_in_maintenance(*node))
                .collect();
            for node in leader_candidates(&members, partition.progress(), &available) {
                if reason == Unfit::Maintenance {
                    self.queues.drain(partition.key()).await;
                }
                match partition.transfer_leader(node, Self::TIMEOUT).await {
                    Ok(()) => {
                        tracing::info!(%topic, partition = %partition.key().partition, %node, ?reason, "transferred leadership to another replica");
                        break;
                    }
                    Err(error) => {
                        tracing::info!(%topic, partition = %partition.key().partition, %node, ?reason, %error, "could not transfer leadership to another replica");
                    }
                }
            }
        })
    }

    /// Transfers partitions to their preferred leaders.
    async fn elect_preferred_leaders(&self, agenda: &Agenda) {
        let due = agenda.next_round(self.node.now());
        let deadline = Instant::now() + Self::IDLE_TRANSFER_TIME;
        let reconciled = Reconciled::default();
        for (entry, partition) in self.node.table.snapshot().replicas(due) {
            let (topic, key) = (&entry.topic, partition.key());
            let Some(assignment) = topic.assignments.get(key.partition.get() as usize) else {
                continue;
            };
            let Some(preferred) = assignment.replicas.first().copied() else {
                continue;
            };
            let here = preferred == self.node.id;
            if here || assignment.is_moving() || !partition.is_leader() || topic.is_hidden() {
                continue;
            }
            agenda.keep(key);
            let voter = partition.members().borrow().voters.contains(&preferred);
            let up = self.connected_nodes.borrow().contains(&preferred);
            let disk_full = self.disk_full.borrow().contains(&preferred);
            if voter
                && up
                && !disk_full
                && !self.replicator.is_flapping(preferred)
                && !self.is_in_maintenance(preferred)
                && self.may_vote(assignment, partition, preferred)
                // A node that still starts replicas has no coordinators, and accepts no login.
                && self.has_reconciled(preferred, &reconciled).await
                && (!partition.is_quiesced() || partition.wake_in_turn(deadline).await)
            {
                self.queues.drain(key).await;
                let result = partition.transfer_leader(preferred, Self::TIMEOUT).await;
                if let Err(error) = result {
                    tracing::info!(topic = %topic.name, partition = %key.partition, node = %preferred, %error, "could not transfer leadership to the preferred leader yet");
                }
            }
        }
    }
}

/// Returns the replicas that can take over the leadership: voters on one of `nodes` that are nearly
/// caught up, the most complete first.
fn leader_candidates(
    members: &Members,
    mut progress: Vec<FollowerProgress>,
    nodes: &HashSet<NodeId>,
) -> Vec<NodeId> {
    progress.retain(|follower| {
        is_nearly_caught_up(follower)
            && nodes.contains(&follower.node)
            && members.voters.contains(&follower.node)
    });
    progress.sort_by_key(|follower| std::cmp::Reverse(follower.matched));
    progress.iter().map(|follower| follower.node).collect()
}

#[cfg(test)]
mod tests {
    use quipu_model::RaftIndex;

    use super::*;

    fn nodes<T: FromIterator<NodeId>>(nodes: &[u64]) -> T {
        nodes.iter().copied().map(NodeId::new).collect()
    }

    #[test]
    fn most_caught_up_voter_with_disk_space_leads_next() {
        let members = Members {
            voters: nodes(&[1, 2, 3, 4, 5]),
            learners: nodes(&[6]),
            changing: false,
        };
        let follower = |(node, matched): (u64, u64)| FollowerProgress {
            node: NodeId::new(node),
            matched: Some(RaftIndex::new(matched)),
            last: Some(RaftIndex::new(9000)),
        };
        let progress = [(2, 8990), (3, 8999), (4, 9000), (5, 10), (6, 9000)];
        let progress: Vec<_> = progress.into_iter().map(follower).collect();
        // The disk of node 4 is full.
        let available = nodes(&[2, 3, 5, 6]);
        let next: Vec<NodeId> = nodes(&[3, 2]);
        assert_eq!(leader_candidates(&members, progress, &available), next);
    }
}
