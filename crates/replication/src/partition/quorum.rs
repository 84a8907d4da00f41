//! What a leader knows about its quorum, and how long it waits for one.
//!
//! A quorum whose nodes answer is only slow. A client that is sent away would find no other leader,
//! and add to the load. So requests wait for such a quorum, and fail early without one.
//! A candidate waits for it too, because an election would also add to the load.

use std::{sync::atomic::Ordering, time::Duration};

use futures::future::{BoxFuture, pending};
use quipu_model::{LeaderEpoch, NodeId, Term};
use tokio::time::Instant;

use crate::{
    config::LEASE,
    error::AppendError,
    instance::{raft_handle::RaftHandle, raft_view::RaftView},
    partition::Partition,
    protocol::messages::{VoteRequest, VoteResponse},
};

/// The time for which a leader waits for a heartbeat before it asks whether its quorum is slow.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(LEASE.as_millis() as u64 / 2);
/// A request that waits for its result checks the quorum this often.
pub(crate) const QUORUM_CHECK_INTERVAL: Duration = CONFIRMATION_TIMEOUT;
/// If no quorum has responded for this long, the leader assumes that it has been replaced.
const QUORUM_LOSS_TIMEOUT: Duration = LEASE.saturating_mul(2);
/// After this silence, the replicas of a quorum have failed, although their nodes answer.
const SLOW_QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

impl Partition {
    /// Returns whether this replica is the leader and can expect answers from a quorum. If the
    /// result is `false`, the other replicas may already have another leader.
    pub fn has_quorum(&self) -> bool {
        let inner = self.inner();
        let is_assumed = self.is_quiesced() || inner.lifecycle.is_waking();
        self.view().is_ok_and(|view| {
            view.leading().is_ok() && (is_assumed || !self.is_quorum_silent_for(&view, LEASE))
        })
    }

    /// Returns whether no quorum has answered this leader for a time, and none is merely slow.
    fn is_quorum_silent_for(&self, view: &RaftView, time: Duration) -> bool {
        if !view.leads_without_acks_for(time) {
            return false;
        }
        let silence = self.quorum_silence(view);
        silence.is_none_or(|it| it >= view.stretched(time) && !self.is_quorum_slow(view, it))
    }

    fn quorum_silence(&self, view: &RaftView) -> Option<Duration> {
        // The last answer before a wake is from the time when the group quiesced.
        let awake_for = self.inner().handle.woken_at().map(|it| it.elapsed());
        view.quorum_ack_age().into_iter().chain(awake_for).min()
    }

    /// Answers a candidate from the reported state, without waiting in the queue of Raft.
    pub(crate) fn receive_challenge(
        &self,
        request: VoteRequest,
    ) -> Result<VoteResponse, AppendError> {
        let (view, inner) = (self.view()?, self.inner());
        let answer = view.vote_rejection();
        let is_late = answer.vote.term.get() + 1 >= request.candidate.term.get()
            && view.members().voters.contains(&view.node())
            && self
                .quorum_silence(&view)
                .is_some_and(|it| self.is_quorum_slow(&view, it));
        // A leader that wakes is silent while it stores its votes. Its wake has a time limit.
        let stays = (is_late || inner.lifecycle.is_waking())
            && !inner.lifecycle.is_stopping()
            && !inner.network.timing.is_disk_hanging();
        Ok(VoteResponse {
            granted: !stays,
            ..answer
        })
    }

    /// Returns whether this replica leads, and the nodes of a quorum have just answered anything.
    fn is_quorum_slow(&self, view: &RaftView, silence: Duration) -> bool {
        let (network, within) = (&self.inner().network, view.stretched(LEASE));
        let (voters, own) = (view.members().voters, view.node());
        let answers = |it: &&NodeId| **it == own || network.transport.has_answered(**it, within);
        silence < SLOW_QUORUM_TIMEOUT + within
            && view.leading().is_ok_and(|term| !network.has_offered(term))
            && 2 * voters.iter().filter(answers).count() > voters.len()
    }

    /// Confirms that this replica leads in `epoch` and that a quorum still follows it. On success,
    /// this replica's log contains every record that has been reported as committed.
    ///
    /// # Errors
    /// Returns an error if this replica does not lead in that epoch, or no quorum responds in time.
    pub fn confirm_leadership(
        &self,
        epoch: LeaderEpoch,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), AppendError>> {
        Box::pin(async move {
            // No other replica can depose the only voter.
            if self.is_asleep() && self.is_sole_voter() {
                self.leading()?;
                return self.check_epoch(&self.view()?, epoch);
            }
            let deadline = Instant::now() + timeout;
            let waking = tokio::time::timeout_at(deadline, self.leading_instance());
            let (raft_handle, term) =
                waking.await.map_err(|_| AppendError::TimedOut(timeout))??;
            self.check_epoch(&raft_handle, epoch)?;
            self.confirm_lease(&raft_handle, term, deadline).await
        })
    }

    /// Proves that no other replica led when this call began.
    pub(crate) async fn confirm_lease(
        &self,
        raft_handle: &RaftHandle,
        term: Term,
        deadline: Instant,
    ) -> Result<(), AppendError> {
        self.inner().handle.wake();
        // A transfer ends the lease, so recent acknowledgements no longer prove the leadership.
        match raft_handle.has_lease() && !self.inner().network.has_offered(term) {
            true => Ok(()),
            false => self.wait_for_quorum(raft_handle, deadline).await,
        }
    }

    /// Checks that this leader has led without a break since `epoch`.
    pub(crate) fn check_epoch(
        &self,
        view: &RaftView,
        epoch: LeaderEpoch,
    ) -> Result<(), AppendError> {
        match view.epochs().contains(&epoch) {
            true => Ok(()),
            false => Err(self.not_leader(Some(view.node()))),
        }
    }

    /// Returns the Raft handle and the term in which this replica leads, ready for a proposal. If
    /// `epoch` is set, the replica must have led since then.
    pub(crate) async fn leading_in_epoch(
        &self,
        epoch: Option<LeaderEpoch>,
        deadline: Instant,
    ) -> Result<(RaftHandle, Term), AppendError> {
        let (raft_handle, term) = self.leading_instance().await?;
        if let Some(epoch) = epoch {
            self.check_epoch(&raft_handle, epoch)?;
        }
        self.confirm_quorum(&raft_handle, deadline).await?;
        Ok((raft_handle, term))
    }

    /// Ensures that openraft does not reject the next proposal because acknowledgements from a
    /// quorum are missing. Uses at most half of the remaining time, so that a leader without
    /// a quorum still returns a definite error instead of a timeout.
    pub(crate) async fn confirm_quorum(
        &self,
        raft_handle: &RaftHandle,
        deadline: Instant,
    ) -> Result<(), AppendError> {
        self.inner().handle.wake();
        match raft_handle.accepts_proposals() {
            true => Ok(()),
            false => self.renew_lease(raft_handle, deadline).await,
        }
    }

    fn renew_lease<'a>(
        &'a self,
        raft_handle: &'a RaftHandle,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), AppendError>> {
        Box::pin(async move {
            let now = Instant::now();
            let deadline = now + deadline.saturating_duration_since(now) / 2;
            // An answer renews the lease from the time of its request, which can be too long ago.
            loop {
                let _hold = raft_handle.clock.hold();
                let asked_at = raft_handle.clock.now();
                self.wait_for_quorum(raft_handle, deadline).await?;
                if raft_handle.clock.now() - asked_at < LEASE * 3 / 4 {
                    return Ok(());
                }
            }
        })
    }

    /// Sends a heartbeat, and waits until a quorum has answered it or none can be expected.
    async fn wait_for_quorum(
        &self,
        raft_handle: &RaftHandle,
        deadline: Instant,
    ) -> Result<(), AppendError> {
        let (inner, began) = (self.inner(), Instant::now());
        let _awaited = std::sync::Arc::clone(&inner.network.awaited);
        let giving_up = async {
            loop {
                tokio::time::sleep(raft_handle.clock.stretched(CONFIRMATION_TIMEOUT)).await;
                if inner.lifecycle.is_stopping()
                    || !self.is_quorum_slow(raft_handle, began.elapsed())
                {
                    return inner.failed_confirmations.fetch_add(1, Ordering::Relaxed);
                }
            }
        };
        let timeout = deadline.saturating_duration_since(began);
        tokio::select! {
            biased;
            is_confirmed = raft_handle.heartbeat_quorum(timeout) => if is_confirmed {
                return Ok(());
            },
            _ = giving_up => {}
        }
        let waited = began.elapsed();
        if !timeout.is_zero() && waited >= timeout && self.is_quorum_slow(raft_handle, waited) {
            return Err(AppendError::TimedOut(timeout));
        }
        Err(self.not_leader(raft_handle.leading().err().flatten()))
    }

    /// Waits until this replica can no longer expect to learn the result of an append. This is the
    /// case after [`QUORUM_LOSS_TIMEOUT`] as a leader without responses from a quorum, or after the
    /// same time without being the leader. Another replica may still know the result.
    pub(crate) fn quorum_lost(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.view().is_ok_and(|it| it.is_sole_voter()) {
                // The only voter waits only for its own disk.
                return pending().await;
            }
            let mut deposed_at = None;
            loop {
                match self.view() {
                    Ok(view) if view.leading().is_ok() => {
                        deposed_at = None;
                        if self.is_quorum_silent_for(&view, QUORUM_LOSS_TIMEOUT) {
                            return;
                        }
                    }
                    _ => {
                        let deposed_at = deposed_at.get_or_insert_with(Instant::now);
                        if deposed_at.elapsed() >= QUORUM_LOSS_TIMEOUT {
                            return;
                        }
                    }
                }
                tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
            }
        })
    }
}
