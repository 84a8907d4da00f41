//! Planned transfers of the leadership.

use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver as _;
use quipu_model::{NodeId, Term, Vote};
use tokio::time::Instant;

use crate::{
    error::AppendError,
    instance::raft_handle::RaftHandle,
    partition::Partition,
    protocol::messages::{Request, TransferRequest, TransferResponse},
};

/// The maximum number of entries that the target of a transfer may lack.
const MAX_LAG_ENTRIES: u64 = 4096;
/// The timeout for a follower's response about whether it can lead.
const READINESS_TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for a follower's first acknowledgement of entries in this term. It exceeds
/// openraft's backoff for a follower that was unreachable.
const FIRST_ACK_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum time for which the append lock is held while the follower receives the last entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The time in which the follower wins its election, or else any replica wins the next one.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(3);

impl Partition {
    /// Transfers the leadership to `to`. Must be called on the leader. Returns once another replica
    /// leads, which is normally `to`. New appends wait during the transfer, and earlier ones are
    /// acknowledged first.
    ///
    /// # Errors
    /// Returns [`AppendError::Refused`] if `to` is not a voter, does not respond or is far behind.
    /// After a timeout, another replica may still become the leader.
    pub fn transfer_leader(
        &self,
        to: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), AppendError>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            let (raft_handle, term) = self.leading_instance().await?;
            if raft_handle.node() == to {
                return Ok(());
            }
            let transferring = async {
                self.confirm_quorum(&raft_handle, deadline).await?;
                self.check_target(&raft_handle, to).await?;
                self.transfer(&raft_handle, term, to, deadline).await
            };
            match tokio::time::timeout_at(deadline, transferring).await {
                Ok(result) => result,
                Err(_) => Err(AppendError::TimedOut(timeout)),
            }
        })
    }

    /// Transfers the leadership to the voter with the most entries. Must be called on the leader.
    /// Returns `false` if no voter can take it over.
    ///
    /// # Errors
    /// Returns the same errors as [`Partition::transfer_leader`].
    pub fn step_down(&self, timeout: Duration) -> BoxFuture<'_, Result<bool, AppendError>> {
        Box::pin(async move {
            let deadline = Instant::now() + timeout;
            if self.leading().is_ok() && self.is_sole_voter() {
                return Ok(false);
            }
            let (raft_handle, _) = self.leading_instance().await?;
            if self.confirm_quorum(&raft_handle, deadline).await.is_err() {
                return Ok(false);
            }
            let voters = raft_handle.members().voters;
            let mut others = raft_handle.progress();
            others.retain(|other| voters.contains(&other.node));
            others.sort_by_key(|other| std::cmp::Reverse(other.matched));
            for other in others {
                let left = deadline.saturating_duration_since(Instant::now());
                match self.transfer_leader(other.node, left).await {
                    Err(AppendError::Refused { .. }) => {}
                    // No quorum responds any more.
                    Err(AppendError::NotLeader { leader: None, .. }) => return Ok(false),
                    result => return result.map(|()| true),
                }
            }
            Ok(false)
        })
    }

    /// Checks that `to` can take over the leadership. A failed transfer costs an
    /// election timeout without appends, and an election.
    async fn check_target(&self, raft_handle: &RaftHandle, to: NodeId) -> Result<(), AppendError> {
        if !raft_handle.members().voters.contains(&to) {
            return Err(self.refused(format!("node {to} is not a voter")));
        }
        let timing = &self.inner().network.timing;
        if timing.has_much_slower_disk(to) {
            return Err(self.refused(format!("the disk of node {to} is slow")));
        }
        self.check_readiness(raft_handle, to).await?;
        // A leader knows the lag only after the follower's first acknowledgement in this term.
        let lag = async {
            let mut data = raft_handle.data.clone();
            while raft_handle.lag_entries(to).is_none() && data.changed().await.is_ok() {}
            raft_handle.lag_entries(to)
        };
        let lag = tokio::time::timeout(timing.for_stored_answer(to, FIRST_ACK_TIMEOUT), lag).await;
        // A few entries can be gigabytes. Producers must not wait to find out that they are.
        let time = timing.for_stored_answer(to, CATCH_UP_TIMEOUT);
        if matches!(lag, Ok(Some(entries)) if entries <= MAX_LAG_ENTRIES)
            && let Ok(true) = tokio::time::timeout(time, raft_handle.wait_for_applied(to)).await
        {
            return Ok(());
        }
        Err(self.refused(format!("node {to} is far behind")))
    }

    /// Checks whether another replica is ready to lead, by sending it a transfer request with term
    /// 0. The request changes nothing. Only a replica that is ready to lead responds with
    /// `VoteChanged`.
    async fn check_readiness(
        &self,
        raft_handle: &RaftHandle,
        to: NodeId,
    ) -> Result<(), AppendError> {
        let leader = Vote {
            term: Term::default(),
            node: raft_handle.node(),
            committed: true,
        };
        let request = TransferRequest {
            leader,
            to,
            last: None,
        };
        let network = &self.inner().network;
        let asking = network.call(to, Request::Transfer(request), READINESS_TIMEOUT);
        match asking.await {
            Ok(TransferResponse::VoteChanged { .. }) => Ok(()),
            Ok(_) => Err(self.refused(format!("node {to} has not caught up since it started"))),
            Err(error) => Err(self.refused(error.to_string())),
        }
    }

    async fn transfer(
        &self,
        raft_handle: &RaftHandle,
        term: Term,
        to: NodeId,
        deadline: Instant,
    ) -> Result<(), AppendError> {
        let timing = &self.inner().network.timing;
        {
            // While the append lock is held, the follower can receive all entries. The leader also
            // waits until it has committed and applied its own log. Otherwise, appends in flight
            // would be acknowledged only after a message from the next leader, which may not reach
            // a node that is shutting down.
            let _append_guard = self.block_appends().await;
            let caught_up = async {
                // The metrics may not show the latest proposals yet. This request queues behind
                // them.
                let raft = &raft_handle.raft;
                let proposed = raft.with_raft_state(|state| state.log_ids.last().copied());
                let proposed = proposed.await.ok()?;
                let mut data = raft_handle.data.clone();
                while data.borrow_watched().last_log < proposed
                    || raft_handle.lag_entries(to) != Some(0)
                    || !raft_handle.has_applied_all()
                {
                    data.changed().await.ok()?;
                }
                Some(())
            };
            let catch_up_deadline =
                deadline.min(Instant::now() + timing.for_stored_answer(to, CATCH_UP_TIMEOUT));
            let caught_up = tokio::time::timeout_at(catch_up_deadline, caught_up).await;
            if caught_up.ok().flatten().is_none() {
                return Err(self.refused(format!("node {to} does not catch up")));
            }
            let transferring = raft_handle.raft.trigger().transfer_leader(to.get()).await;
            transferring.map_err(|error| AppendError::Fatal(error.to_string()))?;
        }
        let epoch = term.leader_epoch();
        let mut leadership = self.leadership();
        let another = leadership.wait_for(|now| now.epoch > epoch && now.leader.is_some());
        // If all nodes stop at once, none takes over.
        let timeout = timing.for_stored_answer(to, TAKEOVER_TIMEOUT);
        let own = raft_handle.node();
        match tokio::time::timeout(timeout, another).await {
            Ok(Ok(now)) if now.leader != Some(own) => Ok(()),
            Ok(_) => Err(self.refused(format!("node {to} did not take over"))),
            Err(_) => Err(AppendError::TimedOut(timeout)),
        }
    }
}

impl RaftHandle {
    /// Returns whether every entry of this replica's log is committed and applied.
    fn has_applied_all(&self) -> bool {
        let data = self.data.borrow_watched();
        data.last_applied == data.last_log
    }

    /// Waits until a follower has the entries that are applied here at present. Returns `false` if
    /// the instance ends.
    async fn wait_for_applied(&self, node: NodeId) -> bool {
        let mut data = self.data.clone();
        let applied = data.borrow_watched().last_applied.map(|it| it.index);
        let matched = || {
            let follower = self.progress().into_iter().find(|it| it.node == node)?;
            Some(follower.matched?.get())
        };
        while matched() < applied {
            if data.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns the number of entries that a follower lacks, or `None` if it is unknown.
    fn lag_entries(&self, node: NodeId) -> Option<u64> {
        let progress = self.progress();
        let follower = progress.iter().find(|follower| follower.node == node)?;
        let (last, matched) = (follower.last?, follower.matched?);
        Some(last.get().saturating_sub(matched.get()))
    }
}
