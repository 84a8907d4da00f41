//! A machine: its settings, its disk, and a service manager that keeps its broker running.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, SocketAddr},
    num::NonZeroU64,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use prometheus_client::{encoding::text::encode, registry::Registry};
use quipu_broker::{
    BrokerConfig, ClusterClock, Membership, NodeFailure, StartError,
    assembly::{Environment, Parts},
    resolve_identity,
};
use quipu_model::NodeId;
use quipu_replication::Replicator;
use quipu_storage::{OpenError, StoreConfig, Stores, UnrecoveredStore, io::FaultyDisk};
use tokio::{task::AbortHandle, time::sleep};

use super::{
    mutants::{MutantHost, MutantTransport},
    site::{Place, Site},
};
use crate::{
    blocking::may_block,
    brokers::{
        bucket::Access,
        calls::SimDialer,
        node::{Broker, address_of},
        sockets,
    },
    cluster::{CrashKind, QUIESCE_AFTER, maybe_crowded, sleep_after},
    disk::NodeDisk,
    invariants::violated,
    mutants::Mutant,
    network::Link,
    rng::Rng,
    sizes::Sizes,
    trace::note,
    workers::{DiskLatency, NodeWorkers},
};

const RESTART_BACKOFF: Duration = Duration::from_secs(5);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug)]
pub(super) struct Volume {
    pub(super) disk: FaultyDisk,
    /// The node whose data it has. `None` until a rejoin has found an id.
    pub(super) node: Option<NodeId>,
    /// A copy of the files has another one, and a snapshot the same.
    pub(super) birthmark: u64,
}

impl Volume {
    pub(super) fn empty(site: &Site, node: Option<NodeId>) -> Self {
        Self {
            disk: FaultyDisk::new(site.random()),
            node,
            birthmark: 0,
        }
    }
}

#[derive(Debug)]
pub(super) struct Machine {
    pub(super) place: Place,
    pub(super) zone: &'static str,
    pub(super) configured: NodeId,
    site: Arc<Site>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    membership: Membership,
    further_seeds: Vec<String>,
    /// The id that the settings have by mistake.
    mistyped: Option<NodeId>,
    volume: Volume,
    service: Option<AbortHandle>,
    /// The disk as the current process sees it.
    mounted: Option<NodeDisk>,
    disk_latency: Option<Arc<DiskLatency>>,
    stores: Option<Stores>,
    registry: Registry,
    /// The reason for the last exit since the operator has started the service.
    exit: String,
}

impl Machine {
    pub(super) fn new(
        site: &Arc<Site>,
        place: Place,
        zone: &'static str,
        configured: NodeId,
        membership: Membership,
    ) -> Arc<Self> {
        let volume = Volume::empty(site, (place == configured).then_some(configured));
        let state = State {
            membership,
            further_seeds: Vec::new(),
            mistyped: None,
            volume,
            service: None,
            mounted: None,
            disk_latency: None,
            stores: None,
            registry: Registry::default(),
            exit: String::new(),
        };
        Arc::new(Self {
            place,
            zone,
            configured,
            site: Arc::clone(site),
            state: Mutex::new(state),
        })
    }

    pub(super) fn node(&self) -> Option<NodeId> {
        self.state.lock().volume.node
    }

    pub(super) fn membership(&self) -> Membership {
        self.state.lock().membership.clone()
    }

    pub(super) fn set_membership(&self, membership: Membership) {
        self.state.lock().membership = membership;
    }

    pub(super) fn set_further_seeds(&self, seeds: Vec<String>) {
        self.state.lock().further_seeds = seeds;
    }

    /// Stops the service, and gives it a wrong id or the right one.
    pub(super) fn mistype(&self, id: Option<NodeId>) {
        self.crash(CrashKind::Kill);
        self.state.lock().mistyped = id;
    }

    /// Returns the reason for the last exit since the operator has started the service.
    pub(super) fn exit(&self) -> Option<String> {
        Some(self.state.lock().exit.clone()).filter(|it| !it.is_empty())
    }

    /// Returns the reason with which `/readyz` fails.
    pub(super) fn not_ready_reason(&self) -> Option<String> {
        let Some(broker) = self.site.broker(self.place) else {
            return Some(format!("no process answers: {}", self.state.lock().exit));
        };
        let is_hasty = self.site.mutant == Some(Mutant::ReadyWhileEmpty)
            && broker.parts.api().is_ready()
            && self.node() != Some(self.configured);
        broker
            .parts
            .not_ready_reason()
            .filter(|it| !is_hasty || it.contains("removed"))
    }

    /// Returns the visits of periodic jobs in this process, and the writes and syncs of its disk.
    pub(super) fn work(&self) -> Option<[u64; 2]> {
        let (state, mut text) = (self.state.lock(), String::new());
        encode(&mut text, &state.registry).ok()?;
        let (_, rest) = text.split_once("replica_visits_total ")?;
        let disk = &state.volume.disk;
        Some([
            rest.lines().next()?.parse().ok()?,
            disk.writes() + disk.syncs(),
        ])
    }

    /// Returns the latency of the disk until the next start.
    pub(super) fn disk_latency(&self) -> Option<Arc<DiskLatency>> {
        self.state.lock().disk_latency.clone()
    }

    /// Returns a snapshot of the volume.
    pub(super) fn copy_volume(&self) -> Volume {
        let volume = &self.state.lock().volume;
        let disk = volume.disk.fork(self.site.random());
        disk.crash();
        Volume { disk, ..*volume }
    }

    /// Returns a new volume with copies of the files.
    pub(super) fn copy_files(&self) -> Volume {
        let mut copy = self.copy_volume();
        if self.site.mutant != Some(Mutant::TrustsCopiedFiles) {
            copy.birthmark += 1;
        }
        copy
    }

    /// Stops the service and exchanges the volume.
    pub(super) fn swap_volume(&self, volume: Volume) -> Volume {
        self.crash(CrashKind::Kill);
        std::mem::replace(&mut self.state.lock().volume, volume)
    }

    /// Starts the service unless it runs.
    pub(super) fn start(self: &Arc<Self>) {
        let mut state = self.state.lock();
        if state.service.is_none() {
            state.exit.clear();
            state.service = Some(tokio::spawn(Arc::clone(self).supervise()).abort_handle());
        }
    }

    /// Stops the service at once.
    pub(super) fn crash(&self, kind: CrashKind) {
        self.stop_service();
        self.end_process(kind);
    }

    /// Stops the service as a signal does.
    pub(super) async fn shut_down(&self) {
        self.stop_service();
        let stores = self.state.lock().stores.clone();
        if let Some((broker, stores)) = self.site.broker(self.place).zip(stores) {
            let left = broker.parts.leave(SHUTDOWN_TIMEOUT).await;
            broker.stop().await;
            let closed = left.and(may_block(|| stores.close()));
            self.site
                .invariants
                .note(closed.or_else(|it| violated("recovery", it.to_string())));
        }
        self.end_process(CrashKind::Kill);
    }

    fn stop_service(&self) {
        if let Some(service) = self.state.lock().service.take() {
            service.abort();
        }
    }

    fn end_process(&self, kind: CrashKind) {
        let (site, mut state) = (&self.site, self.state.lock());
        let Some(mounted) = state.mounted.take() else {
            return;
        };
        state.volume.disk = match kind {
            CrashKind::PowerLoss => mounted.lose_power(),
            CrashKind::Kill => mounted.kill(),
        };
        state.stores = None;
        site.network.leave(self.place);
        // The remaining tasks can neither write to the disk nor send messages.
        if let Some(broker) = site.brokers.lock().remove(&self.place) {
            tokio::spawn(async move { broker.stop().await });
        }
    }

    async fn supervise(self: Arc<Self>) {
        loop {
            let exit = match self.boot().await {
                Ok(broker) => broker.failed().await,
                Err(error) => NodeFailure::Start(error.to_string()),
            };
            let line = format!("machine {} exits: {exit}", self.place);
            note!(self.site.trace, "{line}");
            if !matches!(exit, NodeFailure::Start(_)) {
                self.site.invariants.note(violated("panic", line));
            }
            self.state.lock().exit = exit.to_string();
            self.end_process(CrashKind::Kill);
            sleep(RESTART_BACKOFF).await;
        }
    }

    /// Opens the data directory for a process, which lasts until the next crash.
    pub(super) fn open_stores(&self) -> Result<Stores, OpenError> {
        let (site, mut state) = (&self.site, self.state.lock());
        let disk = NodeDisk::new(state.volume.disk.clone(), site.random(), None);
        state.mounted = Some(disk.clone());
        let latency = Arc::new(DiskLatency::new(Rng::new(site.random())));
        state.disk_latency = Some(Arc::clone(&latency));
        let workers = Arc::new(NodeWorkers::new(latency, state.volume.disk.clone()));
        let config = StoreConfig {
            wal_file_bytes: 64 << 10,
            checkpoint_bytes: site.checkpoint_bytes,
            min_split_state_bytes: 0,
            min_summarized_bytes: 512,
            erase_within: Duration::from_secs(60),
            ..StoreConfig::default()
        };
        let (disk, clock) = (Arc::new(disk), Arc::clone(&site.clock));
        may_block(|| {
            let locked = UnrecoveredStore::open(disk, clock, config)?;
            let (store, _) = locked.with_workers(workers).recover()?;
            Stores::open((PathBuf::new(), store), Vec::new(), |_| Ok(Vec::new()))
        })
    }

    async fn boot(&self) -> Result<Arc<Broker>, StartError> {
        let (site, place) = (&self.site, self.place);
        let unused = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mistyped = self.state.lock().mistyped;
        let forgets_owner = site.mutant == Some(Mutant::ForgetsOwner);
        let checked = mistyped
            .filter(|_| !forgets_owner)
            .unwrap_or(self.configured);
        let further_seeds = self.state.lock().further_seeds.clone();
        let mut config = BrokerConfig {
            further_seeds,
            membership: self.membership(),
            rack: self.zone.to_owned(),
            rejoin: true,
            catch_up_rate: NonZeroU64::new(site.catch_up_rate).unwrap_or(NonZeroU64::MAX),
            ..BrokerConfig::new(checked, "simulated".into(), unused, unused)
        };
        // The log of the metadata is then shortened amid all steps.
        config.store.erase_within = Duration::from_secs(20);
        let stores = self.open_stores()?;
        let disk = self.state.lock().mounted.clone();
        let disk = Arc::new(disk.expect("the open store has mounted its disk"));
        let own = Link {
            network: site.network.clone(),
            from: place,
            boot: site.random(),
            to: place,
        };
        site.network.join(place, own.boot);
        let dialer = SimDialer {
            servers: Arc::clone(site) as _,
            mutant: None,
            own: own.clone(),
        };
        let birthmark = self.state.lock().volume.birthmark;
        let notes = resolve_identity(&mut config, &stores, birthmark, &dialer).await?;
        config.node_id = mistyped.filter(|_| forgets_owner).unwrap_or(config.node_id);
        let node = config.node_id;
        note!(site.trace, "machine {place} starts as node {node}");
        if node != self.configured {
            self.state.lock().volume.node = Some(node);
        }
        self.state.lock().stores = Some(stores.clone());
        let voters = match &config.membership {
            Membership::Voters(voters) => voters.iter().map(|it| it.id).collect(),
            _ => BTreeSet::new(),
        };
        let varied = own.boot % 4000 * 1777 + place.get() * 613;
        let bucket = Access::new(site.cluster.clone(), own.clone());
        let links = sockets::links(node, own, Arc::clone(site) as _);
        let transport = MutantTransport {
            site: Arc::clone(site),
            links: Arc::clone(&links),
        };
        let replicator = Replicator::new(node, stores.clone(), Arc::new(transport))
            .quiesce_after(QUIESCE_AFTER)
            .sleep_after(sleep_after(varied))
            .catch_up_threshold_bytes(Sizes::TINY.catch_up_threshold_bytes());
        let replicator = match *site.is_crowded.lock() {
            true => replicator.max_instances(0).max_concurrent_elections(2),
            false => maybe_crowded(replicator, varied >> 8),
        };
        let environment = Environment {
            advertised: address_of(place),
            replicator,
            stores,
            disk,
            notes,
            clock: Arc::new(ClusterClock::new(Arc::clone(&site.clock) as _)),
            links: Arc::clone(&links),
            dialer: Arc::new(dialer),
            buckets: Arc::new(bucket),
            security: None,
        };
        let mut registry = Registry::default();
        let (parts, startup) = Parts::new(&config, &environment, &mut registry)?;
        self.state.lock().registry = registry;
        site.network.serve_all(place, parts.host());
        let host = |configured| {
            Arc::new(MutantHost {
                site: Arc::clone(site),
                place,
                real: parts.host(),
                configured,
            })
        };
        links.start(host(Some(voters)));
        let inbound = host(None);
        let broker = Broker::run(parts, inbound, startup, site.trace.clone());
        site.brokers.lock().insert(place, Arc::clone(&broker));
        Ok(broker)
    }
}
