//! Passes checked batches to Raft, at once or in the turn of their group. See `rounds`.

use std::{sync::Arc, time::Duration};

use futures::poll;
use openraft::errors::ClientWriteError;
use quipu_model::NodeId;
use tokio::{
    sync::{MutexGuard, oneshot},
    task::unconstrained,
    time::{Instant, sleep, timeout},
};

use crate::{
    instance::rounds::{Appends, CheckedBatch, Line, Rounds, Write},
    node::load::Counted,
    partition::Partition,
    protocol::{
        pending_append::{PendingAppend, ProposalFailure, ProposalResult},
        type_config::{CallbackResponder, WriteResult},
    },
};

/// A turn ends after this time without its results. Groups that wait for a slow disk, a distant
/// node or a lost quorum do not load the processor, and must not hold up the others.
const MAX_TURN: Duration = Duration::from_millis(128);
/// The resolution of Tokio's timers.
const PAUSE: Duration = Duration::from_millis(1);
/// A slow quorum has half of this time to confirm the leader of held batches.
const CONFIRMATION_TIME: Duration = Duration::from_secs(20);

/// Gives turns to the groups in line until none is left.
pub(crate) async fn give_turns(rounds: Arc<Rounds<Partition>>, mut line: Line<Partition>) {
    let mut groups = Vec::new();
    while !rounds.close(&line) {
        let size = line.recv_many(&mut groups, rounds.groups_per_turn).await;
        let (began, in_flight, is_busy) =
            (Instant::now(), rounds.in_flight.count(), rounds.is_busy());
        let mut results = Vec::with_capacity(size);
        for group in groups.drain(..) {
            // Groups that begin together share their messages and their flushes.
            results.extend(unconstrained(group.take_turn()).await);
        }
        if !is_busy {
            continue;
        }
        let finishing = async {
            for result in results.into_iter().rev() {
                let _ = result.await;
            }
            // The producers that have their answers are about to send again.
            let until = Instant::now() + began.elapsed() / 2;
            while Instant::now() + PAUSE <= until
                && line.len() < rounds.groups_per_turn
                && rounds.in_flight.count() < in_flight * 9 / 10
            {
                sleep(PAUSE).await;
            }
        };
        // A turn that is less than half full has its share of that time.
        let limit = MAX_TURN.min(MAX_TURN * 2 * size as u32 / rounds.groups_per_turn as u32);
        let _ = timeout(limit, finishing).await;
    }
}

impl Partition {
    /// Passes a batch to Raft, or holds it until the turn of its group if it `may_wait`.
    pub(crate) async fn submit(
        &self,
        appends: &mut Appends,
        checked: CheckedBatch,
        may_wait: bool,
    ) {
        let key_writes = &self.inner().replica.key_writes;
        key_writes.begin(&checked.batch, &checked.pending_append);
        let may_wait = may_wait && checked.raft_handle.leads_others();
        let rounds = &self.inner().rounds;
        let counted = may_wait.then(|| rounds.in_flight.add());
        let must_wait = may_wait && (appends.is_in_line || rounds.must_hold());
        let responder = self.responder(Arc::clone(&checked.pending_append), counted);
        let write = Write { checked, responder };
        if !must_wait && !appends.holds_batches() {
            // Its future is larger than that of all other steps of a proposal together.
            return Box::pin(write.send()).await;
        }
        if !(rounds.hold(appends, write) && must_wait) {
            rounds.send_held(appends).await;
        } else if !std::mem::replace(&mut appends.is_in_line, true)
            && let Some(line) = rounds.line_up(self.clone())
        {
            let giving = Box::pin(give_turns(Arc::clone(rounds), line));
            self.tasks().spawn("turns of partitions", giving);
        }
    }

    /// Passes the held batches to Raft, and returns the result of the last one.
    async fn take_turn(self) -> Option<oneshot::Receiver<ProposalResult>> {
        let result = self
            .inner()
            .append_lock
            .try_lock()
            .ok()
            .and_then(|appends| Some(appends.last_held()?.pending_append.wait(false)));
        let mut sending = Box::pin(self.clone().replicate_held());
        // A group that waits for its lock or its lease must not hold up the others.
        if poll!(&mut sending).is_pending() {
            self.tasks().spawn("turn of a partition", sending);
        }
        result
    }

    async fn replicate_held(self) {
        let mut appends = self.inner().append_lock.lock().await;
        appends.is_in_line = false;
        let Some(raft_handle) = appends.last_held().map(|it| it.raft_handle.clone()) else {
            return;
        };
        // The lease may have aged in the line. Without a new one, Raft refuses the batches.
        let confirming = self.confirm_quorum(&raft_handle, Instant::now() + CONFIRMATION_TIME);
        drop(confirming.await);
        self.inner().rounds.send_held(&mut appends).await;
    }

    /// Stops further appends, and passes the held batches to Raft.
    pub(crate) async fn block_appends(&self) -> MutexGuard<'_, Appends> {
        let mut appends = self.inner().append_lock.lock().await;
        self.inner().rounds.send_held(&mut appends).await;
        appends
    }

    /// Returns the responder through which openraft reports the result of a proposal.
    fn responder(
        &self,
        pending_append: Arc<PendingAppend>,
        counted: Option<Counted>,
    ) -> CallbackResponder<WriteResult> {
        let replica = Arc::clone(&self.inner().replica);
        CallbackResponder::new(move |result| {
            let failure = match result {
                Some(Ok(_)) => None,
                Some(Err(ClientWriteError::ForwardToLeader(to))) => {
                    Some(ProposalFailure::Refused {
                        leader: to.leader_id.map(NodeId::new),
                    })
                }
                Some(Err(_)) => Some(ProposalFailure::Superseded),
                None => Some(ProposalFailure::Stopped),
            };
            drop(counted);
            replica.settle(&pending_append, failure);
        })
    }
}
