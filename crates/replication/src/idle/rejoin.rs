//! A restarted replica rejoins a quiesced group without waking it.
//!
//! Most groups get no record while a node restarts. So a dormant replica that sleeps first sends
//! its last entry to the other voters:
//!
//! - A leader that has quiesced at that entry repeats its request to quiesce. The follower agrees
//!   only if it has this leader's vote, and has applied that entry. A heartbeat proves no more.
//! - A sleeping leader first sends a few committed entries that the follower lacks. To Raft, that
//!   is a late message of the leader's last instance.
//! - A replica that led sleeps on as the leader, if all voters still have its vote and its last
//!   entry. Like any sleeping leader, it holds an election before it writes.
//!
//! Otherwise, the replica waits for its turn. It then asks its leader with a pre-vote that no
//! replica can grant, which every release understands, and which wakes a group that has changed. A
//! follower asks in the same way after a break of the link to its leader.

use std::time::Duration;

use futures::future::join_all;
use quipu_model::{LogId, NodeId, Term, Vote};
use tokio::time::sleep;

use crate::{
    idle::quiescence::{RESPONSE_TIMEOUT, ReplicaHandle},
    instance::raft_view::{QuiescePoint, RaftView},
    protocol::messages::{AppendRequest, Request, VoteRequest, VoteResponse},
};

/// A follower that lacks more is worth the wake of its leader.
const MAX_CATCH_UP_ENTRIES: u64 = 64;
const MAX_CATCH_UP_BYTES: usize = 16 << 10;
/// A follower acknowledges entries before it has applied them, and only then agrees to quiesce.
const AGREEMENT_BACKOFF_MS: [u64; 4] = [0, 5, 25, 125];

impl ReplicaHandle {
    /// Runs on a dormant replica that sleeps. It stays dormant if its group must wake.
    pub(crate) async fn compare(&self, is_first_attempt: bool) {
        let (lifecycle, replica) = (self.lifecycle(), self.lifecycle().replica());
        let Some(sleep_number) = lifecycle.sleep_number() else {
            return;
        };
        let members = lifecycle.members().clone();
        let question = VoteRequest::question(replica.node, replica.log.state().last);
        // Most followers still have their leader, and need no other answer.
        let vote = replica
            .log
            .vote()
            .filter(|it| is_first_attempt && it.node != replica.node);
        let is_asked = |it: &&NodeId| vote.map_or(**it != replica.node, |vote| **it == vote.node);
        let others = members.voters.iter().filter(is_asked);
        let asking = others.map(|it| {
            self.network().call::<VoteResponse>(
                *it,
                Request::Compare(question),
                RESPONSE_TIMEOUT * 2,
            )
        });
        let answers = join_all(Vec::from_iter(asking)).await;

        let led = RaftView::of_former_leader(replica).filter(|_| members.learners.is_empty());
        let Some(led) = led.map(|it| it.with_complete(members.voters)) else {
            return;
        };
        let Some(point) = led.quiesce_point(|_| false) else {
            return;
        };
        let unchanged = VoteResponse {
            vote: point.leader,
            granted: true,
            last: Some(point.last),
        };
        // A majority is not enough: this replica and another one can both lack the newest entries.
        if !answers.into_iter().all(|it| it.ok() == Some(unchanged)) {
            return;
        }
        let asking = point
            .others
            .iter()
            .map(|it| self.is_agreed_by(*it, &point, RESPONSE_TIMEOUT));
        if !join_all(Vec::from_iter(asking)).await.contains(&false) {
            self.end_dormancy(|| lifecycle.revise_view(sleep_number, |_| led));
        }
    }

    /// Runs on a dormant replica. Returns whether it follows a leader, and sleeps on.
    pub(crate) async fn rejoin_asleep(&self) -> bool {
        let replica = self.lifecycle().replica();
        let (last, applied) = (replica.log.state().last, replica.applied.lock().last);
        let is_applied = last.map(|it| it.index.get()) == applied.map(|it| it.index);
        let vote = replica.log.vote();
        let leader = vote.filter(|it| it.committed && it.node != replica.node);
        let Some(leader) = leader.filter(|_| is_applied && self.lifecycle().is_asleep()) else {
            return false;
        };
        self.is_readmitted_by(leader.node).await && !self.is_dormant()
    }

    /// Returns whether `leader` has repeated its request to quiesce, and this replica has agreed.
    pub(crate) async fn is_readmitted_by(&self, leader: NodeId) -> bool {
        let (replica, agreed_before) = (self.lifecycle().replica(), self.agreements());
        let question = Request::PreVote(VoteRequest::question(
            replica.node,
            replica.log.state().last,
        ));
        let network = self.network();
        let asking = network.call::<VoteResponse>(leader, question, RESPONSE_TIMEOUT * 2);
        asking.await.is_ok() && self.is_quiesced() && self.agreements() != agreed_before
    }

    /// Runs on the receiver of a question. Returns whether it leads a quiesced group, with which
    /// the sender has quiesced again.
    pub(crate) async fn readmit_asleep(&self, request: VoteRequest, view: &RaftView) -> bool {
        let Vote { term, node, .. } = request.candidate;
        if term != Term::default() || !self.is_quiesced() {
            return false;
        }
        let point = self.quiesce_point(view);
        let Some(point) =
            point.filter(|it| Some(it.last) == request.last && it.others.contains(&node))
        else {
            return false;
        };
        self.is_agreed_by(node, &point, RESPONSE_TIMEOUT).await
    }

    /// Runs on the receiver of a comparison. A sleeping leader brings the sender to the state in
    /// which the group has quiesced. Returns `None` if it has not.
    pub(crate) async fn catch_up_asleep(
        &self,
        request: VoteRequest,
        view: &RaftView,
    ) -> Option<()> {
        let (node, previous) = (request.candidate.node, request.last?);
        let sleep_number = self
            .lifecycle()
            .sleep_number()
            .filter(|_| self.is_quiesced())?;
        let point = view.quiesce_point(|it| it.matched != it.last)?;
        let progress = view.progress().into_iter().find(|it| it.node == node)?;
        // Only an instance repairs a follower that has lost entries.
        let append = self
            .append_after(previous, &point)
            .filter(|_| progress.matched <= Some(previous.index))?;
        if !self.network().append_once(node, append).await {
            return None;
        }
        for backoff in AGREEMENT_BACKOFF_MS {
            sleep(Duration::from_millis(backoff)).await;
            if self.is_agreed_by(node, &point, RESPONSE_TIMEOUT).await {
                let revise =
                    |now: &RaftView| now.with_complete((now.vote() == view.vote()).then_some(node));
                self.lifecycle().revise_view(sleep_number, revise);
                self.lifecycle().stir();
                return Some(());
            }
        }
        None
    }

    /// Returns the request with all entries after `previous`, if they are few and in memory.
    fn append_after(&self, previous: LogId, point: &QuiescePoint) -> Option<AppendRequest> {
        let log = &self.lifecycle().replica().log;
        let lacking = point.last.index.get().checked_sub(previous.index.get())?;
        let is_kept = log.state().last_purged <= Some(previous);
        if lacking > MAX_CATCH_UP_ENTRIES
            || !is_kept
            || log.term_of(previous.index)? != previous.term
        {
            return None;
        }
        let (first, end) = (previous.index.next(), point.last.index.next());
        let entries = log.try_entries(first, end, MAX_CATCH_UP_BYTES).ok()??;
        (entries.len() as u64 == lacking).then_some(AppendRequest {
            leader: point.leader,
            previous: Some(previous),
            committed: Some(point.last),
            entries,
        })
    }
}
