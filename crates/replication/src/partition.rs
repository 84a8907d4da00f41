//! The handle through which the broker uses a partition.

mod confirmed_end;
mod expiry;
pub(crate) mod in_sync;
mod keys;
pub(crate) mod quorum;
mod read;
mod read_committed;
mod receive;
mod retention;
pub(crate) mod salvage;
mod times;
mod usage;
pub(crate) mod wasted_votes;

use std::{
    ops::RangeInclusive,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use openraft::{ServerState, async_runtime::watch::WatchReceiver as _, metrics::WaitError};
use quipu_model::{LeaderEpoch, NodeId, Offset, PartitionKey, Term, TopicConfig};
use quipu_runtime::{Job, TaskOwner};
use quipu_storage::{
    AppendError as LogError, PartitionDamage, PartitionLog, ReadError, ReserveError, Store,
    TermEnd, TimestampedOffset,
};
use tokio::sync::Notify;

use crate::{
    error::AppendError,
    idle::{node_replicas::NodeReplicas, quiescence::ReplicaHandle, wakes::Wakes},
    instance::{
        lifecycle::{Caller, Lifecycle, RunState},
        raft_handle::RaftHandle,
        raft_view::RaftView,
        rounds::{AppendLock, Rounds},
    },
    log::replica::{Replica, try_offset_after},
    metrics::Metrics,
    network::Network,
    opaque::Opaque,
    partition::in_sync::SyncSamples,
    producers::producer_locks::ProducerLocks,
    protocol::{pending_append::ProposalFailure, type_config::from_raft_id},
    remote_store::{RemoteStore, Uploads},
    repair::Repairer,
    runtime::watch,
};

/// The time for which a leader that shuts down waits for responses from the replicas that it wakes.
const SHUTDOWN_WAKE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time to wait until the newest record is committed.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A replica of a partition on this node, through which the broker reads and writes. Cheap to
/// clone.
///
/// The replica runs until [`Partition::shutdown`] is called, even if all handles are dropped.
#[derive(Clone, Debug)]
pub struct Partition {
    inner: Opaque<Inner>,
}

/// The components of a replica. Each of them owns its state, and none refers to this struct.
#[derive(Debug)]
pub(crate) struct Inner {
    pub(crate) replica: Arc<Replica>,
    pub(crate) network: Arc<Network>,
    pub(crate) metrics: Arc<Metrics>,
    /// Held from the check of a batch's sequence until the batch is proposed. Tasks receive the
    /// lock in the order in which they requested it, which determines the order of the batches.
    pub(crate) append_lock: AppendLock,
    /// The number of failed confirmations of the leadership. Shortened ones do not count.
    pub(crate) failed_confirmations: AtomicU64,
    /// See [`Partition::incarnation`].
    pub(crate) incarnation: u64,
    /// See [`Partition::count_served`].
    pub(crate) served_bytes: AtomicU64,
    /// The latest append time, or 0 unless [`Partition::keep_append_times_from`] was called.
    pub(crate) append_time: AtomicI64,
    /// The bytes of the current catch-up that have arrived.
    pub(crate) copied_bytes: AtomicU64,
    pub(crate) began_abstention: Notify,
    pub(crate) sync_samples: SyncSamples,
    pub(crate) wasted_votes: wasted_votes::WastedVotes,
    pub(crate) producer_locks: ProducerLocks,
    pub(crate) remote: Arc<RemoteStore>,
    /// Most partitions never use the bucket.
    pub(crate) uploads: OnceLock<Box<Uploads>>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) handle: Arc<ReplicaHandle>,
    pub(crate) repairer: Repairer,
    pub(crate) node_replicas: Arc<NodeReplicas>,
    pub(crate) wakes: Arc<Wakes>,
    pub(crate) rounds: Arc<Rounds<Partition>>,
}

impl Inner {
    pub(crate) fn uploads(&self) -> &Uploads {
        self.uploads.get_or_init(Box::default)
    }
}

impl Partition {
    pub(crate) fn new(inner: Opaque<Inner>) -> Self {
        Self { inner }
    }

    /// Returns the key of the partition.
    pub fn key(&self) -> PartitionKey {
        self.log().key()
    }

    /// Returns a number that tells this replica from earlier ones of its partition on this node.
    pub fn incarnation(&self) -> u64 {
        self.inner.incarnation
    }

    /// Returns the owner of this node's background tasks.
    pub fn tasks(&self) -> &TaskOwner {
        &self.inner.node_replicas.tasks
    }

    /// Starts a job whose alarm also rings when this replica is shut down.
    pub fn start_job(&self, name: &'static str, job: Box<dyn Job>) {
        let alarm = self.inner.node_replicas.jobs.start(self.tasks(), name, job);
        self.inner.lifecycle.ring_at_shutdown(alarm);
    }

    pub(crate) fn inner(&self) -> &Opaque<Inner> {
        &self.inner
    }

    pub(crate) fn log(&self) -> &Arc<PartitionLog> {
        &self.inner.replica.log
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.inner.replica.store
    }

    /// Returns the term in which this replica leads.
    pub(crate) fn leading(&self) -> Result<Term, AppendError> {
        self.term_of(&self.view()?)
    }

    fn term_of(&self, view: &RaftView) -> Result<Term, AppendError> {
        match view.leading() {
            Ok(_) if self.is_restoring() => Err(self.not_leader(None)),
            Ok(term) => Ok(term),
            Err(leader) => Err(self.not_leader(leader)),
        }
    }

    /// Returns the instance and the term in which this replica leads. Only a leader ends its sleep
    /// for this.
    pub(crate) async fn leading_instance(&self) -> Result<(RaftHandle, Term), AppendError> {
        if self.is_asleep() {
            self.leading().inspect_err(|_| self.request_election())?;
        }
        let raft_handle = self.instance().await?;
        let term = self.term_of(&raft_handle)?;
        Ok((raft_handle, term))
    }

    /// Returns the instance for work that began in `term`, and the term in which it continues. The
    /// replica does not fall asleep while the caller has the instance, so that term stays.
    pub(crate) async fn wake_in(&self, term: Term) -> Result<(RaftHandle, Term), AppendError> {
        let raft_handle = self.instance().await?;
        self.check_epoch(&raft_handle, term.leader_epoch())?;
        let term = raft_handle.leading().map_err(|it| self.not_leader(it))?;
        Ok((raft_handle, term))
    }

    /// Returns the state of Raft, also of a sleeping replica.
    pub(crate) fn view(&self) -> Result<RaftView, AppendError> {
        self.check_undamaged()?;
        let view = self.inner.lifecycle.run_state().view().cloned();
        view.ok_or_else(|| self.out_of_service_error())
    }

    /// Returns the instance of Raft for a request. A sleeping replica starts one, and a leader
    /// then holds its election first.
    pub(crate) async fn instance(&self) -> Result<RaftHandle, AppendError> {
        self.instance_for(Caller::Client).await
    }

    pub(crate) async fn instance_for(&self, caller: Caller) -> Result<RaftHandle, AppendError> {
        self.check_undamaged()?;
        let instance = self.inner.lifecycle.instance(caller).await;
        instance.ok_or_else(|| self.out_of_service_error())
    }

    fn check_undamaged(&self) -> Result<(), AppendError> {
        let damage = self.log().damage();
        damage.map_or(Ok(()), |it| Err(self.damage_error(it)))
    }

    fn out_of_service_error(&self) -> AppendError {
        match self.inner.lifecycle.is_shut_down() {
            true => self.shutdown_error(),
            false => self.not_leader(None),
        }
    }

    /// Returns the error for a damaged log. If there are other replicas, one of them will soon
    /// lead.
    pub(crate) fn damage_error(&self, damage: Arc<PartitionDamage>) -> AppendError {
        match self.is_sole_voter() {
            true => ReserveError::Damaged(damage).into(),
            false => self.not_leader(None),
        }
    }

    pub(crate) fn log_error(&self, error: LogError) -> AppendError {
        match error {
            LogError::Damaged(damage) => self.damage_error(damage),
            LogError::Failed(failure) => failure.into(),
            error @ LogError::Discontinuous { .. } => AppendError::Fatal(error.to_string()),
        }
    }

    pub(crate) fn not_leader(&self, leader: Option<NodeId>) -> AppendError {
        let key = self.key();
        match self.store().failure() {
            // A failed disk has ended the instance, and no other replica will lead.
            Some(failure) if self.is_sole_voter() => failure.into(),
            _ => AppendError::NotLeader { key, leader },
        }
    }

    fn shutdown_error(&self) -> AppendError {
        match self.store().failure() {
            Some(failure) => failure.into(),
            None => AppendError::ShuttingDown,
        }
    }

    pub(crate) fn proposal_error(&self, failure: ProposalFailure) -> AppendError {
        match failure {
            ProposalFailure::Refused { leader } => self.not_leader(leader),
            ProposalFailure::Superseded => AppendError::LeadershipLost { key: self.key() },
            ProposalFailure::Stopped => {
                match (self.store().failure(), &*self.inner.lifecycle.run_state()) {
                    (Some(failure), _) => failure.into(),
                    (None, RunState::Failed(reason)) => AppendError::Fatal(reason.clone()),
                    // The replica was shut down while the batch was in flight, because its node is
                    // stopping or the partition was moved. The other replicas continue.
                    (None, _) => AppendError::LeadershipLost { key: self.key() },
                }
            }
        }
    }

    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        f: impl FnOnce(&PartitionLog) -> Result<T, ReadError> + Send + 'static,
    ) -> Result<T, ReadError> {
        self.inner.replica.read_disk(f).await
    }

    /// Returns a receiver of the high watermark, the offset after the last committed record.
    pub fn high_watermark(&self) -> watch::Receiver<Offset> {
        self.inner.replica.watch_high_watermark()
    }

    /// Returns the log start offset, the first offset that the partition retains.
    pub fn start_offset(&self) -> Offset {
        self.log().log_start()
    }

    /// Returns the offset after the last record of this replica, whether it is committed or not.
    pub fn end_offset(&self) -> Offset {
        self.log().state().end_offset
    }

    /// Returns the term of this replica's last entry.
    pub fn last_term(&self) -> Term {
        self.log().state().last.map_or(Term::new(0), |it| it.term)
    }

    /// Returns the size of this replica's batches in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.log().state().size_bytes
    }

    /// Returns the first record with the greatest timestamp. Waits a few seconds for uncommitted
    /// records to be committed.
    ///
    /// # Errors
    /// Returns an error if the log cannot be read.
    pub fn offset_of_max_timestamp(
        &self,
    ) -> BoxFuture<'_, Result<Option<TimestampedOffset>, ReadError>> {
        Box::pin(async move {
            let end = self.log().state().end_offset;
            let mut committed = self.high_watermark();
            let waiting = committed.wait_for(|committed| *committed >= end);
            // After the timeout, only committed records are considered.
            let _ = tokio::time::timeout(COMMIT_TIMEOUT, waiting).await;
            let up_to = self.inner.replica.high_watermark();
            self.search_tiers(|tiers| async move {
                let local = self
                    .blocking(move |log| log.offset_of_max_timestamp(up_to))
                    .await?;
                Ok(self.newest_evicted(&tiers, local).await?.or(local))
            })
            .await
        })
    }

    /// Returns where a leader epoch ends in the log. If the log has no such epoch, returns the end
    /// of the one before it. Returns `None` if the epoch is newer than all epochs in the log.
    ///
    /// # Errors
    /// Returns an error if the log cannot be read.
    pub fn end_offset_for_epoch(
        &self,
        epoch: LeaderEpoch,
    ) -> BoxFuture<'_, Result<Option<TermEnd>, ReadError>> {
        Box::pin(async move {
            let up_to = self.inner.replica.high_watermark();
            let term = Term::new(u64::try_from(epoch.get()).unwrap_or(0));
            self.search_tiers(|tiers| async move {
                match tiers.remote.end_of_epoch(epoch) {
                    Some((epoch, end)) if end < tiers.local_start => {
                        let term = Term::new(u64::try_from(epoch.get()).unwrap_or(0));
                        Ok(Some(TermEnd { term, end }))
                    }
                    _ => {
                        // A restored log skips offsets with batches that are removed only later.
                        let found = self.blocking(move |log| log.end_of_term(term, up_to));
                        Ok(found.await?.map(|it| TermEnd {
                            end: it.end.max(tiers.local_start),
                            ..it
                        }))
                    }
                }
            })
            .await
        })
    }

    /// Returns the leader, if known, and its epoch, as far as this replica knows.
    pub fn leader(&self) -> (Option<NodeId>, LeaderEpoch) {
        let now = self.inner.lifecycle.current_leadership();
        (now.leader, now.epoch)
    }

    /// Returns the epochs through which this replica has led without a break. On another replica,
    /// the range holds only the newest known epoch.
    pub fn leader_epochs(&self) -> RangeInclusive<LeaderEpoch> {
        let now = self.inner.lifecycle.current_leadership();
        now.since..=now.epoch
    }

    /// Returns whether this replica is the leader, as far as it knows.
    pub fn is_leader(&self) -> bool {
        let run_state = self.inner.lifecycle.run_state();
        run_state.view().is_some_and(|it| it.leading().is_ok())
    }

    /// Returns whether this replica is the only voter, so that no other replica can take its place.
    /// Returns `false` if the voters are not known yet.
    pub fn is_sole_voter(&self) -> bool {
        let members = self.inner.lifecycle.members();
        members.voters.iter().eq([&self.inner.replica.node])
    }

    /// Makes this replica report each commit to its followers at once whenever it leads. See
    /// [`crate::Replicator::announce_commits`].
    pub fn announce_commits(&self) {
        let announces = &self.inner.network.announces_commits;
        announces.store(true, Ordering::Relaxed);
    }

    /// Returns whether this follower is in sync and has all records before `offset`.
    pub fn can_serve_as_follower(&self, offset: Offset) -> bool {
        let Ok(view) = self.view() else {
            return false;
        };
        let [applied, committed] = {
            let data = view.data.borrow_watched();
            [data.last_applied, data.cluster_committed].map(|id| id.map(|it| it.index))
        };
        let (replica, samples) = (&self.inner().replica, &self.inner().sync_samples);
        // The leader of a quiesced group is silent, so only its link shows that it would be heard.
        let timing = &self.inner.network.timing;
        let is_cut_off = |leader| timing.cannot_reach_back(leader);
        let is_idle = self.is_quiesced() && !self.leader().0.is_some_and(is_cut_off);
        !samples
            .sample(replica.node, applied, committed)
            .is_proven_high()
            && samples.hears_leader(is_idle)
            && (offset <= replica.high_watermark() || offset <= self.end_offset())
    }

    /// Returns whether this leader knows that a follower is in sync and has all records before
    /// `offset`. In a busy partition, the proof can take two calls within two seconds.
    pub fn can_refer_to(&self, follower: NodeId, offset: Offset) -> bool {
        let Ok(view) = self.view() else {
            return false;
        };
        let (matched, committed) = {
            let data = view.data.borrow_watched();
            let matched = data
                .replication
                .as_ref()
                .and_then(|it| *it.get(&follower.get())?);
            (matched, data.cluster_committed.map(|it| it.index))
        };
        matched.is_some_and(|matched| {
            let samples = &self.inner().sync_samples;
            samples
                .sample(follower, Some(matched.index), committed)
                .is_proven_low()
                && try_offset_after(self.log(), from_raft_id(&matched))
                    .is_some_and(|end| offset <= end)
        })
    }

    /// Returns whether the group is quiesced, as far as this replica knows.
    pub fn is_quiesced(&self) -> bool {
        self.inner.handle.is_quiesced()
    }

    /// Returns whether the replica has been idle for so long that it holds no instance of Raft.
    pub fn is_asleep(&self) -> bool {
        self.inner.lifecycle.is_asleep()
    }

    /// Returns a number that stays the same during one sleep, or `None` if the replica is awake.
    pub fn sleep_number(&self) -> Option<u64> {
        self.inner.lifecycle.sleep_number()
    }

    /// Puts the replica on every [`quipu_runtime::Agenda`], without waking it.
    pub fn stir(&self) {
        self.inner.lifecycle.stir();
    }

    /// Waits until this replica is the leader and has applied an entry of its own term. From then
    /// on, its high watermark covers every record that was ever acknowledged.
    pub fn wait_leader(&self, timeout: Duration) -> BoxFuture<'_, Result<(), AppendError>> {
        Box::pin(async move {
            if self.inner.lifecycle.current_leadership().ready {
                return Ok(());
            }
            let raft = self.instance().await?.raft;
            let wait = raft.wait(Some(timeout));
            let waiting = wait.metrics(
                |metrics| {
                    let term = metrics.last_applied.map(|id| id.leader_id.term);
                    metrics.state == ServerState::Leader && term == Some(metrics.current_term)
                },
                "leads and has applied an entry of its term",
            );
            match waiting.await {
                Ok(_) => Ok(()),
                Err(WaitError::Timeout(..)) => Err(self.not_leader(self.leader().0)),
                Err(WaitError::ShuttingDown) => Err(self.shutdown_error()),
            }
        })
    }

    /// Returns the damage that prevents the partition from being served, if any.
    pub fn damage(&self) -> Option<Arc<PartitionDamage>> {
        self.log().damage()
    }

    /// Returns the status of the repair in one line, or `None` if the partition is not damaged.
    pub fn repair_status(&self) -> Option<String> {
        let damage = self.damage()?;
        Some(match &*self.inner.lifecycle.run_state() {
            RunState::Damaged { error: Some(error) } => {
                format!("repairing, without success so far ({error}): {damage}")
            }
            RunState::ShutDown => damage.to_string(),
            _ => format!("repairing: {damage}"),
        })
    }

    /// Sets the nodes that are expected to have a replica. If a replica starts with a corrupt log,
    /// it may not have read the members of its group yet. It then also requests data from these
    /// nodes.
    pub fn set_replica_hints(&self, nodes: &[NodeId]) {
        self.inner.repairer.set_replica_hints(nodes);
    }

    /// Waits until the partition is no longer damaged, or the replica was shut down.
    pub async fn wait_repaired(&self) {
        const POLL_INTERVAL: Duration = Duration::from_millis(100);
        while self.damage().is_some() && !self.inner.lifecycle.is_shut_down() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Changes the topic's configuration. Settings for segments apply from the next segment on.
    pub fn set_config(&self, config: TopicConfig) {
        // A replica that has slept since its start has not reported this yet.
        let high_watermark = self.inner.replica.high_watermark();
        self.log().set_committed(high_watermark);
        self.log().set_config(config);
    }

    /// Returns why the compaction of this replica keeps failing, if it does.
    pub fn compaction_stall(&self) -> Option<String> {
        self.log().compaction_stall()
    }

    /// Quiesced followers would wait forever for a leader that stops.
    async fn wake_followers(&self) {
        let Inner {
            handle,
            node_replicas,
            ..
        } = &*self.inner;
        if self.is_asleep() {
            // If the whole node stops, they learn that from the links.
            if !node_replicas.status().is_draining() {
                handle.wake_voters();
            }
        } else if handle.wake()
            && let Ok(raft_handle) = self.instance_for(Caller::Replica).await
        {
            raft_handle.heartbeat_quorum(SHUTDOWN_WAKE_TIMEOUT).await;
        }
    }

    /// Stops the replica. Batches in flight receive an indefinite error, and later requests are
    /// rejected.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.inner.lifecycle.announce_shutdown();
            if self.leading().is_ok() {
                self.wake_followers().await;
            }
            // Wait for the appends that already hold or wait for the lock.
            let _append_guard = self.block_appends().await;
            let run_state = self.inner.lifecycle.shut_down();
            self.inner.lifecycle.notify_watchers();
            self.inner.repairer.stop().await;
            drop(self.inner.lifecycle.transition.lock().await);
            if let Some(raft_handle) = run_state.raft_handle() {
                raft_handle.shut_down().await;
            }
        })
    }
}
