//! Observes and changes the members of a partition's Raft group.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::BoxFuture;
use openraft::{
    ChangeMembers, EmptyNode, EntryPayload, Precondition,
    async_runtime::watch::WatchReceiver as _,
    errors::{ChangeMembershipError, ClientWriteError, RaftError},
    metrics::RaftServerMetrics,
};
use quipu_model::{NodeId, RaftIndex, Vote};
use tokio::time::Instant;

use crate::{
    error::AppendError,
    instance::raft_handle::RaftHandle,
    partition::Partition,
    protocol::{
        members::{FollowerProgress, Leadership, Members, StableMembership},
        pending_append::ProposalFailure,
        type_config::{Membership, TypeConfig},
    },
    runtime::watch,
};

/// The delay before a change is retried if another change was proposed first.
const CHANGE_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Returns whether a membership change is in progress.
fn is_changing(server: &RaftServerMetrics<TypeConfig>) -> bool {
    server.membership_config.log_id() != server.committed_membership_config.log_id()
}

type Change = ChangeMembers<u64, EmptyNode>;

/// Returns the joint membership through which a change of the voters must pass.
///
/// openraft skips this step if all old and new majorities overlap. But a replica reports its newest
/// membership, and only a joint one tells the broker that the old voters can still return.
fn joint_step(members: &Membership, change: &Change) -> Option<Membership> {
    let (Change::ReplaceAllVoters(goal), sets) = (change, members.get_joint_config()) else {
        return None;
    };
    // openraft refuses a voter that is not a member yet.
    let are_members = goal.iter().all(|it| members.get_node(it).is_some());
    let joint = vec![sets.last()?.clone(), goal.clone()];
    (are_members && !sets.contains(goal))
        .then(|| Membership::new_with_defaults(joint, members.non_write_voter_ids()))
}

impl Partition {
    /// Returns a receiver of the current leadership. It remains valid when the replica restarts.
    /// After a shutdown, no leader is known.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner().lifecycle.watch_leadership()
    }

    /// Returns a receiver of the group's members.
    pub fn members(&self) -> watch::Receiver<Members> {
        self.inner().lifecycle.watch_members()
    }

    /// Waits until no membership change is in progress, and returns the leader's vote and the index
    /// of the latest membership entry. Returns `None` if the voters are then not exactly `voters`,
    /// or there are learners. Must be called on the leader.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader, or a change is still in progress when
    /// the timeout expires.
    pub fn stable_membership<'a>(
        &'a self,
        voters: &'a BTreeSet<NodeId>,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Option<StableMembership>, AppendError>> {
        Box::pin(async move {
            self.leading()?;
            let mut view = self.view()?;
            let settling = async {
                while is_changing(&view.server.borrow_watched()) {
                    if view.server.changed().await.is_err() {
                        return Err(self.proposal_error(ProposalFailure::Stopped));
                    }
                }
                let term = view.leading().map_err(|other| self.not_leader(other))?;
                let leader = Vote {
                    term,
                    node: view.node(),
                    committed: true,
                };
                let stored = view.server.borrow_watched().membership_config.clone();
                let members = Members::from_membership(stored.membership());
                let id = stored.log_id().as_ref();
                let index = id.map_or(RaftIndex::default(), |id| RaftIndex::new(id.index));
                let as_wanted = members.voters == *voters && members.learners.is_empty();
                Ok(as_wanted.then_some(StableMembership { leader, index }))
            };
            let stable_membership = tokio::time::timeout(timeout, settling).await;
            stable_membership.unwrap_or(Err(AppendError::TimedOut(timeout)))
        })
    }

    /// Returns the sets of voters of which each decision needs a majority. During a change, the new
    /// voters are the last set. Empty if the replica does not run or has not joined its group.
    pub fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        let Ok(view) = self.view() else {
            return Vec::new();
        };
        let server = view.server.borrow_watched();
        let sets = server
            .membership_config
            .membership()
            .get_joint_config()
            .iter();
        sets.map(|set| set.iter().copied().map(NodeId::new).collect())
            .collect()
    }

    /// Returns the progress of the other members. Empty if this replica is not the leader.
    pub fn progress(&self) -> Vec<FollowerProgress> {
        let view = self.leading().and_then(|_| self.view());
        view.map_or_else(|_| Vec::new(), |it| it.progress())
    }

    /// Adds a node to the group as a learner, which receives all entries but does not vote. Must be
    /// called on the leader. Returns once the change is committed, which may be long before the
    /// node has caught up. Does nothing if the node is already a member.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader, or the timeout expires. After a timeout,
    /// the change may still take effect.
    pub fn add_learner(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), AppendError>> {
        Box::pin(async move {
            let node = node.get();
            let change = Change::AddNodes(BTreeMap::from([(node, EmptyNode {})]));
            let is_member = move |members: &Membership| members.get_node(&node).is_some();
            self.change_members(change, is_member, timeout).await
        })
    }

    /// Replaces the voters by the given nodes, which must all be members. Must be called on the
    /// leader. Returns once the change is committed. Old voters that are not in the list leave the
    /// group, and learners that are not in it remain. A leader that is not in the list steps down
    /// and leaves.
    ///
    /// The change has two steps. Between them, every decision needs a majority of both the old and
    /// the new voters. If the leader fails between the steps, the group remains in this state until
    /// the next leader is asked for a change. An old voter then becomes a learner if neither the
    /// interrupted change nor the next change lists it.
    ///
    /// # Errors
    /// Returns an error if this replica is not the leader, or the timeout expires. After a timeout,
    /// the change may still take effect.
    pub fn change_voters<'a>(
        &'a self,
        voters: &'a [NodeId],
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(), AppendError>> {
        Box::pin(async move {
            let voters: BTreeSet<u64> = voters.iter().map(|voter| voter.get()).collect();
            let change = Change::ReplaceAllVoters(voters.clone());
            let are_voters = move |members: &Membership| match &members.get_joint_config()[..] {
                [only] => *only == voters,
                _ => false,
            };
            self.change_members(change, are_voters, timeout).await
        })
    }

    /// Removes a learner from the group. Must be called on the leader. Does nothing if the node is
    /// not a member.
    ///
    /// # Errors
    /// Returns an error if the node is a voter, this replica is not the leader, or the timeout
    /// expires. After a timeout, the change may still take effect.
    pub fn remove_learner(
        &self,
        node: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<(), AppendError>> {
        Box::pin(async move {
            let node = node.get();
            let change = Change::RemoveNodes(BTreeSet::from([node]));
            let is_gone = move |members: &Membership| members.get_node(&node).is_none();
            self.change_members(change, is_gone, timeout).await
        })
    }

    async fn change_members(
        &self,
        change: Change,
        is_done: impl Fn(&Membership) -> bool,
        timeout: Duration,
    ) -> Result<(), AppendError> {
        let deadline = Instant::now() + timeout;
        let changing = async {
            loop {
                let (mut raft_handle, _) = self.leading_instance().await?;
                self.confirm_quorum(&raft_handle, deadline).await?;
                let done = {
                    let server = raft_handle.server.borrow_watched();
                    let done = is_done(server.membership_config.membership());
                    (!is_changing(&server)).then_some(done)
                };
                match done {
                    Some(true) => return Ok(()),
                    Some(false) => match self.propose_change(&raft_handle, change.clone()).await {
                        Some(result) => {
                            result?;
                            // The caller must see the change when it reads the members next.
                            let mut server = raft_handle.server.clone();
                            while !is_done(server.borrow_watched().membership_config.membership())
                                && raft_handle.leading().is_ok()
                                && server.changed().await.is_ok()
                            {}
                            return Ok(());
                        }
                        // Another change was proposed first.
                        None => tokio::time::sleep(CHANGE_RETRY_INTERVAL).await,
                    },
                    // Only one change can be in progress. Wait until it is committed.
                    None => {
                        while is_changing(&raft_handle.server.borrow_watched())
                            && raft_handle.leading().is_ok()
                        {
                            let ended = raft_handle.server.changed().await.is_err();
                            if ended {
                                return Err(self.proposal_error(ProposalFailure::Stopped));
                            }
                        }
                    }
                }
            }
        };
        match tokio::time::timeout_at(deadline, changing).await {
            Ok(result) => result,
            Err(_) => Err(AppendError::TimedOut(timeout)),
        }
    }

    /// Proposes a membership change. Returns `None` if another change prevented it.
    async fn propose_change(
        &self,
        raft_handle: &RaftHandle,
        change: Change,
    ) -> Option<Result<(), AppendError>> {
        let term = raft_handle.leading().ok()?.get();
        // A leader that has removed itself steps down only a moment later. Until then, openraft
        // still accepts membership changes from this leader, but also asserts that the leader is a
        // member.
        let members = raft_handle
            .server
            .borrow_watched()
            .membership_config
            .clone();
        if members
            .membership()
            .get_node(&raft_handle.node().get())
            .is_none()
        {
            return Some(Err(self.not_leader(None)));
        }
        let raft = raft_handle.raft.clone();
        // The change runs on its own task, so that it does not stop between its two steps if the
        // caller is cancelled.
        let changing = tokio::spawn(async move {
            let same_leader = Precondition::<TypeConfig>::CommittedLeaderId {
                committed_leader_id: term.into(),
            };
            if let Some(joint) = joint_step(members.membership(), &change) {
                let last_membership_log_id = *members.log_id();
                let same_members = Precondition::LastMembershipLogId {
                    last_membership_log_id,
                };
                let conditions = [same_leader.clone(), same_members];
                raft.append_membership(joint, EntryPayload::Blank, conditions)
                    .await?;
            }
            let changed = raft.change_membership_if(change, false, [same_leader]);
            changed.await.map(drop)
        });
        let refused = match changing.await {
            Ok(Ok(())) => return Some(Ok(())),
            Ok(Err(RaftError::APIError(refused))) => refused,
            Ok(Err(RaftError::Fatal(_))) | Err(_) => {
                return Some(Err(self.proposal_error(ProposalFailure::Stopped)));
            }
        };
        let error = match refused {
            ClientWriteError::PreconditionFailed(_)
            | ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            ) => {
                return None;
            }
            ClientWriteError::ForwardToLeader(to) => self.not_leader(to.leader_id.map(NodeId::new)),
            ClientWriteError::LogEntryDiscarded(_) => {
                self.proposal_error(ProposalFailure::Superseded)
            }
            ClientWriteError::ChangeMembershipError(error) => self.refused(error.to_string()),
        };
        Some(Err(error))
    }

    pub(crate) fn refused(&self, reason: String) -> AppendError {
        let key = self.key();
        AppendError::Refused { key, reason }
    }
}
