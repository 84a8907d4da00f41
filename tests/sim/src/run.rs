//! Runs one seed: a cluster under load with faults, then without faults, and a final comparison of
//! all replicas.

use std::{
    collections::BTreeMap,
    sync::{
        atomic::Ordering,
        mpsc::{self, RecvTimeoutError},
    },
    time::Duration,
};

use anyhow::Context as _;
use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use quipu_model::{NodeId, PartitionKey};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use crate::{
    blocking,
    brokers::{self, fronts::Front},
    capture::{capture_logs, panicked},
    cluster::{Cluster, ClusterConfig},
    compaction, copies, corruption, entropy, erasure, faults,
    groups::GroupMembers,
    invariants::{
        Check, Violation,
        progress::{self, CONVERGENCE_TIMEOUT, PRODUCE_TIMEOUT},
        violated,
    },
    liveness,
    load::{Pace, RunningProducer},
    mutants::{self, Mutant},
    operator,
    queues::{self, QueueLoad},
    readers::Reader,
    reassignments, retention, returns,
    rng::Rng,
    sizes::Sizes,
    slowness, steady_state,
    trace::Trace,
    transactions, transfers, workloads, wrong_clocks,
};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) nodes: u64,
    pub(crate) partitions: u32,
    /// The number of replicas of each partition at the start and at the end.
    pub(crate) replicas: usize,
    /// The number of producers for each partition.
    pub(crate) producers: u32,
    /// The simulated time for which faults are injected.
    pub(crate) fault_duration: Duration,
    pub(crate) mutant: Option<Mutant>,
    /// Whether bytes on disks are corrupted.
    pub(crate) corrupts: bool,
    /// Whether records are deleted by age while clocks are wrong.
    pub(crate) clocks: bool,
    /// Whether older copies of data directories are started.
    pub(crate) rollbacks: bool,
    /// Whether partitions return to their nodes, instead of all other faults.
    pub(crate) returns: bool,
    /// Whether lasting slowness replaces all other faults.
    pub(crate) slow: bool,
    /// Whether long copies of segments replace all other faults.
    pub(crate) copies: bool,
    /// Whether partitions are compacted instead of deleting old records.
    pub(crate) compacts: bool,
    /// Whether there is an additional partition for a consumer group.
    pub(crate) groups: bool,
    /// Whether there are additional partitions for queues.
    pub(crate) queues: bool,
    /// Whether transactions run instead of all other clients.
    pub(crate) transactions: bool,
    pub(crate) brokers: bool,
    /// Whether the random operator runs instead of all other faults and clients.
    pub(crate) operator: bool,
    pub(crate) scenario: operator::Scenario,
    /// Whether the brokers have a bucket.
    pub(crate) bucket: bool,
    /// Whether crashes and restores inside large steps of the keyspace replace the random faults.
    pub(crate) large_steps: bool,
    /// The front whose clients run on the brokers instead of the others.
    pub(crate) front: Option<Front>,
    pub(crate) workloads: Vec<workloads::Kind>,
    /// Whether the trace is printed to standard error.
    pub(crate) print: bool,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub(crate) struct Outcome {
    pub(crate) simulated: Duration,
    pub(crate) events: u64,
    pub(crate) fingerprint: u64,
    pub(crate) acknowledged: u64,
    pub(crate) violation: Option<Violation>,
    pub(crate) tail: Vec<String>,
}

/// The maximum real time without progress of the simulated time.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// A run with less time for faults has no further disaster.
const MIN_TIME_FOR_DISASTER: Duration = Duration::from_secs(60);

/// Runs a seed on a new thread, whose randomness the seed determines.
pub(crate) fn run(plan: Plan) -> anyhow::Result<Outcome> {
    entropy::seed(plan.seed);
    let (trace_sender, trace_receiver) = mpsc::channel();
    let (outcome_sender, outcome_receiver) = mpsc::channel();
    let thread = std::thread::Builder::new().stack_size(8 << 20);
    thread.spawn(move || {
        let runtime = blocking::take_turns(&mut tokio::runtime::Builder::new_current_thread())
            .enable_time()
            .start_paused(true)
            .build();
        // If the receiver was dropped, the process is exiting.
        let _ = outcome_sender.send(runtime.map(|runtime| {
            let outcome = runtime.block_on(simulate(plan, &trace_sender));
            blocking::run_waiting();
            outcome
        }));
    })?;
    let trace: Trace = trace_receiver
        .recv()
        .context("the simulation did not start")?;
    loop {
        let before = trace.at();
        match outcome_receiver.recv_timeout(STALL_TIMEOUT) {
            Ok(outcome) => return Ok(outcome?),
            Err(RecvTimeoutError::Disconnected) => anyhow::bail!("the simulation itself panicked"),
            Err(RecvTimeoutError::Timeout) if trace.at() > before => {}
            Err(RecvTimeoutError::Timeout) => return Ok(stalled(&trace)),
        }
    }
}

/// Returns the result of a run that waits forever or that loops without advancing the simulated
/// time.
fn stalled(trace: &Trace) -> Outcome {
    let violation = Violation {
        invariant: "stalled",
        detail: format!(
            "the simulated time does not advance at {} ms",
            trace.at().as_millis()
        ),
    };
    Outcome {
        simulated: trace.at(),
        events: trace.events(),
        fingerprint: trace.fingerprint(),
        acknowledged: 0,
        violation: Some(violation),
        tail: trace.tail(),
    }
}

async fn simulate(plan: Plan, trace_sender: &mpsc::Sender<Trace>) -> Outcome {
    let trace = Trace::new(plan.print);
    // `run` waits for the trace.
    let _ = trace_sender.send(trace.clone());
    capture_logs(&trace);
    let start = Instant::now();
    let config = ClusterConfig {
        nodes: plan.nodes,
        partitions: plan.partitions,
        replicas: plan.replicas,
        sizes: match (plan.transactions, plan.copies) {
            (true, _) => Sizes::TINY,
            (_, true) => Sizes::LONG,
            _ if plan.large_steps => Sizes::WIDE,
            _ => Sizes::NORMAL,
        },
        compacts: plan.compacts,
        groups: plan.groups,
        queues: plan.queues,
        transactions: plan.transactions,
        clocks: plan.clocks,
        brokers: plan.brokers,
        bucket: plan.bucket,
    };
    let cluster = Cluster::new(plan.seed, config, trace.clone(), plan.mutant);
    let simulation = Simulation {
        cluster: cluster.clone(),
        plan,
    };
    tokio::select! {
        biased;
        () = cluster.invariants.wait_for_violation() => {}
        () = panicked(&cluster) => {}
        () = simulation.run() => {}
    }
    Outcome {
        simulated: start.elapsed(),
        events: trace.events(),
        fingerprint: trace.fingerprint(),
        acknowledged: cluster.invariants.acknowledged_records(),
        violation: cluster.invariants.violation(),
        tail: trace.tail(),
    }
}

struct Simulation {
    cluster: Cluster,
    plan: Plan,
}

impl Simulation {
    async fn run(&self) {
        let cluster = &self.cluster;
        if self.plan.operator {
            let running = self.plan.scenario.run(cluster, &self.plan);
            return cluster.invariants.note(running.await);
        }
        join_all(cluster.nodes.iter().map(|node| cluster.start(*node))).await;
        match self.plan.transactions {
            _ if self.plan.brokers => cluster.invariants.note(self.run_brokers().await),
            true => self.run_transactions().await,
            false => self.run_producers().await,
        }
        corruption::check_disks(cluster);
    }

    async fn run_brokers(&self) -> Check {
        let (cluster, seed) = (&self.cluster, self.plan.seed);
        if let Some(front) = self.plan.front {
            let faults = self.disturb_brokers(3, self.plan.fault_duration);
            return brokers::fronts::run(cluster, seed, front, faults).await;
        }
        let mut load = brokers::Load::new(cluster, seed, &self.plan.workloads);
        load.start().await?;
        if self.plan.large_steps {
            load.interrupt_large_steps().await?;
            return load.finish().await;
        }
        let restores = self
            .plan
            .mutant
            .map_or(!seed.is_multiple_of(3), Mutant::needs_restore);
        if cluster.uses_bucket && restores {
            let left = self.suffer_disasters(&mut load).await?;
            self.disturb_brokers(3, left).await;
            return load.finish().await;
        }
        self.disturb_brokers(3, self.plan.fault_duration).await;
        load.finish().await?;
        load.recover().await
    }

    /// Injects faults with at least one disaster among them. Returns the time that is left.
    async fn suffer_disasters(&self, load: &mut brokers::Load) -> Result<Duration, Violation> {
        let (mut rng, mut left) = (Rng::stream(self.plan.seed, 6), self.plan.fault_duration);
        loop {
            let duration = rng.millis(20_000..90_000).min(left * 2 / 3);
            self.inject_broker_faults(Rng::new(rng.next()), duration)
                .await;
            let needs_survivors = self.plan.mutant == Some(Mutant::TrustsSurvivors);
            if needs_survivors || self.plan.mutant.is_none() && rng.per_mille(200) {
                self.heal().await;
                load.lose_majority().await?;
            } else {
                load.lose_all().await?;
            }
            left -= duration;
            if left < MIN_TIME_FOR_DISASTER {
                return Ok(left);
            }
        }
    }

    async fn disturb_brokers(&self, purpose: u64, duration: Duration) {
        let rng = Rng::stream(self.plan.seed, purpose);
        self.inject_broker_faults(rng, duration).await;
        self.heal().await;
    }

    async fn inject_broker_faults(&self, rng: Rng, duration: Duration) {
        let faults = tokio::spawn(faults::run(self.cluster.clone(), rng, false, 1));
        sleep(duration).await;
        faults.abort();
    }

    async fn run_transactions(&self) {
        let (cluster, seed) = (&self.cluster, self.plan.seed);
        let producers = transactions::start(cluster, seed);
        let cleanup = self.for_each_key(20_000, clean_up);
        self.inject_faults(2).await;
        drop(producers);
        self.heal().await;
        cleanup.iter().for_each(JoinHandle::abort);
        corruption::wait_repaired(cluster).await;
        steady_state::finish_reassignments(cluster, self.plan.replicas).await;
        cluster
            .invariants
            .note(transactions::check_recovery(cluster, seed).await);
        self.wait_for_convergence().await;
        cluster
            .invariants
            .note(transactions::check_history(cluster).await);
    }

    async fn run_producers(&self) {
        let cluster = &self.cluster;
        for (n, (node, key)) in self.pairs().enumerate() {
            let reader = Reader {
                cluster: cluster.clone(),
                node,
                key,
                rng: Rng::stream(self.plan.seed, 10_000 + n as u64),
            };
            tokio::spawn(reader.run());
        }
        let producers = RunningProducer::start_all(cluster, &self.plan);
        let members = self.start_members();
        let queues = match self.plan.queues {
            true => Some(QueueLoad::start(cluster, self.plan.seed).await),
            false => None,
        };
        let cleanup = self.for_each_key(20_000, clean_up);
        match self.plan.slow || self.plan.copies {
            true => self.keep_slow(&producers).await,
            false => self.inject_faults(1).await,
        }
        self.heal().await;
        cleanup.iter().for_each(JoinHandle::abort);
        self.wait_for_producers(&producers).await;
        end_members(members).await;
        corruption::wait_repaired(cluster).await;
        steady_state::finish_reassignments(cluster, self.plan.replicas).await;
        if let Some(queues) = queues {
            cluster.invariants.note(queues.finish().await);
        }
        steady_state::transfer_leaders(cluster).await;
        let down = steady_state::quiesce_and_wake(cluster).await;
        self.wait_for_producers(&producers).await;
        if let Some(down) = down {
            cluster.start(down).await;
        }
        end_members(self.start_members()).await;
        self.stop_producers(producers).await;
        self.wait_for_convergence().await;
        self.compare().await;
        erasure::check(cluster).await;
    }

    /// Injects faults, moves and leadership transfers for the planned time.
    async fn inject_faults(&self, speedup: u32) {
        let cluster = &self.cluster;
        if self.plan.returns {
            self.for_each_key(50_000, reassignments::drive_reassignments);
            tokio::spawn(liveness::watch(cluster.clone()));
            let rng = Rng::stream(self.plan.seed, 80_000);
            return returns::run(cluster, rng, self.plan.fault_duration).await;
        }
        let mut fault_tasks = self.for_each_key(30_000, reassignments::request_reassignments);
        fault_tasks.extend(self.for_each_key(40_000, transfers::run));
        self.for_each_key(50_000, reassignments::drive_reassignments);
        tokio::spawn(liveness::watch(cluster.clone()));
        let faults = faults::run(
            cluster.clone(),
            Rng::stream(self.plan.seed, 3),
            self.plan.corrupts,
            speedup,
        );
        fault_tasks.push(tokio::spawn(faults));
        fault_tasks.extend(faults::start_optional(cluster, &self.plan));
        sleep(self.plan.fault_duration).await;
        fault_tasks.iter().for_each(JoinHandle::abort);
    }

    async fn keep_slow(&self, producers: &[RunningProducer]) {
        self.for_each_key(50_000, reassignments::drive_reassignments);
        tokio::spawn(liveness::watch(self.cluster.clone()));
        let (cluster, plan) = (&self.cluster, &self.plan);
        match plan.copies {
            true => cluster
                .invariants
                .note(copies::run(cluster, plan, producers).await),
            false => slowness::run(cluster, plan, producers).await,
        }
    }

    /// Spawns a task for every partition, each with its own random number generator.
    fn for_each_key<F>(
        &self,
        purpose: u64,
        run: impl Fn(Cluster, PartitionKey, Rng) -> F,
    ) -> Vec<JoinHandle<()>>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let keys = self.cluster.keys.iter().zip(purpose..);
        keys.map(|(key, purpose)| {
            let rng = Rng::stream(self.plan.seed, purpose);
            tokio::spawn(run(self.cluster.clone(), *key, rng))
        })
        .collect()
    }

    fn pairs(&self) -> impl Iterator<Item = (NodeId, PartitionKey)> {
        let nodes = self.cluster.nodes.iter();
        nodes.flat_map(|node| {
            self.cluster
                .producer_partitions()
                .map(move |key| (*node, key))
        })
    }

    fn start_members(&self) -> Option<GroupMembers> {
        let groups = self.plan.groups;
        groups.then(|| GroupMembers::start(&self.cluster, self.plan.seed))
    }

    /// Ends all faults and restarts all nodes that are down.
    async fn heal(&self) {
        let cluster = &self.cluster;
        note(cluster, "all faults have ended");
        cluster.quiet.store(false, Ordering::Relaxed);
        cluster
            .nodes
            .iter()
            .for_each(|node| cluster.free_disk_space(*node));
        for node in cluster.running() {
            if let Some(up) = cluster.up(node) {
                up.disk.cancel_power_loss();
                up.disk_latency.slow_down(Duration::ZERO);
            }
        }
        let whole = async {
            loop {
                if self.plan.mutant != Some(Mutant::StaysPartitioned) {
                    cluster.network.heal();
                }
                join_all(cluster.nodes.iter().map(|node| cluster.start(*node))).await;
                if cluster.all_up() {
                    return;
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        if timeout(PRODUCE_TIMEOUT, whole).await.is_err() {
            let missing = format!("only {:?} are running", cluster.running());
            cluster.invariants.note(violated("progress", missing));
        }
        // Faults that were injected before can still take effect in the first seconds.
        sleep(Duration::from_secs(10)).await;
        if self.plan.mutant == Some(Mutant::StaysPartitioned) {
            for node in &cluster.nodes[1..] {
                cluster.network.block(cluster.nodes[0], *node);
            }
        } else {
            cluster.network.heal();
        }
    }

    /// Waits until every producer has had another batch acknowledged.
    async fn wait_for_producers(&self, producers: &[RunningProducer]) {
        producers.iter().for_each(|it| it.set_pace(Pace::Full));
        let before: Vec<u64> = producers.iter().map(RunningProducer::batches).collect();
        let behind = || {
            let pairs = producers.iter().zip(&before);
            let mut behind = pairs.filter(|(producer, before)| producer.batches() == **before);
            behind.next().map(|(producer, _)| producer.key)
        };
        let deadline = Instant::now() + PRODUCE_TIMEOUT;
        while behind().is_some() && Instant::now() < deadline {
            sleep(Duration::from_millis(50)).await;
        }
        if let Some(key) = behind() {
            let state = self.cluster.describe(key);
            let check = progress::check_produce(key, false, &state);
            self.cluster.invariants.note(check);
        }
    }

    async fn stop_producers(&self, producers: Vec<RunningProducer>) {
        for producer in &producers {
            producer.progress.stop.store(true, Ordering::Relaxed);
        }
        for producer in producers {
            let succeeded = timeout(PRODUCE_TIMEOUT, producer.task).await.is_ok();
            let state = self.cluster.describe(producer.key);
            let check = progress::check_produce(producer.key, succeeded, &state);
            self.cluster.invariants.note(check);
        }
    }

    async fn wait_for_convergence(&self) {
        let cluster = &self.cluster;
        for key in &cluster.keys {
            let equal = || {
                let replicas = cluster.placement.replicas(*key);
                let mut ends = replicas.iter().map(|node| {
                    let partition = cluster.network.partition(*node, *key)?;
                    let high_watermark = *partition.high_watermark().borrow();
                    let state = cluster.up(*node)?.store.partition(*key)?.state();
                    Some((high_watermark, state.end_offset, state.start_offset))
                });
                let first = ends.next().flatten();
                first.is_some_and(|(high_watermark, end, _)| high_watermark == end)
                    && ends.all(|end| end == first)
            };
            let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
            while !equal() && Instant::now() < deadline {
                sleep(Duration::from_millis(50)).await;
            }
            let check = progress::check_convergence(*key, equal(), &cluster.describe(*key));
            cluster.invariants.note(check);
        }
    }

    async fn compare(&self) {
        for key in self.cluster.producer_partitions() {
            let mut logs = BTreeMap::new();
            for node in self.cluster.placement.replicas(key) {
                logs.insert(node, self.read_all(node, key).await);
            }
            self.cluster.invariants.ended(key, &logs);
        }
        for key in &self.cluster.keys {
            steady_state::check_assignment(&self.cluster, *key);
        }
    }

    async fn read_all(&self, node: NodeId, key: PartitionKey) -> Bytes {
        let mut all = BytesMut::new();
        let Some(partition) = self.cluster.network.partition(node, key) else {
            return all.freeze();
        };
        let mut next = partition.start_offset();
        let end = *partition.high_watermark().borrow();
        while next < end {
            match partition.read(next, 1 << 20).await {
                Ok(read) if !read.bytes.is_empty() => {
                    self.cluster
                        .invariants
                        .read(key, node, next, read.bytes.clone());
                    let bytes = match self.plan.mutant {
                        Some(Mutant::DropsKey) => mutants::drop_key(&read.bytes),
                        _ => read.bytes,
                    };
                    all.extend_from_slice(&bytes);
                    next = read.next_offset;
                }
                read => {
                    let detail = format!("node {node} cannot read {key} at {next}: {read:?}");
                    self.cluster.invariants.note(violated("equal", detail));
                    break;
                }
            }
        }
        all.freeze()
    }
}

/// Removes old records by compaction or retention.
async fn clean_up(cluster: Cluster, key: PartitionKey, rng: Rng) {
    match cluster.is_compacted(key) {
        _ if queues::PARTITIONS.contains(&key) => {}
        true => compaction::run(cluster, key, rng).await,
        false if cluster.deletes_by_age => wrong_clocks::enforce_retention(cluster, key, rng).await,
        false => retention::run(cluster, key, rng).await,
    }
}

/// Checks that the group makes progress, then lets its members leave.
async fn end_members(members: Option<GroupMembers>) {
    if let Some(members) = members {
        members.check_progress().await;
        members.stop().await;
    }
}

fn note(cluster: &Cluster, what: &str) {
    crate::trace::note!(cluster.trace, "{what}");
}
