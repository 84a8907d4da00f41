//! A restarted follower rejoins a quiesced group without an instance of Raft on any node.
//!
//! Most groups do not change while a node restarts. In its turn, a dormant replica that sleeps
//! sends its last entry to the leader of its stored vote, in a pre-vote that no replica can grant.
//! If the group has quiesced at that entry, the leader repeats its request to quiesce. The follower
//! agrees only if it has this leader's vote, and has applied that entry. A heartbeat would prove no
//! more. In every other case, the pre-vote wakes the leader.
//!
//! A follower asks in the same way after a break of the link to its leader.

use quipu_model::{NodeId, Term, Vote};

use crate::{
    messages::{QuiesceRequest, QuiesceResponse, Request, VoteRequest, VoteResponse},
    quiescence::{Quiescence, RESPONSE_TIMEOUT},
    raft_view::RaftView,
};

impl Quiescence {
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

    /// Runs on the receiver of a pre-vote. Returns whether it leads a quiesced group, with which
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
        let request = Request::Quiesce(QuiesceRequest {
            leader: point.leader,
            last: point.last,
        });
        let answer = self.network().call(node, request, RESPONSE_TIMEOUT).await;
        matches!(answer, Ok(QuiesceResponse::Agreed))
    }
}
