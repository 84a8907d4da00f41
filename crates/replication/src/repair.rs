//! Repair of a replica whose log is damaged.
//!
//! The replica stops its Raft instance, restores the log with data from other replicas, and only
//! then starts Raft again. Until then, it does not serve clients, vote, or accept entries.
//!
//! If no other replica has the original data, because retention deleted it or compaction rewrote
//! it, the complete log of another replica replaces this one, as in a catch-up. Entries may have
//! been committed because this replica acknowledged them. Two rules protect these entries:
//!
//! - The other log must be committed up to an entry that is not older than the last entry of this
//!   log. Then it contains every entry of this log that is or will be committed.
//! - This replica adopts the vote of the other one, unless it has already voted for a later
//!   candidate. So it never votes for a candidate from before that entry.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::RwLock;
use quipu_model::{Backoff, NodeId, Offset, Vote};
use quipu_storage::{DamagedLog, Manifest, RepairError, SegmentRepair};
use tokio::sync::Mutex;

use crate::{
    blocking::blocking,
    instance::lifecycle::Lifecycle,
    log::state_machine::encode_stored_membership,
    metrics::Metrics,
    network::Network,
    protocol::{
        messages::{CopyRequest, CopyResponse, Request, SnapshotRequest},
        type_config::{StoredMembership, from_raft_vote},
    },
    runtime::watch,
};

/// The delay before a failed repair is retried. It doubles after each failure, up to the maximum.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// The maximum number of bytes per request.
const FETCH_BYTES: u32 = 1 << 20;
/// The timeout of a request. The other node may serve other replicas first.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a repair failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairFailure {
    #[error(transparent)]
    Storage(#[from] RepairError),
    #[error(
        "no other replica sent intact records from offset {from} on ({}); if none has them, restore the file from a backup, or give up the damaged batches with `quipu topic salvage`", tried.join("; ")
    )]
    NotFound { from: Offset, tried: Vec<String> },
    #[error("{failure}; no other replica's log could replace this one ({})", tried.join("; "))]
    NotReplaced {
        failure: Box<RepairFailure>,
        tried: Vec<String>,
    },
    #[error("the damaged data was readable, and then damaged again: check the disk")]
    DamagedAgain,
    #[error("{0}")]
    Broken(String),
    #[error("the replica was shut down")]
    ShutDown,
}

impl RepairFailure {
    /// Returns whether the batches of other replicas cannot complete this log.
    fn needs_full_copy(&self) -> bool {
        matches!(
            self,
            Self::NotFound { .. }
                | Self::DamagedAgain
                | Self::Storage(
                    RepairError::DataMismatch { .. } | RepairError::NotRepairable { .. }
                )
        )
    }
}

/// The committed part of another replica's log.
struct OfferedLog {
    node: NodeId,
    leader: Vote,
    members: StoredMembership,
    manifest: Manifest,
}

/// Repairs the log of a replica whenever it is damaged.
#[derive(Debug)]
pub(crate) struct Repairer {
    lifecycle: Arc<Lifecycle>,
    network: Arc<Network>,
    metrics: Arc<Metrics>,
    initial_voters: Vec<NodeId>,
    /// Notified when the log is found to be damaged. Also wakes a waiting repair when the replica
    /// hints change or the replica is shut down.
    damage_notify: watch::Sender<()>,
    /// Held while a repair changes files.
    repair_lock: Mutex<()>,
    /// The nodes that are expected to have a replica. See [`crate::Partition::set_replica_hints`].
    replica_hints: RwLock<Vec<NodeId>>,
}

impl Repairer {
    pub(crate) fn new(
        lifecycle: Arc<Lifecycle>,
        network: Arc<Network>,
        metrics: Arc<Metrics>,
        initial_voters: &[NodeId],
    ) -> Self {
        let damage_notify = watch::Sender::default();
        let notify = damage_notify.clone();
        let log = &lifecycle.replica().log;
        log.on_damage(Box::new(move || notify.notify()));
        Self {
            lifecycle,
            network,
            metrics,
            initial_voters: initial_voters.to_vec(),
            damage_notify,
            repair_lock: Mutex::new(()),
            replica_hints: RwLock::default(),
        }
    }

    /// Returns a receiver that changes when the log may be damaged. The caller must check that.
    pub(crate) fn watch_damage(&self) -> watch::Receiver<()> {
        self.damage_notify.subscribe()
    }

    pub(crate) fn set_replica_hints(&self, nodes: &[NodeId]) {
        let mut replica_hints = self.replica_hints.write();
        if *replica_hints != nodes {
            nodes.clone_into(&mut replica_hints);
            self.damage_notify.notify();
        }
    }

    /// Runs `f`, which changes files, unless the replica was shut down. After a shutdown, the
    /// directory may already belong to a new replica.
    pub(crate) async fn run_unless_shut_down<T: Send + 'static>(
        &self,
        f: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RepairFailure> {
        let _repair_guard = self.repair_lock.lock().await;
        if self.lifecycle.is_shut_down() {
            return Err(RepairFailure::ShutDown);
        }
        let done = blocking(&self.lifecycle.replica().store, f).await;
        done.map_err(|error| RepairFailure::Broken(error.to_string()))
    }

    /// Ends the wait for the next attempt.
    pub(crate) fn retry_now(&self) {
        self.damage_notify.notify();
    }

    /// Ends the repair of a replica that was shut down. Waits for its current step on files.
    pub(crate) async fn stop(&self) {
        self.damage_notify.notify();
        drop(self.repair_lock.lock().await);
    }

    /// Retries the repair until it succeeds. Returns `false` if the replica was shut down.
    pub(crate) async fn repair(&self) -> bool {
        let log = &self.lifecycle.replica().log;
        let key = log.key();
        let (mut failures, mut notified) = (0, self.watch_damage());
        while let Some(damaged) = log.damaged() {
            let (path, position) = (damaged.damage().path.clone(), damaged.damage().position);
            let path = path.display();
            tracing::warn!(topic_id = %key.topic, partition = %key.partition, %path, position, "repairing a damaged partition from other replicas");
            let repair = Repair {
                repairer: self,
                fetched: 0,
            };
            let failure = match repair.run(damaged).await {
                Ok(fetched) => {
                    self.metrics.repairs.inc();
                    tracing::warn!(topic_id = %key.topic, partition = %key.partition, %path, position, fetched_bytes = fetched, "the partition is repaired");
                    return true;
                }
                Err(RepairFailure::ShutDown) => return false,
                Err(failure) => failure.to_string(),
            };
            failures += 1;
            let backoff = BACKOFF.after(failures);
            tracing::warn!(topic_id = %key.topic, partition = %key.partition, %path, position, error = failure, "the partition is not repaired yet: retrying in {backoff:?}");
            if !self.lifecycle.record_damage(Some(failure)) {
                return false;
            }
            tokio::select! {
                () = tokio::time::sleep(backoff) => {}
                _ = notified.changed() => {}
            }
        }
        true
    }
}

/// One attempt to repair the log.
struct Repair<'a> {
    repairer: &'a Repairer,
    fetched: u64,
}

impl Repair<'_> {
    /// Runs the attempt. Returns the number of bytes that were fetched.
    async fn run(mut self, damaged: DamagedLog) -> Result<u64, RepairFailure> {
        match self.repair_segments(damaged).await {
            Err(failure) if failure.needs_full_copy() => self.replace(failure).await?,
            repaired => repaired?,
        }
        let replica = Arc::clone(self.repairer.lifecycle.replica());
        let reloaded = self
            .repairer
            .run_unless_shut_down(move || replica.reload())
            .await?;
        reloaded.map_err(|error| RepairFailure::Broken(error.to_string()))?;
        Ok(self.fetched)
    }

    async fn repair_segments(&mut self, mut damaged: DamagedLog) -> Result<(), RepairFailure> {
        loop {
            let (examined, found) = self
                .repairer
                .run_unless_shut_down(move || {
                    let found = damaged.examine();
                    (damaged, found)
                })
                .await?;
            let found = found?;
            let nothing = found.is_empty();
            for segment_repair in found {
                self.repair_segment(segment_repair).await?;
            }
            let position = (examined.damage().path.clone(), examined.damage().position);
            match self
                .repairer
                .run_unless_shut_down(move || examined.reopen())
                .await??
            {
                None => return Ok(()),
                Some(still) => {
                    let again = (still.damage().path.clone(), still.damage().position);
                    if nothing && again == position {
                        return Err(RepairFailure::DamagedAgain);
                    }
                    damaged = still;
                }
            }
        }
    }

    /// Replaces the log by that of the first replica whose log is recent enough.
    async fn replace(&mut self, failure: RepairFailure) -> Result<(), RepairFailure> {
        let others = self.others();
        if others.is_empty() {
            return Err(failure);
        }
        let mut tried = Vec::new();
        for node in others {
            let taken = match self.request_log(node).await {
                Ok(offered) => self.copy_log(offered).await,
                Err(error) => Err(RepairFailure::Broken(error)),
            };
            match taken {
                Ok(()) => return Ok(()),
                Err(RepairFailure::ShutDown) => return Err(RepairFailure::ShutDown),
                Err(error) => tried.push(format!("node {node}: {error}")),
            }
        }
        let failure = Box::new(failure);
        Err(RepairFailure::NotReplaced { failure, tried })
    }

    async fn request_log(&self, node: NodeId) -> Result<OfferedLog, String> {
        let network = &self.repairer.network;
        let response = network.call(node, Request::FetchSnapshot, FETCH_TIMEOUT);
        let snapshot: SnapshotRequest = response.await.map_err(|error| error.reason)?;
        let (leader, snapshot) = snapshot.into_raft().map_err(|error| error.to_string())?;
        Ok(OfferedLog {
            node,
            leader: from_raft_vote(&leader),
            members: snapshot.meta.last_membership,
            manifest: snapshot.snapshot.log.ok_or("it sent no log")?,
        })
    }

    /// Copies the offered log and replaces this one by it.
    async fn copy_log(&mut self, offered: OfferedLog) -> Result<(), RepairFailure> {
        let replica = self.repairer.lifecycle.replica();
        let Some(damaged) = replica.log.damaged() else {
            return Ok(());
        };
        let (node, mut leader, mut members) = (offered.node, offered.leader, offered.members);
        let last = offered.manifest.last;
        // An unfinished catch-up uses the same files. Discard it.
        let mut copied = replica.log_transfer.lock().await;
        *copied = None;
        let (damaged, opened) = self
            .repairer
            .run_unless_shut_down(move || {
                let opened = damaged.start_transfer(offered.manifest);
                (damaged, opened)
            })
            .await?;
        let mut incoming = opened?;
        let key = replica.log.key();
        tracing::warn!(topic_id = %key.topic, partition = %key.partition, %node, last_log_id = %last, "could not get the damaged data from other replicas: replacing the log by that of another node");
        while let Some((from, up_to)) = incoming.next_range() {
            let batches = match self.fetch(node, from, up_to, false).await {
                Ok(batches) => batches,
                // The copy usually ends where retention has arrived meanwhile.
                Err(error) => {
                    let newer = self.request_log(node).await.ok();
                    let start = incoming.manifest().start_offset;
                    let newer = newer.filter(|it| it.manifest.start_offset > start);
                    let newer = newer.ok_or(RepairFailure::Broken(error))?;
                    (leader, members) = (newer.leader, newer.members);
                    let retarget = move || incoming.retarget(newer.manifest).map(|()| incoming);
                    incoming = self
                        .repairer
                        .run_unless_shut_down(retarget)
                        .await?
                        .map_err(RepairError::from)?;
                    continue;
                }
            };
            let bytes = batches.len() as u64;
            let (filled, taken) = self
                .repairer
                .run_unless_shut_down(move || {
                    let taken = incoming.append(&batches);
                    (incoming, taken)
                })
                .await?;
            incoming = filled;
            taken.map_err(RepairError::from)?;
            self.record_fetched(bytes);
        }
        let members = encode_stored_membership(&members);
        let replaced = self
            .repairer
            .run_unless_shut_down(move || damaged.replace(&incoming, members, leader))
            .await?;
        match replaced? {
            None => Ok(()),
            Some(_) => Err(RepairFailure::DamagedAgain),
        }
    }

    fn record_fetched(&mut self, bytes: u64) {
        self.fetched += bytes;
        self.repairer.metrics.repaired_bytes.inc_by(bytes);
    }

    async fn repair_segment(
        &mut self,
        mut segment_repair: SegmentRepair,
    ) -> Result<(), RepairFailure> {
        loop {
            while let Some((from, up_to)) = segment_repair.next_range() {
                segment_repair = self.fill(segment_repair, from, up_to).await?;
            }
            let (repaired, done) = self
                .repairer
                .run_unless_shut_down(move || {
                    let done = segment_repair.finish();
                    (segment_repair, done)
                })
                .await?;
            if done? {
                return Ok(());
            }
            segment_repair = repaired;
        }
    }

    /// Fills a range with data from the first replica whose batches match.
    async fn fill(
        &mut self,
        mut segment_repair: SegmentRepair,
        from: Offset,
        up_to: Offset,
    ) -> Result<SegmentRepair, RepairFailure> {
        let (mut tried, uncommitted) = (Vec::new(), segment_repair.detects_other_batches());
        for node in self.others() {
            let mut next = from;
            // The whole range must come from one replica: if the end does not match, the start may
            // be wrong too.
            loop {
                let fetched = self.fetch(node, next, up_to, uncommitted).await;
                let lacks = || "it does not have the records".to_owned();
                let batches = match fetched {
                    Ok(batches) if !batches.is_empty() => batches,
                    nothing => {
                        let error = nothing.err().unwrap_or_else(lacks);
                        tried.push(format!("node {node}: {error}"));
                        break;
                    }
                };
                let (filled, put) = self
                    .repairer
                    .run_unless_shut_down(move || {
                        let put = segment_repair.append(batches);
                        (segment_repair, put)
                    })
                    .await?;
                segment_repair = filled;
                match put {
                    Ok(bytes) => self.record_fetched(bytes),
                    Err(RepairError::DataMismatch { detail, .. }) => {
                        tried.push(format!("node {node}: {detail}"));
                        break;
                    }
                    Err(error) => return Err(error.into()),
                }
                match segment_repair.next_range() {
                    Some((further, end)) if end == up_to && further > next => next = further,
                    Some((same, end)) if end == up_to && same <= next => {
                        tried.push(format!("node {node} sent none of the requested records"));
                        break;
                    }
                    _ => return Ok(segment_repair),
                }
            }
            segment_repair.rewind();
        }
        Err(RepairFailure::NotFound { from, tried })
    }

    async fn fetch(
        &self,
        node: NodeId,
        from: Offset,
        up_to: Offset,
        uncommitted: bool,
    ) -> Result<Bytes, String> {
        let request = CopyRequest {
            from,
            up_to,
            max_bytes: FETCH_BYTES,
            uncommitted,
            is_new: false,
        };
        let network = &self.repairer.network;
        let copying = network.call(node, Request::Copy(request), FETCH_TIMEOUT);
        match copying.await.map_err(|error| error.reason)? {
            CopyResponse::Batches { bytes, .. } => Ok(bytes),
            CopyResponse::OutOfRange { start, end } => {
                Err(format!("it holds offsets {start} to {end}"))
            }
        }
    }

    fn others(&self) -> Vec<NodeId> {
        let own = self.repairer.lifecycle.replica().node;
        let members = self.repairer.lifecycle.members();
        let mut others: Vec<_> = members.voters.union(&members.learners).copied().collect();
        others.extend(&self.repairer.initial_voters);
        others.extend(&*self.repairer.replica_hints.read());
        others.sort();
        others.dedup();
        others.retain(|node| *node != own);
        others
    }
}
