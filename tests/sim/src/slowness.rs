//! Keeps links, disks or processors slow for minutes, and checks progress while that lasts.
//!
//! Each spell has one cause and one load. Groups may fall asleep in it, and a node may be killed.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `progress` | Each partition acknowledges a batch within 30 s, and within 10 s after a spell |
//! | `leader-stays` | A slowness that all nodes share moves no leader |
//! | `confirmed` | Such a leader, awake or asleep, waits for its quorum and sends no client away |

use std::{sync::atomic::Ordering, time::Duration};

use quipu_model::{NodeId, PartitionKey};
use tokio::time::{Instant, advance, sleep};

use crate::{
    cluster::{Cluster, CrashKind},
    invariants::{progress::PRODUCE_TIMEOUT, violated},
    load::{Pace, RunningProducer},
    mutants::Mutant,
    rng::Rng,
    run::Plan,
    trace::note,
    workers::DiskLatency,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time in which a cluster must be as quick as a healthy one again.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which each node has measured a slowness that began suddenly.
const ADAPTATION_TIME: Duration = Duration::from_secs(20);
const TIME_SLICE: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
enum Cause {
    Links,
    Syncs,
    Disks,
    Processors,
    Throttled,
    HangingDisk,
    OneWay,
}

impl Cause {
    /// A mutant gets only the cause that it is about, so that nothing else detects it first.
    fn of(mutant: Mutant) -> Option<Self> {
        match mutant {
            Mutant::FixedTimes => Some(Self::Processors),
            Mutant::DropsLateHeartbeats => Some(Self::Links),
            Mutant::DropsLateVotes => Some(Self::Syncs),
            Mutant::BlocksRuntime | Mutant::KeepsHangingDisk => Some(Self::HangingDisk),
            _ => None,
        }
    }
}

/// Consecutive seeds begin with one after another, so that a few short runs have them all.
const CAUSES: [Cause; 7] = [
    Cause::Disks,
    Cause::Links,
    Cause::Syncs,
    Cause::Throttled,
    Cause::HangingDisk,
    Cause::OneWay,
    Cause::Processors,
];

#[derive(Clone, Copy, Debug)]
enum Slowness {
    /// Each message takes this time.
    Links(Duration),
    /// Each step of each disk takes this time.
    Syncs(Duration),
    /// Each step of each disk takes this time on average.
    Disks(Duration),
    /// Each message and each step of a disk waits for up to this time.
    Processors(Duration),
    /// All nodes run for [`TIME_SLICE`], and then stand still for this time, as under the limit of
    /// a container. Their timers fire late.
    Throttled(Duration),
    /// The disk of one node does nothing.
    HangingDisk(NodeId),
    /// The messages from the first node to the second are lost.
    OneWay(NodeId, NodeId),
    /// The messages from all other nodes to this one are lost.
    Deaf(NodeId),
    /// The messages from this node to all others are lost.
    Mute(NodeId),
}

impl Slowness {
    fn draw(cause: Cause, cluster: &Cluster, key: PartitionKey, rng: &mut Rng) -> Self {
        let mut replicas = cluster.placement.replicas(key);
        replicas.sort_by_cached_key(|_| rng.next());
        if let Some((leader, _)) = cluster.leader(key).filter(|_| rng.per_mille(600)) {
            replicas.sort_by_key(|it| *it != leader);
        }
        let (node, other) = (replicas[0], replicas[replicas.len() - 1]);
        match cause {
            Cause::Links => Self::Links(rng.millis(100..600)),
            Cause::Syncs => Self::Syncs(rng.millis(500..2001)),
            Cause::Disks => Self::Disks(rng.millis(200..1000)),
            Cause::Processors => Self::Processors(rng.millis(200..800)),
            Cause::Throttled => Self::Throttled(rng.millis(100..1000)),
            Cause::HangingDisk => Self::HangingDisk(node),
            Cause::OneWay => *rng.pick(&[
                Self::OneWay(node, other),
                Self::OneWay(other, node),
                Self::Deaf(node),
                Self::Mute(node),
            ]),
        }
    }

    /// Returns whether all nodes are equally slow. Otherwise, a majority needs all the others.
    fn is_uniform(self) -> bool {
        !matches!(
            self,
            Self::HangingDisk(_) | Self::OneWay(..) | Self::Deaf(_) | Self::Mute(_)
        )
    }

    /// Never returns.
    async fn last(self, cluster: &Cluster) {
        let others = |node: NodeId| cluster.nodes.iter().filter(move |it| **it != node);
        match self {
            Self::Throttled(pause) => loop {
                sleep(TIME_SLICE).await;
                advance(pause).await;
            },
            Self::Links(latency) => cluster.network.set_latency(latency),
            Self::Syncs(step) => for_each_disk(cluster, |it| it.throttle(step)),
            Self::Disks(step) => for_each_disk(cluster, |it| it.slow_down(step)),
            Self::Processors(wait) => {
                cluster.network.delay(wait.as_millis() as u64);
                for_each_disk(cluster, |it| it.slow_down(wait / 2));
            }
            Self::HangingDisk(node) => {
                if let Some(up) = cluster.up(node) {
                    up.disk_latency.hang();
                }
                if cluster.mutant != Some(Mutant::KeepsHangingDisk) {
                    leave_hanging_disk(cluster, node).await;
                }
            }
            Self::OneWay(from, to) => cluster.network.block(from, to),
            Self::Deaf(node) => others(node).for_each(|it| cluster.network.block(*it, node)),
            Self::Mute(node) => others(node).for_each(|it| cluster.network.block(node, *it)),
        }
        std::future::pending().await
    }
}

/// Transfers the leaderships of a node while its disk hangs, as a broker does.
async fn leave_hanging_disk(cluster: &Cluster, node: NodeId) {
    while let Some(up) = cluster.up(node) {
        sleep(Duration::from_secs(2)).await;
        for (id, leader) in cluster.keys.iter().filter_map(|it| cluster.leader(*it)) {
            if id == node && !leader.is_asleep() && up.replicator.timing().is_disk_hanging() {
                let result = leader.step_down(RECOVERY_TIMEOUT).await;
                note!(cluster.trace, "SLOW node {node} steps down: {result:?}");
            }
        }
    }
}

fn for_each_disk(cluster: &Cluster, change: impl Fn(&DiskLatency)) {
    for up in cluster.nodes.iter().filter_map(|it| cluster.up(*it)) {
        change(&up.disk_latency);
    }
}

/// Runs spells of slowness for at least the planned time.
pub(crate) async fn run(cluster: &Cluster, plan: &Plan, producers: &[RunningProducer]) {
    let end = Instant::now() + plan.fault_duration;
    let mut spells = Spells {
        cluster,
        producers,
        rng: Rng::stream(plan.seed, 90_000),
        pace: Pace::Light,
    };
    spells.check_progress(RECOVERY_TIMEOUT, "the start").await;
    let mut cause = CAUSES[(plan.seed % CAUSES.len() as u64) as usize];
    while Instant::now() < end {
        spells
            .run_one(plan.mutant.and_then(Cause::of).unwrap_or(cause))
            .await;
        cause = *spells.rng.pick(&CAUSES);
    }
}

struct Spells<'a> {
    cluster: &'a Cluster,
    producers: &'a [RunningProducer],
    rng: Rng,
    /// The load between the pauses.
    pace: Pace,
}

impl Spells<'_> {
    async fn run_one(&mut self, cause: Cause) {
        let cluster = self.cluster;
        // A full load renews each lease with its batches, which hides late heartbeats and wakes.
        self.pace = match self.rng.within(0..8) {
            // A leader needs its own disk only when its files are full.
            _ if matches!(
                cluster.mutant,
                Some(Mutant::BlocksRuntime | Mutant::KeepsHangingDisk)
            ) =>
            {
                Pace::Full
            }
            0 => Pace::Full,
            1..4 => Pace::Light,
            _ => Pace::Sparse,
        };
        match self.rng.per_mille(300) {
            true => self.pause().await,
            false => self.set_pace(self.pace),
        }
        let key = *self.rng.pick(&cluster.keys);
        let slowness = Slowness::draw(cause, cluster, key, &mut self.rng);
        note!(cluster.trace, "SLOW {slowness:?}, {:?}", self.pace);
        tokio::select! {
            biased;
            () = slowness.last(cluster) => {}
            () = self.check_during(slowness, key) => {}
        }
        note!(cluster.trace, "SLOW ends");
        cluster.network.heal();
        for_each_disk(cluster, |it| it.slow_down(Duration::ZERO));
        for node in &cluster.nodes {
            cluster.start(*node).await;
        }
        let after = format!("the end of {slowness:?}");
        self.check_progress(RECOVERY_TIMEOUT, &after).await;
        self.set_pace(Pace::Sparse);
        sleep(RECOVERY_TIMEOUT).await;
    }

    async fn check_during(&mut self, slowness: Slowness, key: PartitionKey) {
        let name = format!("{slowness:?}");
        sleep(ADAPTATION_TIME).await;
        self.check_progress(PRODUCE_TIMEOUT, &name).await;
        match slowness.is_uniform() {
            true => self.check_leader_stays(slowness, key).await,
            false => sleep(ADAPTATION_TIME).await,
        }
        self.check_progress(PRODUCE_TIMEOUT, &name).await;
        for _ in 0..self.rng.within(0..5) {
            self.pause().await;
            // Otherwise, a batch wakes the group.
            if slowness.is_uniform() && self.rng.per_mille(500) {
                self.check_confirmation(slowness, key).await;
            }
            self.check_progress(PRODUCE_TIMEOUT, &format!("a pause in {name}"))
                .await;
        }
        if slowness.is_uniform() {
            self.check_failover(slowness, key).await;
        }
    }

    fn set_pace(&self, pace: Pace) {
        self.cluster
            .quiet
            .store(pace == Pace::Paused, Ordering::Relaxed);
        self.producers.iter().for_each(|it| it.set_pace(pace));
    }

    /// Stops the clients until the next check of progress, and lets some time pass.
    async fn pause(&mut self) {
        self.set_pace(Pace::Paused);
        sleep(self.rng.millis(2000..60_000)).await;
    }

    /// Lets each producer send, and checks that each partition acknowledges a batch in time.
    async fn check_progress(&self, limit: Duration, after: &str) {
        self.set_pace(self.pace);
        let (cluster, began) = (self.cluster, Instant::now());
        let batches = |key: PartitionKey| -> u64 {
            let own = self.producers.iter().filter(|it| it.key == key);
            own.map(RunningProducer::batches).sum()
        };
        let before = Vec::from_iter(cluster.producer_partitions().map(|it| (it, batches(it))));
        while let Some(&(key, _)) = before.iter().find(|it| batches(it.0) == it.1) {
            if began.elapsed() >= limit {
                let state = cluster.describe(key);
                let detail =
                    format!("{key} acknowledged nothing for {limit:?} after {after}: {state}");
                return cluster.invariants.note(violated("progress", detail));
            }
            sleep(POLL_INTERVAL).await;
        }
        note!(
            cluster.trace,
            "SLOW progress {:?} after {after}",
            began.elapsed()
        );
    }

    /// Checks that a slowness that all nodes share and have measured moves no leader.
    async fn check_leader_stays(&mut self, slowness: Slowness, key: PartitionKey) {
        let cluster = self.cluster;
        let leader = || cluster.leader(key).map(|(node, _)| node);
        let (before, end) = (leader(), Instant::now() + ADAPTATION_TIME);
        while Instant::now() < end {
            sleep(self.rng.millis(0..8000)).await;
            self.check_confirmation(slowness, key).await;
        }
        if before.is_some() && leader() != before {
            let detail = format!("{key} has lost its leader {before:?} in {slowness:?}");
            cluster.invariants.note(violated("leader-stays", detail));
        }
    }

    /// Confirms the leadership, as a coordinator does before it answers.
    async fn check_confirmation(&self, slowness: Slowness, key: PartitionKey) {
        let Some((node, leader)) = self.cluster.leader(key) else {
            return;
        };
        let (epoch, began) = (leader.leader().1, Instant::now());
        if let Err(error) = leader.confirm_leadership(epoch, PRODUCE_TIMEOUT).await {
            let took = began.elapsed();
            let detail = format!("node {node} answers after {took:?} in {slowness:?}: {error}");
            self.cluster.invariants.note(violated("confirmed", detail));
        }
    }

    async fn check_failover(&mut self, slowness: Slowness, key: PartitionKey) {
        let cluster = self.cluster;
        if self.rng.per_mille(300) {
            self.pause().await;
        }
        let Some((leader, _)) = cluster.leader(key) else {
            return;
        };
        cluster.crash(leader, CrashKind::Kill);
        // A machine that still runs refuses connections, so the others know of the exit.
        if self.rng.per_mille(500) {
            note!(cluster.trace, "SLOW the exit of node {leader} is known");
            for up in cluster.nodes.iter().filter_map(|it| cluster.up(*it)) {
                up.replicator.node_exited(leader);
            }
        }
        // Acknowledgements that are on their way prove nothing.
        let in_transit = Duration::from_secs(1);
        sleep(in_transit).await;
        let after = format!("the kill of node {leader} in {slowness:?}");
        self.check_progress(PRODUCE_TIMEOUT - in_transit, &after)
            .await;
    }
}
