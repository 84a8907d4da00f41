//! A replica cannot know whether it has started on an old copy of its files. With a replica that
//! is behind, it would then elect a leader that lacks acknowledged records.
//!
//! So until a leader has compared its log, a replica asks the remaining voters before it supports
//! a candidate or itself. It leaves the election to a voter with a longer log.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::join_all;
use quipu_model::{NodeId, Term};
use tokio::time::Instant;

use crate::{
    node::node_status::NodeStatus,
    protocol::{
        messages::{VoteRequest, VoteResponse},
        transport::TransportError,
    },
};

/// The questions delay a pre-vote.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(150);
/// The time after its start in which a replica waits even for a node that it could not reach.
const LINK_TIMEOUT: Duration = Duration::from_secs(1);
/// The voter with the longest log can be unable to win, for example on a link that works one way.
/// A known copy waits for that voter without a limit.
const YIELD_TIMEOUT: Duration = Duration::from_secs(10);

/// What a replica knows about the completeness of its log.
#[derive(Debug)]
pub(crate) struct FirstElection {
    /// `None` for a new replica, which has acknowledged nothing.
    restarted_at: Option<Instant>,
    first_asked_at: OnceLock<Instant>,
    is_over: AtomicBool,
    node_status: Arc<NodeStatus>,
}

impl FirstElection {
    pub(crate) fn new(has_entries: bool, node_status: Arc<NodeStatus>) -> Self {
        Self {
            restarted_at: has_entries.then(Instant::now),
            first_asked_at: OnceLock::new(),
            is_over: AtomicBool::new(false),
            node_status,
        }
    }

    /// Records that the replica leads, or has accepted a leader's request.
    pub(crate) fn end(&self) {
        self.is_over.store(true, Relaxed);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Relaxed)
    }

    pub(crate) fn is_copy(&self) -> bool {
        self.node_status.is_copy.load(Relaxed)
    }

    /// Returns whether these answers of the other initial voters allow a first election.
    ///
    /// A copy can be older than a partition whose records it has acknowledged. With a voter that
    /// never had them, it would form the group a second time.
    pub(crate) fn allows_formation(
        &self,
        answers: &[Result<VoteResponse, TransportError>],
    ) -> bool {
        answers.iter().all(|answer| match answer {
            Ok(answer) => answer.last.is_none_or(|it| it.index.get() == 0),
            Err(error) => !self.is_copy() || self.node_status.is_lost(error.node),
        })
    }

    /// Returns whether a granted pre-vote may count. `remaining` are the voters besides the
    /// candidate and its supporter, one of which is this replica.
    pub(crate) async fn upholds<F: Future<Output = Result<VoteResponse, TransportError>>>(
        &self,
        request: VoteRequest,
        remaining: BTreeSet<NodeId>,
        ask: impl Fn(NodeId, VoteRequest) -> F,
    ) -> bool {
        let Some(restarted_at) = self.restarted_at.filter(|_| !self.is_over()) else {
            return true;
        };
        let is_question = request.candidate.term == Term::default();
        let is_overdue = || self.first_asked_at.get_or_init(Instant::now).elapsed() > YIELD_TIMEOUT;
        if is_question || is_overdue() && !self.is_copy() {
            return true;
        }
        let question = VoteRequest::question(request.candidate.node, request.last);
        let answers = join_all(remaining.into_iter().map(|voter| ask(voter, question))).await;
        answers.into_iter().all(|answer| match answer {
            Ok(answer) => answer.last <= request.last,
            // A node that is slow, still starts, or was not dialed yet can have the longest log.
            Err(error) => {
                restarted_at.elapsed() > LINK_TIMEOUT && self.node_status.is_lost(error.node)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use quipu_model::Vote;
    use tokio::time::advance;

    use super::*;

    async fn upholds_without_answer(election: &FirstElection, silent: NodeId) -> bool {
        let candidate = Vote {
            term: Term::new(2),
            node: NodeId::new(1),
            committed: false,
        };
        let request = VoteRequest {
            candidate,
            last: None,
            transfer: false,
        };
        let ask = |node, _| {
            let reason = "there is no link to it yet".to_owned();
            ready(Err(TransportError { node, reason }))
        };
        election.upholds(request, [silent].into(), ask).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_voter_is_awaited_until_its_node_is_lost() {
        let (status, [lost, slow]) = (Arc::new(NodeStatus::default()), [2, 3].map(NodeId::new));
        let election = FirstElection::new(true, Arc::clone(&status));
        status.record_lost_node(lost);
        assert!(!upholds_without_answer(&election, lost).await);

        advance(2 * LINK_TIMEOUT).await;
        assert!(upholds_without_answer(&election, lost).await);
        assert!(!upholds_without_answer(&election, slow).await);

        advance(YIELD_TIMEOUT).await;
        assert!(upholds_without_answer(&election, slow).await);
        status.is_copy.store(true, Relaxed);
        assert!(!upholds_without_answer(&election, slow).await);
    }
}
