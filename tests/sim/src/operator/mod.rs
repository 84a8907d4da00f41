//! Simulates an operator that takes random steps, through the real startup, API and links.
//!
//! Most steps come at any moment. Before a step that destroys a disk, the operator waits until all
//! machines are ready. Only a disaster destroys disks without warning.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `kept` | No acknowledged record and no majority is lost, except with the disks of a disaster |
//! | `unique` | No offset is acknowledged for two records, whatever is lost in between |
//! | `survives` | All partitions and the metadata work after a failure that the status allows |
//! | `healthy` | Without faults, the cluster heals by itself or by the advice of its status |
//! | `leaders` | Each node of a healthy cluster knows all leaders |
//! | `shortened` | Each node shortens its metadata, and keeps the topics and the history |
//! | `resilient` | A healthy cluster comes to survive any node, and with three zones any zone |
//! | `unharmed` | A claim to the id of a running node does not drain or remove it |
//! | `owned` | A volume under another id is refused, with the id of its owner |
//! | `undivided` | Founders that have lost their disks form no second cluster |
//! | `owner` | A running cluster loses its bucket only by force, and gets it back |
//! | `progress` | Partitions and the metadata work while machines are slow, or one is cut off |
//! | `replaced` | The stalls of a leader do not delay its replacement when it hangs |
//! | `dismissed` | A node that is cut off in any direction, or whose disk hangs, keeps no client |

mod checks;
mod commands;
mod crowd;
mod disks;
mod fleet;
mod key_history;
mod key_port;
mod keys;
mod machine;
mod mistakes;
mod mutants;
mod plain;
mod records;
mod recovery;
mod remedies;
mod site;
mod slowness;
mod stalls;
mod steps;
mod take_over;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use quipu_broker::api::{NewTopic, Session};
use quipu_model::{NodeId, PartitionId};
use tokio::time::{Instant, sleep};

use self::{
    fleet::Fleet,
    machine::Volume,
    records::{BUSY, IDLE, Records, SINGLE},
    site::{Place, Site},
};
use crate::{
    clock::NodeClock,
    cluster::Cluster,
    invariants::{Check, Violation, violated},
    mutants::Mutant,
    rng::Rng,
    run::Plan,
    trace::note,
    workloads::{Kind, Workloads},
};

/// The time in which a working cluster must serve a request.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_WORKLOAD_PAUSE: Duration = Duration::from_secs(240);
const REPLICAS: usize = 3;

struct Operator {
    site: Arc<Site>,
    rng: Rng,
    steps: Vec<steps::Step>,
    fleet: Fleet,
    records: Arc<Records>,
    workloads: Workloads,
    /// The snapshots of the current volumes.
    copies: BTreeMap<Place, Volume>,
    /// The machine that runs without its volume.
    unmounted: Option<(Place, Volume)>,
    /// The machine that was started on a snapshot, and may be refused.
    restored: Option<Place>,
    /// The nodes for which the operator has requested a drain.
    drained: BTreeSet<NodeId>,
    maintained: BTreeSet<NodeId>,
    /// Whether the cluster has had all replicas since it last lost a machine. Readiness says
    /// nothing about a machine that no longer exists.
    is_whole: bool,
    /// Whether a majority can have been destroyed since the cluster was last healthy.
    may_recover: bool,
}

/// What happens to the machines.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scenario {
    RandomSteps,
    Crowd,
    Plain,
    Keys,
}

impl Scenario {
    /// Only the random steps have workloads, and last for the duration of the plan.
    pub(crate) async fn run(self, cluster: &Cluster, plan: &Plan) -> Check {
        let seed = plan.seed;
        match self {
            Self::RandomSteps => run(cluster, seed, plan.fault_duration, &plan.workloads).await,
            Self::Crowd => crowd::run(cluster, seed).await,
            Self::Plain => plain::run(cluster, seed).await,
            Self::Keys => keys::run(cluster, seed).await,
        }
    }
}

/// Takes steps for about `duration`, and then checks the cluster without faults.
async fn run(cluster: &Cluster, seed: u64, duration: Duration, kinds: &[Kind]) -> Check {
    let mut operator = Operator::with_workloads(cluster, seed, kinds);
    operator.install().await?;
    operator.workloads.start();
    let end = Instant::now() + duration;
    while Instant::now() < end {
        operator.step().await?;
    }
    note!(cluster.trace, "operator: no more steps");
    operator.make_whole().await?;
    if cluster.mutant.is_none() && seed % 4 == 2 {
        operator.take_over_by_mistake().await?;
    }
    operator.check_resilience().await?;
    operator.check_shortened().await?;
    operator.check_promise().await?;
    operator.make_whole().await
}

impl Operator {
    fn new(cluster: &Cluster, seed: u64) -> Self {
        Self::with_workloads(cluster, seed, &[])
    }

    fn with_workloads(cluster: &Cluster, seed: u64, kinds: &[Kind]) -> Self {
        let mut rng = Rng::stream(seed, 91_000);
        let site = Arc::new(Site {
            cluster: cluster.clone(),
            network: cluster.network.clone(),
            invariants: cluster.invariants.clone(),
            trace: cluster.trace.clone(),
            mutant: cluster.mutant,
            clock: Arc::new(NodeClock::new(Instant::now())),
            rng: Mutex::new(Rng::new(rng.next())),
            brokers: Mutex::default(),
            catch_up_rate: *rng.pick(&[8 << 10, 100 << 20]),
            // Without a checkpoint, a node applies no metadata after a crash until it has a leader.
            checkpoint_bytes: *rng.pick(&[64 << 10, 16 << 20]),
            is_crowded: Mutex::new(false),
        });
        let mut logs = vec![(BUSY, 0), (IDLE, 0), (IDLE, 1)];
        logs.extend(rng.per_mille(150).then_some((SINGLE, 0)));
        let logs = logs
            .into_iter()
            .map(|(topic, it)| (topic, PartitionId::new(it)));
        Self {
            steps: steps::mix(seed, cluster.mutant),
            fleet: Fleet::new(Arc::clone(&site), rng.per_mille(600)),
            records: Arc::new(Records::new(Arc::clone(&site), logs.collect())),
            workloads: Workloads::new(kinds, cluster, site.clone(), seed, MAX_WORKLOAD_PAUSE),
            site,
            rng,
            copies: BTreeMap::new(),
            unmounted: None,
            restored: None,
            drained: BTreeSet::new(),
            maintained: BTreeSet::new(),
            is_whole: false,
            may_recover: false,
        }
    }

    /// Starts the first machines, and creates and fills the topics.
    async fn install(&mut self) -> Check {
        let size = match self.site.mutant {
            // Two lost nodes can be drained only if three others remain.
            Some(Mutant::SkipsDrainingLostNodes) => 6,
            Some(Mutant::AdvisesErasure | Mutant::TrustsCopiedFiles | Mutant::TrustsStalls) => 3,
            _ => *self.rng.pick(&[1, 3, 3, 3, 4, 5, 6]),
        };
        self.fleet.found(size);
        until("healthy", async || {
            self.fleet.unready().pop().map_or(Ok(()), Err)
        })
        .await?;
        if self.rng.per_mille(500) {
            for name in ["quipu.healing.delay.ms", "quipu.balance.interval.ms"] {
                let delay = self.rng.within(3000..20_000);
                note!(self.site.trace, "operator: sets {name} to {delay}");
                until("healthy", async || self.configure(name, delay).await).await?;
            }
        }
        let logs = &self.records.logs;
        for topic in logs.chunk_by(|a, b| a.0 == b.0) {
            let name = topic[0].0;
            let new = || NewTopic {
                name: name.to_owned(),
                partitions: Some(topic.len() as u32),
                replication_factor: Some(if name == SINGLE {
                    1
                } else {
                    size.min(REPLICAS) as u32
                }),
                placement: Vec::new(),
                settings: [("segment.bytes".to_owned(), "16384".to_owned())].into(),
            };
            let create = async |it: Session| it.topics().create_topic(new()).await;
            until("healthy", async || self.site.on_any(create).await).await?;
        }
        for log in logs.repeat(6) {
            until("healthy", async || self.records.write(log, 7000).await).await?;
        }
        tokio::spawn(Arc::clone(&self.records).keep_busy(logs[0], Rng::new(self.rng.next())));
        Ok(())
    }

    /// Notes that a majority can be lost. The workloads rest until the cluster is whole.
    fn expect_losses(&mut self) {
        (self.may_recover, self.is_whole) = (true, false);
        self.workloads.give_up();
    }

    fn pick<T: Clone>(&mut self, of: impl IntoIterator<Item = T>) -> Option<T> {
        let all = Vec::from_iter(of);
        (!all.is_empty()).then(|| self.rng.pick(&all).clone())
    }
}

/// Repeats a request. Its last error violates the invariant.
async fn until<T>(
    invariant: &'static str,
    mut request: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, Violation> {
    let deadline = Instant::now() + PROGRESS_TIMEOUT;
    loop {
        match request().await {
            Ok(result) => return Ok(result),
            Err(error) if Instant::now() > deadline => return violated(invariant, error),
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
