//! Simulates a consumer group whose coordinator runs next to the replicas of a partition. The
//! members send heartbeats and share the partitions of a fictitious topic. Sometimes a member
//! pauses for a long time or crashes.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use quipu_broker::{
    Outcome,
    api::{
        CommittedOffset, CommittedPosition, Committer, ConsumerHeartbeat, GroupId,
        GroupRequestError, MemberId, StandaloneCoordinator,
    },
};
use quipu_model::{NodeId, Offset, PartitionKey, TimestampMs, TopicId};
use quipu_replication::Partition;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::{
    cluster::Cluster,
    invariants::progress::{self, GROUP_PROGRESS_TIMEOUT},
    mutants::Mutant,
    rng::Rng,
    trace::note,
};

const GROUP: &str = "workers";
/// The name and id of the topic whose partitions the members share.
const TOPIC: (&str, TopicId) = ("work", TopicId::from_bytes([9; 16]));
const PARTITIONS: usize = 5;
const MEMBERS: u64 = 4;
/// The time without heartbeats after which a member is removed from the group (Kafka's
/// `group.consumer.session.timeout.ms`). A member that does not release its partitions in this time
/// is removed as well.
pub(crate) const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
/// How long after its last successful heartbeat a member assumes that it still owns its partitions.
/// It is less than the session timeout, because a former leader can still respond until it learns
/// of its successor.
const OWNERSHIP_TIMEOUT: Duration = Duration::from_secs(43);
/// The timeout of a request to the coordinator.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the group coordinator next to a replica of its partition.
pub(crate) fn serve(
    cluster: &Cluster,
    node: NodeId,
    partition: &Partition,
) -> Option<Arc<StandaloneCoordinator>> {
    let clock = cluster.clock(node)?;
    let (name, id) = TOPIC;
    let topic = (name, id, PARTITIONS);
    let groups = StandaloneCoordinator::start(node, partition.clone(), clock, topic);
    Some(Arc::new(groups))
}

/// The running members of the group.
pub(crate) struct GroupMembers {
    cluster: Cluster,
    tasks: Vec<JoinHandle<()>>,
    state: Arc<State>,
}

/// The state that all members share.
#[derive(Debug, Default)]
struct State {
    stop: AtomicBool,
    /// Whether members no longer pause or crash.
    healthy: AtomicBool,
    /// The number of successful commits for each partition.
    commits: [AtomicU64; PARTITIONS],
}

impl GroupMembers {
    /// Starts the members.
    pub(crate) fn start(cluster: &Cluster, seed: u64) -> Self {
        let state = Arc::<State>::default();
        let tasks = (0..MEMBERS).map(|number| {
            let rng = Rng::stream(seed, 60_000 + number);
            let member = Member {
                cluster: cluster.clone(),
                state: Arc::clone(&state),
                rng,
                id: MemberId::generate(&format!("member-{number}")),
                epoch: 0,
                last_heartbeat: Instant::now(),
                owned: BTreeMap::new(),
                assigned: Vec::new(),
            };
            tokio::spawn(member.run())
        });
        Self {
            cluster: cluster.clone(),
            tasks: tasks.collect(),
            state,
        }
    }

    /// Stops injecting faults into members and checks that each partition makes progress within the
    /// time limit.
    pub(crate) async fn check_progress(&self) {
        self.state.healthy.store(true, Ordering::Relaxed);
        let counts = || {
            self.state
                .commits
                .each_ref()
                .map(|n| n.load(Ordering::Relaxed))
        };
        let before = counts();
        let behind = || {
            before
                .iter()
                .zip(counts())
                .any(|(before, now)| *before == now)
        };
        let deadline = Instant::now() + GROUP_PROGRESS_TIMEOUT;
        while behind() && Instant::now() < deadline {
            sleep(Duration::from_millis(50)).await;
        }
        let check = progress::check_group(!behind(), &format!("{before:?}, then {:?}", counts()));
        self.cluster.invariants.note(check);
    }

    /// Lets all members leave the group.
    pub(crate) async fn stop(self) {
        self.state.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            let left = timeout(GROUP_PROGRESS_TIMEOUT, task).await.is_ok();
            let check = progress::check_group(left, "a member cannot leave");
            self.cluster.invariants.note(check);
        }
    }
}

struct Member {
    cluster: Cluster,
    state: Arc<State>,
    rng: Rng,
    /// The member id. A member gets a new one after a crash.
    id: MemberId,
    /// The member epoch, or 0 before the member has joined.
    epoch: u64,
    /// The time at which the last successful heartbeat was sent.
    last_heartbeat: Instant,
    /// The partitions that the member processes, with the next offset of each.
    owned: BTreeMap<PartitionKey, Offset>,
    /// The partitions that the coordinator has assigned to the member.
    assigned: Vec<PartitionKey>,
}

impl Member {
    async fn run(mut self) {
        while !self.state.stop.load(Ordering::Relaxed) {
            sleep(self.rng.millis(50..1500)).await;
            if self.cluster.stays_idle(&mut self.rng) {
                continue;
            }
            if !self.state.healthy.load(Ordering::Relaxed) {
                self.inject_faults().await;
            }
            self.heartbeat().await;
            self.start_assigned().await;
            self.process();
            self.commit().await;
        }
        self.leave().await;
    }

    /// Sometimes pauses the member, possibly for longer than the session timeout, or crashes it.
    async fn inject_faults(&mut self) {
        if self.rng.per_mille(20) {
            let silent = self.rng.millis(1000..90_000);
            note!(
                self.cluster.trace,
                "{} sends nothing for {silent:?}",
                self.id
            );
            sleep(silent).await;
        }
        if self.rng.per_mille(10) {
            note!(self.cluster.trace, "{} crashes", self.id);
            self.reset_membership();
            self.id = MemberId::generate(GROUP);
            sleep(self.rng.millis(0..30_000)).await;
        }
    }

    async fn heartbeat(&mut self) {
        if self.last_heartbeat.elapsed() > OWNERSHIP_TIMEOUT {
            self.reset_membership();
        }
        let owned = self.owned.keys().copied();
        let heartbeat = ConsumerHeartbeat {
            member: self.id.clone(),
            epoch: self.epoch,
            instance: None,
            client: "".into(),
            subscriber: None,
            client_host: "".into(),
            rack: None,
            session_timeout: None,
            rebalance_timeout: Some(SESSION_TIMEOUT),
            topics: Some([TOPIC.0.into()].into()),
            pattern: None,
            assignor: None,
            owned: Some(owned.collect()),
        };
        let sent = Instant::now();
        let answer = self.call_coordinator(move |groups, group| {
            let heartbeat = heartbeat.clone();
            async move { groups.heartbeat(group, heartbeat).await }
        });
        match answer.await {
            Some(Ok(answer)) => {
                if answer.epoch != self.epoch {
                    let (from, to) = (self.epoch, answer.epoch);
                    let assigned = answer.assignment.iter().flatten();
                    let assigned: Vec<_> = assigned.map(|key| key.partition.get()).collect();
                    note!(
                        self.cluster.trace,
                        "{} goes from epoch {from} to {to}, {assigned:?}",
                        self.id
                    );
                }
                self.last_heartbeat = sent;
                self.epoch = answer.epoch;
                if let Some(assignment) = answer.assignment {
                    self.apply_assignment(assignment);
                }
            }
            Some(Err(GroupRequestError::Refused(error))) => {
                note!(
                    self.cluster.trace,
                    "{} lost its membership: {error}",
                    self.id
                );
                self.reset_membership();
            }
            Some(Err(GroupRequestError::Node(_))) | None => {}
        }
    }

    /// Releases the partitions that are no longer assigned to the member.
    fn apply_assignment(&mut self, assignment: Vec<PartitionKey>) {
        let id = self.id.clone();
        for partition in self
            .owned
            .keys()
            .filter(|owned| !assignment.contains(owned))
        {
            // The mutant continues to process the partition, so it is not reported as released.
            if self.cluster.mutant != Some(Mutant::KeepsRevokedPartitions) {
                self.cluster.invariants.released((&id, *partition));
            }
        }
        self.owned.retain(|owned, _| assignment.contains(owned));
        self.assigned = assignment;
    }

    /// Fetches the committed offsets of newly assigned partitions and starts to process them.
    async fn start_assigned(&mut self) {
        let new = |partition: &PartitionKey| !self.owned.contains_key(partition);
        let new: Vec<_> = self.assigned.iter().copied().filter(new).collect();
        if new.is_empty() {
            return;
        }
        let stored = new.iter().map(|key| self.cluster.invariants.stored(*key));
        let stored: Vec<_> = stored.collect();
        let asked = self.call_coordinator(|groups, group| async move { groups.fetch(group).await });
        let Some(Ok(offsets)) = asked.await else {
            return;
        };
        let id = self.id.clone();
        for (partition, stored) in new.into_iter().zip(stored) {
            let known = offsets.iter().find(|(key, _)| *key == partition);
            let at = match known.map(|(_, committed)| committed.position) {
                Some(CommittedPosition::At(offset)) => offset,
                _ => Offset::ZERO,
            };
            let invariants = &self.cluster.invariants;
            invariants.resumed((&id, partition), at, stored);
            note!(
                self.cluster.trace,
                "{id} takes over {} at {at}",
                partition.partition
            );
            self.owned.insert(partition, at);
        }
    }

    fn process(&mut self) {
        let until = self.last_heartbeat + OWNERSHIP_TIMEOUT;
        if Instant::now() >= until {
            return;
        }
        let id = self.id.clone();
        for (partition, next) in &mut self.owned {
            *next = next.plus(self.rng.within(0..20));
            let invariants = &self.cluster.invariants;
            invariants.processed((&id, *partition), *next, until);
        }
    }

    async fn commit(&mut self) {
        let processed: Vec<_> = self.owned.iter().map(|(key, next)| (*key, *next)).collect();
        if processed.is_empty() || !self.rng.per_mille(500) {
            return;
        }
        let committed = |offset| CommittedOffset {
            position: CommittedPosition::At(offset),
            leader_epoch: None,
            metadata: "".into(),
            committed_at: TimestampMs::NONE,
        };
        let offsets = processed.iter().map(|(key, next)| (*key, committed(*next)));
        let offsets: Vec<_> = offsets.collect();
        let (id, epoch) = (self.id.clone(), self.epoch);
        let answer = self.call_coordinator(move |groups, group| {
            let committer = Committer::Member {
                id: id.clone(),
                epoch,
            };
            let offsets = offsets.clone();
            async move { groups.commit(group, committer, offsets).await }
        });
        let refused = match answer.await {
            Some(Ok(refused)) => refused,
            // This mutant ignores errors.
            _ if self.cluster.mutant == Some(Mutant::IgnoresCommitErrors) => Vec::new(),
            _ => return,
        };
        for (partition, next) in processed {
            if !refused.iter().any(|(key, _)| *key == partition) {
                self.cluster.invariants.committed(partition, next);
                let number = partition.partition.get() as usize;
                self.state.commits[number].fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    async fn leave(&mut self) {
        // Release the partitions before they can be assigned to other members.
        self.release_all();
        while self.epoch > 0 {
            let id = self.id.clone();
            let left = self.call_coordinator(move |groups, group| {
                let id = id.clone();
                async move { groups.leave(group, id).await }
            });
            match left.await {
                Some(Ok(()) | Err(GroupRequestError::Refused(_))) => self.epoch = 0,
                Some(Err(GroupRequestError::Node(_))) | None => sleep(REQUEST_TIMEOUT / 50).await,
            }
        }
    }

    /// Sends a request to the group's coordinator. Returns `None` if there is no coordinator or the
    /// response is lost.
    async fn call_coordinator<T, F>(
        &mut self,
        request: impl Fn(Arc<StandaloneCoordinator>, GroupId) -> F,
    ) -> Option<Result<T, GroupRequestError>>
    where
        F: Future<Output = Result<T, GroupRequestError>>,
    {
        let group = GroupId::new(GROUP).ok()?;
        let first = self.rng.within(0..self.cluster.nodes.len() as u64) as usize;
        let nodes = self.cluster.nodes.clone();
        for node in nodes.iter().cycle().skip(first).take(nodes.len()) {
            let Some(groups) = self.cluster.groups(*node) else {
                continue;
            };
            match timeout(REQUEST_TIMEOUT, request(groups, group.clone())).await {
                Ok(Err(GroupRequestError::Node(error))) if error.outcome == Outcome::Definite => {}
                Ok(_) if self.rng.per_mille(20) => return None,
                Ok(answer) => return Some(answer),
                Err(_) => return None,
            }
        }
        None
    }

    /// Releases all partitions and resets the member epoch, so that the member joins again.
    fn reset_membership(&mut self) {
        self.release_all();
        self.epoch = 0;
    }

    fn release_all(&mut self) {
        for partition in self.owned.keys() {
            self.cluster.invariants.released((&self.id, *partition));
        }
        self.owned.clear();
        self.assigned.clear();
    }
}
