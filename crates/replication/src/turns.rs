//! Passes checked batches to Raft, at once or in the turn of their group. See `rounds`.

use std::{pin::pin, sync::Arc, time::Duration};

use openraft::errors::ClientWriteError;
use quipu_model::NodeId;
use tokio::{
    sync::{MutexGuard, OwnedSemaphorePermit},
    time::Instant,
};

use crate::{
    partition::Partition,
    pending_append::{PendingAppend, ProposalFailure},
    rounds::{Appends, CheckedBatch, Write},
    type_config::{CallbackResponder, WriteResult},
};

/// A turn ends after this time without a result. A group that waits for a slow disk, a distant node
/// or a lost quorum does not load the processor, and must not hold up the others.
const MAX_TURN: Duration = Duration::from_millis(10);
/// A slow quorum has half of this time to confirm the leader of held batches.
const CONFIRMATION_TIME: Duration = Duration::from_secs(20);

impl Partition {
    /// Passes a batch to Raft, or holds it until the turn of its group if it `may_wait`.
    pub(crate) async fn submit(
        &self,
        appends: &mut Appends,
        checked: CheckedBatch,
        may_wait: bool,
    ) {
        let may_wait = may_wait && checked.raft_handle.leads_others();
        let rounds = &self.inner().rounds;
        let place = may_wait.then(|| rounds.place_for(appends));
        let must_wait = matches!(place, Some(None));
        let responder = self.responder(Arc::clone(&checked.pending_append), place.flatten());
        let write = Write { checked, responder };
        if !must_wait && !appends.holds_batches() {
            return write.send().await;
        }
        if !(rounds.hold(appends, write) && must_wait) {
            rounds.send_held(appends).await;
        } else if !std::mem::replace(&mut appends.is_in_line, true) {
            let taking = Box::pin(self.clone().take_turn());
            self.tasks().spawn("turn of a partition", taking);
        }
    }

    async fn take_turn(self) {
        // The semaphore is never closed.
        let turn = self.inner().rounds.turns.acquire().await;
        let mut round = pin!(self.replicate_held());
        if tokio::time::timeout(MAX_TURN, &mut round).await.is_err() {
            drop(turn);
            round.await;
        }
    }

    /// Passes the held batches to Raft, and waits for the result of the last one.
    async fn replicate_held(&self) {
        let mut appends = self.inner().append_lock.lock().await;
        appends.is_in_line = false;
        let Some(last) = appends.last_held() else {
            return;
        };
        let (raft_handle, result) = (last.raft_handle.clone(), last.pending_append.wait(false));
        // The lease may have aged in the line. Without a new one, Raft refuses the batches.
        let confirming = self.confirm_quorum(&raft_handle, Instant::now() + CONFIRMATION_TIME);
        drop(confirming.await);
        self.inner().rounds.send_held(&mut appends).await;
        drop((appends, raft_handle));
        drop(tokio::time::timeout(MAX_TURN, result).await);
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
        place: Option<Arc<OwnedSemaphorePermit>>,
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
            drop(place);
            replica.settle(&pending_append, failure);
        })
    }
}
