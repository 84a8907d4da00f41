//! The state that the openraft instance of a replica reports.

use std::{fmt, sync::Arc, time::Duration};

use openraft::{
    Instant, ServerState,
    alias::{VoteOf, WatchReceiverOf},
    async_runtime::watch::WatchReceiver as _,
    metrics::{RaftDataMetrics, RaftServerMetrics},
    type_config::TypeConfigExt as _,
};
use quipu_model::{LogId, NodeId, RaftIndex, Term, Vote};
use quipu_storage::ControlKind;

use crate::{
    config::LEASE,
    members::{FollowerProgress, Leadership, Members},
    messages::{QuiesceRequest, VoteResponse},
    replica::{AppliedState, Replica},
    type_config::{
        RaftLogId, TypeConfig, from_raft_id, from_raft_vote, is_sole_voter, to_raft_id,
        to_raft_vote,
    },
};

/// If the last acknowledgement from a quorum is older than this, the leadership is confirmed before
/// a proposal. While the timer of Raft sends heartbeats that reach a quorum, acknowledgements never
/// become this old.
const MAX_ACK_AGE: Duration = Duration::from_millis(LEASE.as_millis() as u64 / 2);

/// If no quorum has responded for this long, the leader assumes that it has been replaced.
pub(crate) const QUORUM_LOSS_TIMEOUT: Duration =
    Duration::from_millis(LEASE.as_millis() as u64 * 2);

/// The state in which a leader can quiesce its group: its vote, its last entry, and the other
/// members that are not away.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuiescePoint {
    pub(crate) leader: Vote,
    pub(crate) last: LogId,
    pub(crate) others: Vec<NodeId>,
}

/// The state that an instance reports. It keeps its last value when the instance has ended.
#[derive(Clone)]
pub(crate) struct RaftView {
    pub(crate) server: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    pub(crate) data: WatchReceiverOf<TypeConfig, RaftDataMetrics<TypeConfig>>,
    pub(crate) started_at: tokio::time::Instant,
}

impl fmt::Debug for RaftView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RaftView")
    }
}

impl RaftView {
    /// Returns what the last instance has reported, if this replica was the only member, led, and
    /// had applied all entries. No other replica can have changed that since.
    pub(crate) fn of_sole_member(replica: &Replica) -> Option<Self> {
        let (id, log, applied) = (replica.node.get(), &replica.log, replica.applied.lock());
        let (vote, last) = (log.vote()?, log.state().last?);
        let members = applied.membership.membership();
        let is_alone = is_sole_voter(id, members) && members.nodes().count() == 1;
        let has_led = vote.committed && (vote.node, vote.term) == (replica.node, last.term);
        let last = Some(to_raft_id(last));
        if !(is_alone && has_led && applied.last == last && log.may_vote()) {
            return None;
        }
        Some(Self::stored(
            id,
            (vote, ServerState::Leader),
            last,
            &applied,
        ))
    }

    /// Returns what a new instance would report before it finds a leader, if this replica is one of
    /// several voters and has applied their membership.
    pub(crate) fn of_restarted_voter(replica: &Replica) -> Option<Self> {
        let (id, log, applied) = (replica.node.get(), &replica.log, replica.applied.lock());
        let (vote, last) = (log.vote()?, log.state().last?);
        let (newest, _) = log.newest_control(ControlKind::Membership, last.index)?;
        let members = Members::from_membership(applied.membership.membership());
        let is_applied = *applied.membership.log_id() == Some(to_raft_id(newest));
        let has_others = members.voters.len() > 1 && members.voters.contains(&replica.node);
        // A restarted leader has given up its leadership.
        let vote = Vote {
            committed: vote.committed && vote.node != replica.node,
            ..vote
        };
        let role = (vote, ServerState::Follower);
        (is_applied && has_others && !members.changing && log.may_vote())
            .then(|| Self::stored(id, role, Some(to_raft_id(last)), &applied))
    }

    fn stored(
        id: u64,
        (vote, state): (Vote, ServerState),
        last_log: Option<RaftLogId>,
        applied: &AppliedState,
    ) -> Self {
        let members = Arc::clone(&applied.membership);
        let server = RaftServerMetrics {
            id,
            vote: to_raft_vote(vote),
            state,
            current_leader: (state == ServerState::Leader).then_some(id),
            membership_config: Arc::clone(&members),
            committed_membership_config: members,
        };
        let data = RaftDataMetrics {
            last_log,
            local_committed: applied.last,
            cluster_committed: applied.last,
            last_applied: applied.last,
            ..RaftDataMetrics::default()
        };
        Self {
            server: TypeConfig::watch_channel(server).1,
            data: TypeConfig::watch_channel(data).1,
            started_at: tokio::time::Instant::now(),
        }
    }

    /// Returns a copy of the view of an instance that has ended, without the maps that only a
    /// running one needs.
    pub(crate) fn compact(&self, replica: &Replica) -> Self {
        let mut server = self.server.borrow_watched().clone();
        let applied = Arc::clone(&replica.applied.lock().membership);
        let copies = [
            &mut server.membership_config,
            &mut server.committed_membership_config,
        ];
        for copy in copies.into_iter().filter(|it| **it == applied) {
            *copy = Arc::clone(&applied);
        }
        let mut data = self.data.borrow_watched().clone();
        data.heartbeat = None;
        data.replication.take_if(|_| !self.leads_others());
        Self {
            server: TypeConfig::watch_channel(server).1,
            data: TypeConfig::watch_channel(data).1,
            started_at: self.started_at,
        }
    }

    /// Returns a copy that names the leader of this replica's vote.
    pub(crate) fn following(&self, leader: NodeId) -> Self {
        let mut server = self.server.borrow_watched().clone();
        server.current_leader = Some(leader.get());
        Self {
            server: TypeConfig::watch_channel(server).1,
            ..self.clone()
        }
    }

    /// Returns the term in which this replica leads.
    ///
    /// # Errors
    /// Returns the current leader, if known, if this replica is not the leader.
    pub(crate) fn leading(&self) -> Result<Term, Option<NodeId>> {
        let server = self.server.borrow_watched();
        if server.state == ServerState::Leader {
            Ok(Term::new(server.vote.leader_id().term))
        } else {
            // A leader that has left the group continues to report itself as the leader.
            let other = server.current_leader.filter(|leader| *leader != server.id);
            Err(other.map(NodeId::new))
        }
    }

    /// Returns the current leadership. `applied` is the term of the last applied entry.
    pub(crate) fn leadership(&self, applied: Term) -> Leadership {
        let server = self.server.borrow_watched();
        let vote = server.vote.leader_id();
        let leads = server.state == ServerState::Leader;
        // openraft reports a leader before it has stored the vote for it, but the epoch returned
        // here must be the leader's own. A leader that has left the group continues to report
        // itself as the leader.
        let stored = server.vote.is_committed();
        let followed = server.current_leader.filter(|leader| {
            leads || (stored && *leader == vote.voted_for && *leader != server.id)
        });
        Leadership {
            leader: followed.map(NodeId::new),
            epoch: Term::new(vote.term).leader_epoch(),
            ready: leads && followed.is_some() && applied.get() == vote.term,
        }
    }

    pub(crate) fn vote(&self) -> VoteOf<TypeConfig> {
        self.server.borrow_watched().vote
    }

    pub(crate) fn members(&self) -> Members {
        let server = self.server.borrow_watched();
        Members::from_membership(server.membership_config.membership())
    }

    /// Returns the progress of the other members. Empty if this replica is not the leader.
    pub(crate) fn progress(&self) -> Vec<FollowerProgress> {
        let own = self.server.borrow_watched().id;
        let data = self.data.borrow_watched();
        let last = data.last_log.map(|id| RaftIndex::new(id.index));
        let Some(replication) = &data.replication else {
            return Vec::new();
        };
        let others = replication.iter().filter(|(node, _)| **node != own);
        others
            .map(|(&node, matched)| FollowerProgress {
                node: NodeId::new(node),
                matched: matched.map(|id| RaftIndex::new(id.index)),
                last,
            })
            .collect()
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        let answered = self.data.borrow_watched().last_quorum_acked;
        answered.is_some_and(|at| is_recent(*at)) || self.is_sole_voter()
    }

    /// Returns whether this replica is the only voter.
    pub(crate) fn is_sole_voter(&self) -> bool {
        let server = self.server.borrow_watched();
        is_sole_voter(server.id, server.membership_config.membership())
    }

    /// Returns whether this replica considers itself the leader, but has had no acknowledgements
    /// from a quorum for so long that the others have replaced it.
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.leads_without_acks_for(QUORUM_LOSS_TIMEOUT)
    }

    /// Returns whether this replica considers itself the leader, but has had no acknowledgements
    /// from a quorum for [`LEASE`]. From then on, the others may vote for another candidate.
    pub(crate) fn is_lease_expired(&self) -> bool {
        self.leads_without_acks_for(LEASE)
    }

    fn leads_without_acks_for(&self, time: Duration) -> bool {
        let server = self.server.borrow_watched();
        let answered = self.data.borrow_watched().last_quorum_acked;
        // A leader that resumes after its sleep has no votes that would count as answers.
        let silence = answered.map_or_else(|| self.started_at.elapsed(), |at| at.elapsed());
        server.state == ServerState::Leader
            && silence > time
            && !is_sole_voter(server.id, server.membership_config.membership())
    }

    pub(crate) fn node(&self) -> NodeId {
        NodeId::new(self.server.borrow_watched().id)
    }

    pub(crate) fn leads_others(&self) -> bool {
        let server = self.server.borrow_watched();
        let mut members = server.membership_config.membership().nodes();
        server.state == ServerState::Leader && members.any(|(node, _)| *node != server.id)
    }

    pub(crate) fn is_learner(&self) -> bool {
        let server = self.server.borrow_watched();
        let mut learners = server.membership_config.membership().learner_ids();
        learners.any(|learner| learner == server.id)
    }

    /// Returns the state in which the group can quiesce, or `None` if it cannot. This replica must
    /// be a leader with followers. Its last entry must be committed, applied, and replicated to
    /// every reachable follower.
    pub(crate) fn quiesce_point(
        &self,
        is_away: impl Fn(&FollowerProgress) -> bool,
    ) -> Option<QuiescePoint> {
        let mut progress = self.progress();
        progress.retain(|other| !is_away(other));
        let server = self.server.borrow_watched();
        let data = self.data.borrow_watched();
        let last = data.last_log?;
        let settled = server.state == ServerState::Leader
            && server.vote.is_committed()
            && server.membership_config.log_id() == server.committed_membership_config.log_id()
            && data.cluster_committed == Some(last)
            && data.last_applied == Some(last);
        let all_there = progress
            .iter()
            .all(|other| other.matched.map(RaftIndex::get) == Some(last.index));
        (settled && all_there && !progress.is_empty()).then(|| QuiescePoint {
            leader: from_raft_vote(&server.vote),
            last: from_raft_id(&last),
            others: progress.iter().map(|other| other.node).collect(),
        })
    }

    /// Returns whether a member has answered a request that this instance has sent since `since`.
    pub(crate) fn has_answered(&self, member: NodeId, since: tokio::time::Instant) -> bool {
        let data = self.data.borrow_watched();
        let sent = data
            .heartbeat
            .as_ref()
            .and_then(|it| *it.get(&member.get())?);
        sent.is_some_and(|at| at.elapsed() <= since.elapsed())
    }

    /// Returns whether this replica and `others` are a majority of unchanging voters.
    pub(crate) fn is_quorum_with(&self, others: &[NodeId]) -> bool {
        let (members, own) = (self.members(), self.node());
        let present = members
            .voters
            .iter()
            .filter(|it| **it == own || others.contains(it));
        !members.changing && present.count() > members.voters.len() / 2
    }

    /// Returns whether all of these members have responded to this leader recently.
    pub(crate) fn are_responsive(&self, members: &[NodeId]) -> bool {
        let data = self.data.borrow_watched();
        let answered = data.heartbeat.iter().flatten();
        let mut answered = answered.filter(|(node, _)| members.contains(&NodeId::new(**node)));
        answered.all(|(_, at)| at.as_ref().is_some_and(|at| is_recent(**at)))
    }

    /// Returns whether each other member has answered a request that is younger than `age`.
    pub(crate) fn have_all_answered(&self, age: Duration) -> bool {
        let (own, data) = (self.node().get(), self.data.borrow_watched());
        let mut answered = data.heartbeat.iter().flatten();
        answered.all(|(node, at)| *node == own || at.as_ref().is_some_and(|at| at.elapsed() < age))
    }

    /// Returns whether this replica follows the leader and has committed and applied the leader's
    /// last entry.
    pub(crate) fn can_quiesce_at(&self, point: QuiesceRequest) -> bool {
        let server = self.server.borrow_watched();
        let data = self.data.borrow_watched();
        let last = Some(to_raft_id(point.last));
        matches!(server.state, ServerState::Follower | ServerState::Learner)
            && server.vote.is_committed()
            && server.vote == to_raft_vote(point.leader)
            && data.last_log == last
            && data.local_committed == last
            && data.last_applied == last
    }

    /// Returns a response that rejects a vote request. The state of this replica does not change.
    pub(crate) fn vote_rejection(&self) -> VoteResponse {
        let last = self.data.borrow_watched().last_log;
        VoteResponse {
            vote: from_raft_vote(&self.server.borrow_watched().vote),
            granted: false,
            last: last.as_ref().map(from_raft_id),
        }
    }
}

fn is_recent(answered: impl Instant) -> bool {
    answered.elapsed() < MAX_ACK_AGE
}
