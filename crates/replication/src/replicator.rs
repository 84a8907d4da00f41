//! Starts the replicas of partitions on a node.

mod failover;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use prometheus_client::registry::Registry;
use quipu_model::{NodeId, PartitionKey, TopicConfig};
use quipu_runtime::{Agenda, TaskOwner};
use quipu_storage::{OpenError, PartitionLog, Store, Stores};
use tokio::sync::{Mutex, Notify, oneshot};

use crate::{
    blocking::blocking,
    error::AppendError,
    idle::{
        node_replicas::NodeReplicas, quiescence::ReplicaHandle, rest::Rest, returns::Return,
        wakes::Wakes,
    },
    instance::{
        factory::{ReplicaFactory, StartedRaft},
        lifecycle::{Lifecycle, RunState},
        raft_view::RaftView,
        rounds::Rounds,
    },
    log::replica::Replica,
    metrics::Metrics,
    network::{Network, first_election::FirstElection},
    node::{completions::Completions, leadership_changes::LeadershipChanges, timing::Timing},
    opaque::Opaque,
    partition::{Inner, Partition, in_sync::SyncSamples},
    producers::producer_locks::ProducerLocks,
    protocol::{members::StableMembership, phase::Phase, transport::Transport},
    remote_store::RemoteStore,
    repair::Repairer,
    replicator::failover::Failover,
    runtime::watch,
    supervisor::{ReplicaOptions, Supervisor},
};

/// The default of [`Replicator::quiesce_after`].
const DEFAULT_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum idle timeout. Timers do not support arbitrarily distant times.
const MAX_IDLE_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The default of [`Replicator::sleep_after`].
const DEFAULT_SLEEP_TIMEOUT: Duration = Duration::from_secs(50);

/// The default of [`Replicator::catch_up_threshold_bytes`].
const DEFAULT_CATCH_UP_THRESHOLD_BYTES: u64 = 64 << 20;

/// The default of [`Replicator::max_concurrent_elections`]. A node with fewer groups does not delay
/// any election.
const DEFAULT_MAX_CONCURRENT_ELECTIONS: usize = 64;

/// The default of [`Replicator::max_busy_groups`].
const DEFAULT_MAX_BUSY_GROUPS: usize = 64;

/// Starts the replicas of partitions on this node.
#[derive(Clone, Debug)]
pub struct Replicator {
    node: NodeId,
    stores: Stores,
    /// The number of logs with which the node has started.
    stored_replicas: usize,
    transport: Arc<dyn Transport>,
    metrics: Arc<Metrics>,
    node_replicas: Arc<NodeReplicas>,
    wakes: Arc<Wakes>,
    rounds: Arc<Rounds<Partition>>,
    completions: Arc<Completions>,
    options: ReplicaOptions,
    announces_commits: bool,
    awaits_restore: bool,
    may_start_asleep: bool,
    remote: Arc<RemoteStore>,
}

impl Replicator {
    /// Creates a replicator for the replicas of node `node`, whose logs are in `stores`.
    pub fn new(node: NodeId, stores: impl Into<Stores>, transport: Arc<dyn Transport>) -> Self {
        let node_replicas = Arc::<NodeReplicas>::default();
        let wakes = Wakes::new(Arc::clone(&node_replicas), DEFAULT_MAX_CONCURRENT_ELECTIONS);
        let stores: Stores = stores.into();
        Self {
            node,
            stored_replicas: stores.partitions().len(),
            stores,
            transport,
            metrics: Arc::default(),
            completions: Arc::new(Completions::new(node_replicas.tasks.clone())),
            node_replicas,
            wakes: Arc::new(wakes),
            rounds: Arc::new(Rounds::new(DEFAULT_MAX_BUSY_GROUPS)),
            options: ReplicaOptions {
                rest: Rest {
                    quiesce: DEFAULT_IDLE_TIMEOUT,
                    sleep: DEFAULT_SLEEP_TIMEOUT,
                },
                catch_up_threshold_bytes: DEFAULT_CATCH_UP_THRESHOLD_BYTES,
            },
            announces_commits: false,
            awaits_restore: false,
            may_start_asleep: false,
            remote: Arc::default(),
        }
    }

    /// Returns the owner of this node's background tasks.
    pub fn tasks(&self) -> &TaskOwner {
        &self.node_replicas.tasks
    }

    /// Runs each job of this node once more, so that it notices that the node stops.
    pub fn ring_all_jobs(&self) {
        self.node_replicas.jobs.ring_all();
    }

    /// Returns the agenda for a new periodic job.
    pub fn agenda(&self) -> Agenda {
        self.node_replicas.agenda()
    }

    /// Returns the measured delays of this node. The transport must record its pings there.
    pub fn timing(&self) -> &Arc<Timing> {
        &self.node_replicas.status().timing
    }

    /// Returns whether restarted replicas wait for their first comparison with their groups.
    pub fn is_comparing(&self) -> bool {
        self.wakes.is_comparing()
    }

    /// Returns what the copies to this node wait for most, unless none runs.
    pub fn copy_limit(&self) -> Option<crate::CopyLimit> {
        self.node_replicas.status().copies.limit()
    }

    /// Returns the changes of leadership of all replicas.
    pub fn leadership_changes(&self) -> &LeadershipChanges {
        &self.node_replicas.status().leaderships
    }

    /// Sets the time without traffic after which a group quiesces. The default is 10 s, the maximum
    /// is one year. If many replicas on the node are awake, groups quiesce sooner.
    ///
    /// A quiesced group sends no messages until something wakes it. The first append then waits for
    /// responses from a quorum.
    pub fn quiesce_after(mut self, idle_timeout: Duration) -> Self {
        self.options.rest.quiesce = idle_timeout.min(MAX_IDLE_TIMEOUT);
        self
    }

    /// Sets the time after which a quiesced replica, or an idle one without followers, ends its
    /// Raft instance. The default is 50 s, and it is at least two leases.
    pub fn sleep_after(mut self, idle_timeout: Duration) -> Self {
        self.options.rest.sleep = idle_timeout;
        self
    }

    /// Sets the number of Raft instances above which idle replicas fall asleep within seconds. The
    /// default is 512.
    pub fn max_instances(self, instances: usize) -> Self {
        let load = &self.node_replicas.status().load;
        load.instances.set_room(instances);
        self
    }

    /// Sets the number of groups in a turn. A node takes turns while more than half as many batches
    /// are in flight. The default is 64.
    pub fn max_busy_groups(mut self, groups: usize) -> Self {
        self.rounds = Arc::new(Rounds::new(groups));
        self
    }

    /// Sets the number of awake replicas above which groups quiesce sooner and send fewer
    /// heartbeats. The default is 200.
    pub fn many_awake_above(self, replicas: usize) -> Self {
        self.node_replicas.status().load.awake.set_room(replicas);
        self
    }

    /// Sets the number of bytes that a follower may lack and still receive entry by entry. A
    /// follower that is further behind copies segments instead. Raft's log always keeps at least
    /// the entries of the active segment and the one before it. The default is 64 MiB.
    pub fn catch_up_threshold_bytes(mut self, bytes: u64) -> Self {
        self.options.catch_up_threshold_bytes = bytes;
        self
    }

    /// Makes leaders report each commit to their followers at once, for a group whose followers act
    /// on its records. By default, a follower learns of the commit of a batch with a later append
    /// or heartbeat, within about half a second.
    pub fn announce_commits(mut self) -> Self {
        self.announces_commits = true;
        self
    }

    /// Makes new replicas serve nothing until [`Partition::restore`] has filled their partition.
    pub fn await_restore(mut self) -> Self {
        self.awaits_restore = true;
        self
    }

    /// Lets a replica that is the only member of its group start without an instance, once the node
    /// has [`Replicator::max_instances`] replicas. On a node with more logs than that, the first
    /// replicas of larger groups start without one too.
    pub fn start_asleep(mut self) -> Self {
        self.may_start_asleep = true;
        self
    }

    /// Returns the bucket and its cache, which all replicas of this node share.
    pub fn remote(&self) -> &Arc<RemoteStore> {
        &self.remote
    }

    /// Sets the number of groups that may elect a leader at the same time after a restart of this
    /// node, or wake for that after the loss of another. The others wait until it is their turn.
    /// The default is 64.
    pub fn max_concurrent_elections(mut self, elections: usize) -> Self {
        self.wakes = Arc::new(Wakes::new(Arc::clone(&self.node_replicas), elections));
        self
    }

    /// Reports that this node has lost contact with another node. The broker must call this for
    /// every lost node, because quiesced groups cannot detect the loss of their leader. The groups
    /// that the lost node led wake one after another and elect new leaders.
    ///
    /// Must be called within a Tokio runtime.
    pub fn node_lost(&self, node: NodeId) {
        self.node_replicas.status().record_lost_node(node);
        self.replace_idle_leaders(node);
    }

    /// Replaces the idle leaders on a node that is lost, or is one of [`Timing::mute_peers`].
    ///
    /// Must be called within a Tokio runtime.
    pub fn replace_idle_leaders(&self, node: NodeId) {
        let failover = self.failover(node);
        // The caller is a link, which must not search thousands of replicas.
        let replacing = async move { failover.after_silence() };
        self.tasks().spawn("failover", Box::pin(replacing));
    }

    fn failover(&self, node: NodeId) -> Failover {
        Failover {
            node,
            node_replicas: Arc::clone(&self.node_replicas),
            wakes: Arc::clone(&self.wakes),
        }
    }

    /// Reports that a lost node is connected again. The broker must call this, because groups may
    /// have quiesced while the node was lost, and must wake to send it the missing entries.
    ///
    /// Must be called within a Tokio runtime.
    pub fn node_found(&self, node: NodeId) {
        if let Some(at) = self.node_replicas.status().record_found_node(node) {
            let returned = Return {
                node,
                at,
                node_replicas: Arc::clone(&self.node_replicas),
                wakes: Arc::clone(&self.wakes),
            };
            self.tasks()
                .spawn("return of a node", Box::pin(returned.follow()));
        }
    }

    /// Returns whether a node has been lost repeatedly, and should not get its leaderships yet.
    pub fn is_flapping(&self, node: NodeId) -> bool {
        self.node_replicas.status().flapping.is_on_probation(node)
    }

    /// Reports that the process of a node has exited. The groups that it led do not wait for an
    /// election timeout, whether they are quiesced or not. They elect new leaders at once if a
    /// majority of their voters received the same report.
    ///
    /// Must be called within a Tokio runtime.
    pub fn node_exited(&self, node: NodeId) {
        self.node_replicas.status().record_lost_node(node);
        let replacing = self.failover(node).after_exit();
        self.tasks().spawn("failover", Box::pin(replacing));
    }

    /// Reports that this node has started on a copy of its files. Until a leader has compared
    /// their logs, its replicas support no candidate that can be behind a connected voter.
    pub fn started_on_copy(&self) {
        let status = self.node_replicas.status();
        status.is_copy.store(true, Ordering::Relaxed);
    }

    /// Prepares the shutdown of this node. Its replicas continue to vote and to store entries, but
    /// do not become leaders. Current leaders continue until [`Partition::step_down`] is called.
    pub fn drain(&self) {
        self.node_replicas.drain();
    }

    /// Returns the error of the last batch that was rejected because the disk was full. The batch
    /// may be from a client or from the leader of a replica on this node. Returns `None` if there
    /// was no such error within the last minute and the disk has free space again.
    pub fn disk_full_error(&self) -> Option<String> {
        self.metrics.disk_full_error()
    }

    /// Returns the number of repaired replicas.
    #[cfg(test)]
    pub(crate) fn repairs(&self) -> u64 {
        self.metrics.repairs.get()
    }

    /// Registers the metrics of all replicas on this node.
    pub fn register_metrics(&self, registry: &mut Registry) {
        self.metrics.register(registry);
        registry.register(
            "replica_visits",
            "Visits of periodic jobs, such as retention, to the replicas on this node. Sleeping replicas add almost nothing",
            self.node_replicas.status().agendas.visits.clone(),
        );
    }

    /// Starts the replica of a partition, and creates its log if there is none. If the partition is
    /// damaged, it is repaired first and not served in the meantime.
    ///
    /// # Errors
    /// Returns an error if the log cannot be created or read.
    pub fn start<'a>(
        &'a self,
        key: PartitionKey,
        start_mode: StartMode<'a>,
        config: TopicConfig,
    ) -> BoxFuture<'a, Result<Partition, AppendError>> {
        // Without the box, each calling crate would compile its own copy of the Raft core.
        Box::pin(self.start_replica(key, start_mode, config))
    }

    async fn start_replica(
        &self,
        key: PartitionKey,
        start_mode: StartMode<'_>,
        config: TopicConfig,
    ) -> Result<Partition, AppendError> {
        self.node_replicas.start_measuring();
        let stores = self.stores.clone();
        let opening = blocking(self.stores.first(), move || {
            stores.create_partition(key, config)
        });
        let (store, log) = opening
            .await
            .map_err(|error| AppendError::Fatal(error.to_string()))?
            .map_err(|error: OpenError| self.open_error(&error))?;
        let initial_voters = match start_mode {
            StartMode::Bootstrap(initial_voters) => initial_voters,
            StartMode::Join(stable_membership) => {
                if let Some(stable_membership) = stable_membership {
                    reset_with_vote(&log, stable_membership).await?;
                }
                &[]
            }
        };
        if initial_voters.len() > 1 && log.state().last.is_none() {
            // New groups elect leaders at once. Thousands of them would disturb each other.
            self.node_replicas.status().load.awake.wait_for_room().await;
        }
        let preferred = initial_voters.iter().take_while(|v| **v != self.node);
        let preferred: Box<[_]> = preferred.copied().collect();
        let rank = u32::try_from(preferred.len()).unwrap_or_default();
        let node_status = Arc::clone(self.node_replicas.status());
        let first_election = FirstElection::new(log.state().last.is_some(), node_status);
        let factory = ReplicaFactory {
            network: Arc::new(Network {
                transferred_term: watch::Sender::default(),
                phase: watch::Sender::new(Phase::Starting),
                awaited: Arc::default(),
                first_election,
                initial_voters: initial_voters.into(),
                timing: Arc::clone(self.timing()),
                announces_commits: self.announces_commits.into(),
                log: Arc::clone(&log),
                transport: Arc::clone(&self.transport),
            }),
            completions: Arc::clone(&self.completions),
            metrics: Arc::clone(&self.metrics),
            preferred,
            node_status: Arc::clone(self.node_replicas.status()),
        };
        let (replica, run_state, must_campaign) =
            match self.start_unless_damaged(&factory, &store, &log).await? {
                Some(started) => started,
                None => {
                    let replica = Replica::load_damaged(self.node, store, log);
                    (replica, RunState::Damaged { error: None }, false)
                }
            };
        replica
            .awaits_restore
            .store(self.awaits_restore, Ordering::Relaxed);
        let is_damaged = run_state.view().is_none();
        let node_status = Arc::clone(self.node_replicas.status());
        let phase = factory.network.phase.clone();
        let lifecycle = Arc::new(Lifecycle::new(replica, node_status, run_state, phase));
        if is_damaged {
            lifecycle.set_initial_voters(initial_voters);
        }
        let inner = self.assemble(lifecycle, factory.network.clone(), initial_voters);
        self.node_replicas.add(&inner.handle);
        if must_campaign {
            self.wakes.schedule(&inner.handle, rank);
        }
        let supervisor = Supervisor::new(inner.clone(), factory, self.options);
        let jobs = &self.node_replicas.jobs;
        jobs.start(self.tasks(), "replica", Box::new(supervisor));
        Ok(Partition::new(inner))
    }

    /// Creates the other components of a replica.
    fn assemble(
        &self,
        lifecycle: Arc<Lifecycle>,
        network: Arc<Network>,
        initial_voters: &[NodeId],
    ) -> Opaque<Inner> {
        let node_status = Arc::clone(self.node_replicas.status());
        let handle = Arc::new(ReplicaHandle::new(
            Arc::clone(&lifecycle),
            node_status,
            network.clone(),
        ));
        let repairer = Repairer::new(
            Arc::clone(&lifecycle),
            network.clone(),
            self.metrics.clone(),
            initial_voters,
        );
        Opaque::new(Inner {
            replica: Arc::clone(lifecycle.replica()),
            network,
            metrics: self.metrics.clone(),
            append_lock: Mutex::default(),
            failed_confirmations: AtomicU64::new(0),
            incarnation: rand::random(),
            served_bytes: AtomicU64::new(0),
            append_time: 0.into(),
            copied_bytes: AtomicU64::new(0),
            began_abstention: Notify::new(),
            sync_samples: SyncSamples::default(),
            wasted_votes: Default::default(),
            producer_locks: ProducerLocks::default(),
            remote: Arc::clone(&self.remote),
            uploads: OnceLock::new(),
            lifecycle,
            handle,
            repairer,
            node_replicas: Arc::clone(&self.node_replicas),
            wakes: Arc::clone(&self.wakes),
            rounds: Arc::clone(&self.rounds),
        })
    }

    /// Starts a replica from its log. Returns `None` if the log is damaged, which may be detected
    /// only while the replica starts. The last field says whether the replica must campaign.
    async fn start_unless_damaged(
        &self,
        factory: &ReplicaFactory,
        store: &Arc<Store>,
        log: &Arc<PartitionLog>,
    ) -> Result<Option<(Arc<Replica>, RunState, bool)>, AppendError> {
        if log.damage().is_some() {
            return Ok(None);
        }
        let starting = async {
            let (node, own_store, own_log) = (self.node, Arc::clone(store), Arc::clone(log));
            let loading = blocking(store, move || Replica::load(node, own_store, own_log));
            let replica = loading.await.map_err(|error| error.to_string())?;
            let replica = replica.map_err(|error| error.to_string())?;
            let is_crowded = self.node_replicas.exceed_memory();
            if self.may_start_asleep
                && is_crowded
                && let Some(view) = RaftView::of_sole_member(&replica)
            {
                factory.network.first_election.end();
                return Ok((replica, RunState::Asleep(view), false));
            }
            // Such a replica waits for its turn in any case, and needs no instance until then.
            let becomes_crowded =
                self.may_start_asleep && self.node_replicas.lack_room_for(self.stored_replicas);
            if (is_crowded || becomes_crowded)
                && let Some(view) = RaftView::of_restarted_voter(&replica)
            {
                return Ok((replica, RunState::Asleep(view), true));
            }
            let StartedRaft {
                raft_handle,
                must_campaign,
            } = factory.start(&replica).await?;
            Ok((replica, RunState::Running(raft_handle), must_campaign))
        };
        match starting.await {
            Ok(started) => Ok(Some(started)),
            Err(_) if log.damage().is_some() => Ok(None),
            Err(error) => Err(AppendError::Fatal(error)),
        }
    }

    fn open_error(&self, error: &OpenError) -> AppendError {
        match self.stores.failure() {
            Some(failure) => failure.into(),
            None => AppendError::Fatal(error.to_string()),
        }
    }
}

/// How a replica without a log joins its group.
#[derive(Clone, Copy, Debug)]
pub enum StartMode<'a> {
    /// The replica forms the group with these initial voters, unless it was formed before.
    Bootstrap(&'a [NodeId]),
    /// The replica waits until a leader adds it to the group. It may be a former member that has
    /// lost its votes and entries. The field is the last stable membership that excluded this
    /// replica. The replica follows no leader from before that membership, and cannot vote until
    /// its log reaches the membership entry.
    Join(Option<StableMembership>),
}

/// Initializes an empty log with the group's last stable membership. Does nothing if the log is not
/// empty.
async fn reset_with_vote(
    log: &Arc<PartitionLog>,
    stable_membership: StableMembership,
) -> Result<(), AppendError> {
    if log.vote().is_some() || log.state().last.is_some() || log.damage().is_some() {
        return Ok(());
    }
    let (tx, rx) = oneshot::channel();
    let done = Box::new(move |result| drop(tx.send(result)));
    log.reset_with_vote(stable_membership.leader, stable_membership.index, done)
        .map_err(|error| AppendError::Fatal(error.to_string()))?;
    match rx.await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(failure)) => Err(failure.into()),
        Err(_) => Err(AppendError::Fatal("the store was closed".to_owned())),
    }
}
