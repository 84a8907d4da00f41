//! Injects random faults that are determined by the seed.

use std::{sync::atomic::Ordering, time::Duration};

use quipu_model::NodeId;
use quipu_storage::io::Disk as _;
use tokio::{task::JoinHandle, time::Instant};

use crate::{
    cluster::{Cluster, CrashKind},
    corruption,
    mutants::Mutant,
    rng::Rng,
    rollbacks,
    run::Plan,
    trace::note,
    wrong_clocks,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// One node loses power.
    PowerLoss,
    /// One node loses power between two of its writes.
    PowerLossWhileWriting,
    /// All nodes lose power.
    PowerCut,
    /// One process is killed.
    Kill,
    /// One node is shut down cleanly and restarted.
    Restart,
    /// One node is disconnected from all others in both directions.
    Isolated,
    /// The nodes are partitioned into two sets.
    Split,
    /// Messages from one node to another are lost. The opposite direction works.
    OneWay,
    /// All messages from and to a node are delayed until the fault ends.
    Stalled,
    MessageLoss,
    MessageDelays,
    SlowDisk,
    FullDisk,
    /// The disk of one node is full when its process is killed, and still full when it restarts.
    FullDiskRestart,
    FailingSync,
    FailingWrite,
    /// A byte on a node's disk changes.
    Corruption,
    /// The clock of a node is set wrong.
    ClockStep,
    /// All producers pause until the groups quiesce.
    NoTraffic,
}

const FAULTS: [(u64, Fault); 18] = [
    (4, Fault::PowerLoss),
    (5, Fault::PowerLossWhileWriting),
    (3, Fault::PowerCut),
    (3, Fault::Kill),
    (2, Fault::Restart),
    (4, Fault::Isolated),
    (3, Fault::Split),
    (3, Fault::OneWay),
    (3, Fault::Stalled),
    (2, Fault::MessageLoss),
    (2, Fault::MessageDelays),
    (3, Fault::SlowDisk),
    (2, Fault::FullDisk),
    (2, Fault::FullDiskRestart),
    (2, Fault::FailingSync),
    (1, Fault::FailingWrite),
    (1, Fault::ClockStep),
    (2, Fault::NoTraffic),
];

/// Injects faults until the task is aborted. `speedup` divides their intervals and durations.
pub(crate) async fn run(cluster: Cluster, mut rng: Rng, corruption: bool, speedup: u32) {
    let mut quiet_until = None;
    loop {
        tokio::time::sleep(rng.millis(200..6000) / speedup).await;
        // This loop resets `quiet` itself. A spawned task could outlive the faults and resume the
        // producers while `steady_state` needs them to be paused.
        if quiet_until.is_some_and(|until| until <= Instant::now()) {
            cluster.quiet.store(false, Ordering::Relaxed);
            quiet_until = None;
        }
        let fault = match corruption && rng.per_mille(100) {
            true => Fault::Corruption,
            false => random_fault(&mut rng),
        };
        let (node, other) = (
            random_node(&cluster, &mut rng),
            random_node(&cluster, &mut rng),
        );
        let duration = rng.millis(200..9000) * if rng.per_mille(80) { 6 } else { 1 } / speedup;
        let number = rng.next();
        note!(
            cluster.trace,
            "FAULT {fault:?} node {node} other {other} for {} ms",
            duration.as_millis()
        );
        if fault == Fault::NoTraffic {
            // Inject no other fault until the groups have quiesced. Then continue while the
            // producers are still paused.
            cluster.quiet.store(true, Ordering::Relaxed);
            tokio::time::sleep(rng.millis(10_000..60_000) / speedup.pow(3)).await;
            quiet_until = Some(Instant::now() + duration);
            continue;
        }
        let cluster = cluster.clone();
        tokio::spawn(async move {
            inject(&cluster, fault, (node, other), duration, number).await;
        });
    }
}

/// Starts the faults that only some runs have. They last until their tasks are aborted.
pub(crate) fn start_optional(cluster: &Cluster, plan: &Plan) -> Vec<JoinHandle<()>> {
    let rng = |purpose| Rng::stream(plan.seed, purpose);
    let mut tasks = Vec::new();
    if plan.clocks {
        tokio::spawn(wrong_clocks::compare_clocks(cluster.clone()));
        let setting = wrong_clocks::set_clocks(cluster.clone(), rng(60_000));
        tasks.push(tokio::spawn(setting));
    }
    if plan.rollbacks {
        tasks.push(tokio::spawn(rollbacks::run(cluster.clone(), rng(70_000))));
    }
    tasks
}

/// Returns a random node, in most cases one with a replica.
fn random_node(cluster: &Cluster, rng: &mut Rng) -> NodeId {
    if cluster.keys.is_empty() {
        return *rng.pick(&cluster.nodes);
    }
    let key = *rng.pick(&cluster.keys);
    let replicas = cluster.placement.replicas(key);
    if rng.per_mille(850) && !replicas.is_empty() {
        *rng.pick(&replicas)
    } else {
        *rng.pick(&cluster.nodes)
    }
}

fn random_fault(rng: &mut Rng) -> Fault {
    let sum = FAULTS.iter().map(|(weight, _)| weight).sum();
    let mut at = rng.within(0..sum);
    for (weight, fault) in FAULTS {
        if at < weight {
            return fault;
        }
        at -= weight;
    }
    Fault::Kill
}

async fn inject(
    cluster: &Cluster,
    fault: Fault,
    (node, other): (NodeId, NodeId),
    duration: Duration,
    number: u64,
) {
    match fault {
        Fault::PowerLoss => {
            cluster
                .crash_and_restart(node, CrashKind::PowerLoss, duration)
                .await
        }
        Fault::Kill => {
            cluster
                .crash_and_restart(node, CrashKind::Kill, duration)
                .await
        }
        Fault::PowerCut => power_cut(cluster, duration, number).await,
        Fault::Restart => {
            cluster.stop(node).await;
            tokio::time::sleep(duration / 4).await;
            cluster.start(node).await;
        }
        Fault::Isolated | Fault::Split | Fault::OneWay => {
            cut(cluster, fault, (node, other), duration, number).await;
        }
        Fault::Stalled => {
            cluster.network.stall(node);
            tokio::time::sleep(duration).await;
            cluster.network.resume(node);
        }
        Fault::MessageLoss => {
            cluster.network.lose(10 + number % 200);
            tokio::time::sleep(duration).await;
            cluster.network.lose(0);
        }
        Fault::MessageDelays => {
            cluster.network.delay(number % 400);
            tokio::time::sleep(duration).await;
            cluster.network.delay(0);
        }
        Fault::Corruption => corruption::inject_corruption(cluster, node, duration, number).await,
        Fault::ClockStep if !cluster.steps_clocks.load(Ordering::Relaxed) => {}
        Fault::ClockStep => {
            let hour = 60 * 60 * 1000;
            cluster.set_clock_skew(node, (number % (2 * hour)) as i64 - hour as i64);
        }
        // `run` handles this fault.
        Fault::NoTraffic => {}
        Fault::PowerLossWhileWriting
        | Fault::SlowDisk
        | Fault::FullDisk
        | Fault::FullDiskRestart
        | Fault::FailingSync
        | Fault::FailingWrite => disk(cluster, fault, node, duration, number).await,
    }
}

async fn power_cut(cluster: &Cluster, duration: Duration, number: u64) {
    // This mutant loses records only if the disks of all followers are behind that of the leader.
    if cluster.mutant == Some(Mutant::AnswersBeforeFlush) {
        let leader = cluster.keys.first().and_then(|key| cluster.leader(*key));
        let leader = leader.map(|(node, _)| node);
        let followers = cluster.nodes.iter().filter(|node| Some(**node) != leader);
        for up in followers.filter_map(|node| cluster.up(*node)) {
            up.disk_latency.slow_down(Duration::from_secs(1));
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    for node in &cluster.nodes {
        cluster.crash(*node, CrashKind::PowerLoss);
    }
    tokio::time::sleep(duration / 2).await;
    for (n, node) in cluster.nodes.iter().enumerate() {
        // The nodes restart at different times.
        let (cluster, node) = (cluster.clone(), *node);
        let after = Duration::from_millis(number.rotate_right(12 * n as u32) & 0x7ff);
        tokio::spawn(async move {
            tokio::time::sleep(after).await;
            cluster.start(node).await;
        });
    }
}

async fn cut(
    cluster: &Cluster,
    fault: Fault,
    (node, other): (NodeId, NodeId),
    duration: Duration,
    number: u64,
) {
    let mut ways = Vec::new();
    for from in &cluster.nodes {
        for to in &cluster.nodes {
            let cut = match fault {
                Fault::OneWay => *from == node && *to == other,
                Fault::Isolated => *from == node || *to == node,
                _ => (number >> from.get()) & 1 != (number >> to.get()) & 1,
            };
            if cut && from != to {
                ways.push((*from, *to));
            }
        }
    }
    for (from, to) in &ways {
        cluster.network.block(*from, *to);
    }
    tokio::time::sleep(duration).await;
    for (from, to) in &ways {
        cluster.network.unblock(*from, *to);
    }
}

async fn disk(cluster: &Cluster, fault: Fault, node: NodeId, duration: Duration, number: u64) {
    let Some(up) = cluster.up(node) else { return };
    let faulty_disk = up.disk.faulty_disk();
    match fault {
        Fault::PowerLossWhileWriting => up.disk.lose_power_in(1 + number % 60),
        Fault::FailingSync => faulty_disk.fail_sync_at(1 + number % 20),
        Fault::FailingWrite => faulty_disk.fail_write_at(1 + number % 40),
        Fault::FullDisk | Fault::FullDiskRestart => {
            let used = u64::MAX - faulty_disk.free_bytes().unwrap_or(u64::MAX);
            // `used` is meaningless if the disk already has a limit. A capacity below the used
            // space would take away the space that the node has reserved for its recovery.
            if used < u64::MAX / 2 {
                faulty_disk.set_capacity(used + number % (128 << 10));
            }
            tokio::time::sleep(duration / 2).await;
            if fault == Fault::FullDiskRestart {
                let kind = match number.is_multiple_of(3) {
                    true => CrashKind::PowerLoss,
                    false => CrashKind::Kill,
                };
                cluster.crash(node, kind);
                cluster.start(node).await;
            }
            tokio::time::sleep(duration / 2).await;
            cluster.free_disk_space(node);
        }
        _ => {
            up.disk_latency
                .slow_down(Duration::from_millis(number % 800));
            tokio::time::sleep(duration).await;
            up.disk_latency.slow_down(Duration::ZERO);
        }
    }
}
