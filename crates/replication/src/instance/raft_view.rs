//! The state that the openraft instance of a replica reports.

use std::{fmt, ops::RangeInclusive, sync::Arc, time::Duration};

use openraft::{
    ServerState,
    alias::{VoteOf, WatchReceiverOf},
    async_runtime::watch::WatchReceiver as _,
    metrics::{RaftDataMetrics, RaftServerMetrics},
    type_config::TypeConfigExt as _,
};
use quipu_model::{LeaderEpoch, LogId, NodeId, RaftIndex, Term, Vote};
use quipu_storage::ControlKind;

use crate::{
    config::LEASE,
    log::replica::{AppliedState, Replica},
    protocol::{
        members::{FollowerProgress, Leadership, Members},
        messages::{QuiesceRequest, VoteResponse},
        type_config::{
            RaftLogId, TypeConfig, from_raft_id, from_raft_vote, is_sole_voter, to_raft_id,
            to_raft_vote,
        },
    },
    runtime::{Clock, RaftInstant},
};

/// A leader relies on an acknowledgement for this time. While heartbeats reach a healthy quorum,
/// acknowledgements never become this old.
const MAX_ACK_AGE: Duration = Duration::from_millis(LEASE.as_millis() as u64 / 2);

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
    /// `None` if the instance has ended.
    pub(crate) clock: Option<Arc<Clock>>,
    /// The first epoch of a leadership that has continued across sleeps, and its newest one.
    pub(crate) continued: Option<(LeaderEpoch, LeaderEpoch)>,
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
        Self::of_former_leader(replica).filter(|it| it.is_sole_voter() && !it.leads_others())
    }

    /// Returns what the last instance has reported, if this replica led and had applied all
    /// entries. The view lacks the progress of other members.
    pub(crate) fn of_former_leader(replica: &Replica) -> Option<Self> {
        let (id, log, applied) = (replica.node.get(), &replica.log, replica.applied.lock());
        let (vote, last) = (log.vote()?, log.state().last?);
        let has_led = vote.committed && (vote.node, vote.term) == (replica.node, last.term);
        let last = Some(to_raft_id(last));
        (has_led && applied.last == last && log.may_vote())
            .then(|| Self::stored(id, (vote, ServerState::Leader), last, &applied))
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
            last_leader_contact: None,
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
            clock: None,
            continued: None,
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
            clock: None,
            continued: self.continued,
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

    /// Returns a copy of a leader's view in which these members have its last entry.
    pub(crate) fn with_complete(&self, members: impl IntoIterator<Item = NodeId>) -> Self {
        let mut data = self.data.borrow_watched().clone();
        let matched = members.into_iter().map(|it| (it.get(), data.last_log));
        data.replication.get_or_insert_default().extend(matched);
        Self {
            data: TypeConfig::watch_channel(data).1,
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
        let epochs = self.epochs_until(Term::new(vote.term));
        Leadership {
            leader: followed.map(NodeId::new),
            epoch: *epochs.end(),
            since: *epochs.start(),
            ready: leads && followed.is_some() && applied.get() == vote.term,
        }
    }

    /// Returns the epochs of the current leadership. See [`Leadership::since`].
    pub(crate) fn epochs(&self) -> RangeInclusive<LeaderEpoch> {
        self.epochs_until(Term::new(self.vote().leader_id().term))
    }

    fn epochs_until(&self, term: Term) -> RangeInclusive<LeaderEpoch> {
        let epoch = term.leader_epoch();
        let continued = self.continued.filter(|(_, newest)| *newest == epoch);
        continued.map_or(epoch, |(first, _)| first)..=epoch
    }

    pub(crate) fn last_index(&self) -> Option<u64> {
        self.data.borrow_watched().last_log.map(|it| it.index)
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

    /// Returns the real time that corresponds to a time of this instance.
    pub(crate) fn stretched(&self, time: Duration) -> Duration {
        self.clock.as_ref().map_or(time, |it| it.stretched(time))
    }

    /// Returns the real time since the last request that a quorum has answered.
    pub(crate) fn quorum_ack_age(&self) -> Option<Duration> {
        let answered = self.data.borrow_watched().last_quorum_acked;
        answered.map(|at| at.age())
    }

    /// Returns whether a quorum has promised to elect no other leader yet. This counts real time,
    /// because the clocks of the followers may not be stretched.
    pub(crate) fn has_lease(&self) -> bool {
        self.quorum_ack_age().is_some_and(|age| age < MAX_ACK_AGE) || self.is_sole_voter()
    }

    /// Returns whether openraft, by its own clock, has a lease for the next proposals.
    pub(crate) fn accepts_proposals(&self) -> bool {
        self.has_quorum_ack_within(MAX_ACK_AGE)
    }

    fn has_quorum_ack_within(&self, time: Duration) -> bool {
        let answered = self.data.borrow_watched().last_quorum_acked;
        // The clock stands while a vote is stored, which a disk that hangs never finishes.
        let is_recent = |(at, clock): (RaftInstant, &Arc<Clock>)| {
            clock.now() - at < time && at.age() < clock.stretched(time)
        };
        let answered = answered.map(|at| *at).zip(self.clock.as_ref());
        answered.is_some_and(is_recent) || self.is_sole_voter()
    }

    /// Returns whether this replica is the only voter.
    pub(crate) fn is_sole_voter(&self) -> bool {
        let server = self.server.borrow_watched();
        is_sole_voter(server.id, server.membership_config.membership())
    }

    /// Returns whether this replica considers itself the leader, but has had no acknowledgements
    /// from a quorum for some time of its clock.
    pub(crate) fn leads_without_acks_for(&self, time: Duration) -> bool {
        self.leading().is_ok() && !self.has_quorum_ack_within(time)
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
        let mut learners = server.membership_config.membership().non_write_voter_ids();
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
        sent.is_some_and(|at| at.age() <= since.elapsed())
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
        let (recent, data) = (self.stretched(MAX_ACK_AGE), self.data.borrow_watched());
        let answered = data.heartbeat.iter().flatten();
        let mut answered = answered.filter(|(node, _)| members.contains(&NodeId::new(**node)));
        answered.all(|(_, at)| at.as_ref().is_some_and(|at| at.age() < recent))
    }

    /// Returns whether each other member has answered a request that is younger than `age`.
    pub(crate) fn have_all_answered(&self, age: Duration) -> bool {
        let (own, data) = (self.node().get(), self.data.borrow_watched());
        let mut answered = data.heartbeat.iter().flatten();
        answered.all(|(node, at)| *node == own || at.as_ref().is_some_and(|at| at.age() < age))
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
