//! A replica cannot know whether it has started on an old copy of its files. With a replica that
//! is behind, it would then elect a leader that lacks acknowledged records.
//!
//! So until a leader has compared its log, a replica asks the remaining voters before it supports
//! a candidate or itself. It leaves the election to a voter with a longer log.

use std::{
    collections::BTreeSet,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::join_all;
use quipu_model::{NodeId, Term, Vote};
use tokio::time::Instant;

use crate::{
    messages::{VoteRequest, VoteResponse},
    transport::TransportError,
};

/// The questions are part of a pre-vote, which openraft abandons after 450 ms.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_millis(150);
/// The time after its start in which a replica takes a missing answer for a missing link.
const LINK_TIMEOUT: Duration = Duration::from_secs(1);
/// The voter with the longest log can be unable to win, for example on a link that works one way.
const YIELD_TIMEOUT: Duration = Duration::from_secs(10);

/// What a replica knows about the completeness of its log.
#[derive(Debug)]
pub(crate) struct FirstElection {
    /// `None` for a new replica, which has acknowledged nothing.
    restarted_at: Option<Instant>,
    first_asked_at: OnceLock<Instant>,
    is_over: AtomicBool,
}

impl FirstElection {
    pub(crate) fn new(has_entries: bool) -> Self {
        Self {
            restarted_at: has_entries.then(Instant::now),
            first_asked_at: OnceLock::new(),
            is_over: AtomicBool::new(false),
        }
    }

    /// Records that the replica leads, or has accepted a leader's request.
    pub(crate) fn end(&self) {
        self.is_over.store(true, Relaxed);
    }

    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Relaxed)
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
        if is_question || self.first_asked_at.get_or_init(Instant::now).elapsed() > YIELD_TIMEOUT {
            return true;
        }
        // A pre-vote changes nothing, and its answer names the last entry.
        let candidate = Vote {
            term: Term::default(),
            ..request.candidate
        };
        let question = VoteRequest {
            candidate,
            ..request
        };
        let answers = join_all(remaining.into_iter().map(|voter| ask(voter, question))).await;
        answers.into_iter().all(|answer| match answer {
            Ok(answer) => answer.last <= request.last,
            Err(_) => restarted_at.elapsed() > LINK_TIMEOUT,
        })
    }
}
