//! Tests of a node that rejoins a group with an empty disk. It has lost its votes and entries, so
//! the group must not rely on them.

use std::{sync::Arc, time::Duration};

use futures::StreamExt;
use quipu_model::{LogId, NodeId, RaftIndex, Term, Vote};
use quipu_storage::LogEntry;

use super::{super::TEST_TIMEOUT, Cluster, node};
use crate::{AppendRequest, AppendResponse, Partition, StableMembership, StartMode, VoteRequest};

/// Longer than a voter without a leader waits before it campaigns.
const CAMPAIGN_TIME: Duration = Duration::from_secs(2);

/// A group in which a replica moved to node 4 while another replica was cut off. The node that the
/// replica left has rejoined with an empty disk.
struct ReassignedGroup {
    cluster: Cluster,
    left: NodeId,
    missed: NodeId,
    /// The last entry in the log of the replica that missed the reassignment.
    old: Option<LogId>,
    stable_membership: StableMembership,
}

impl ReassignedGroup {
    async fn start() -> Self {
        let mut cluster = Cluster::start().await;
        cluster.fill(0, 20).await;
        // The leader of the first term must not be the one that performs the reassignment.
        let [next, _] = cluster.followers().await;
        let (_, leader) = cluster.leader().await;
        leader.transfer_leader(next, TEST_TIMEOUT).await.unwrap();
        cluster
            .partition(next)
            .wait_leader(TEST_TIMEOUT)
            .await
            .unwrap();
        cluster.fill(20, 40).await;
        cluster.assert_replicas_equal(&[1, 2, 3], 0, 40).await;
        let mut others = [1, 2, 3].map(node).into_iter().filter(|n| *n != next);
        let (left, missed) = (others.next().unwrap(), others.next().unwrap());
        cluster.cut_off(missed);
        let old = cluster.partition(missed).log().state().last;
        cluster.add(node(4), StartMode::Join(None)).await;
        let leader = cluster.partition(next);
        leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
        let voters = [next, missed, node(4)];
        leader.change_voters(&voters, TEST_TIMEOUT).await.unwrap();
        cluster.fill(40, 60).await;
        let stable_membership = cluster
            .partition(next)
            .stable_membership(&voters.into(), TEST_TIMEOUT)
            .await;
        let stable_membership = stable_membership.unwrap().unwrap();
        let gone = cluster.members.remove(&left).unwrap();
        gone.partition.shutdown().await;
        gone.store.close().unwrap();
        cluster
            .add(left, StartMode::Join(Some(stable_membership)))
            .await;
        Self {
            cluster,
            left,
            missed,
            old,
            stable_membership,
        }
    }

    fn returned_replica(&self) -> &Partition {
        self.cluster.partition(self.left)
    }

    /// Returns a vote request of the replica that missed the reassignment, in a term later than all
    /// others.
    fn vote_request(&self) -> VoteRequest {
        let candidate = Vote {
            term: Term::new(self.stable_membership.leader.term.get() + 50),
            node: self.missed,
            committed: false,
        };
        let (last, transfer) = (self.old, true);
        VoteRequest {
            candidate,
            last,
            transfer,
        }
    }

    async fn assert_vote_refused(&self) {
        let returned_replica = self.returned_replica();
        let vote = returned_replica
            .receive_vote(self.vote_request())
            .await
            .unwrap();
        let pre_vote = returned_replica
            .receive_pre_vote(self.vote_request())
            .await
            .unwrap();
        for answer in [vote, pre_vote] {
            assert!(!answer.granted);
        }
    }

    /// Returns the entries that the log contained before the reassignment.
    fn old_entries(&self) -> Vec<LogEntry> {
        let log = self
            .cluster
            .partition(self.stable_membership.leader.node)
            .log();
        let end = self.old.unwrap().index.get() + 1;
        let entries = log.entries(RaftIndex::new(0), RaftIndex::new(end), 1 << 20);
        entries.unwrap()
    }

    async fn append(&self, leader: Vote) -> AppendResponse {
        let mut entries = self.old_entries();
        entries.retain(|entry| entry.id.term <= leader.term);
        let request = AppendRequest {
            leader,
            previous: None,
            committed: None,
            entries,
        };
        let requests = futures::stream::iter([request]).boxed();
        let answer = self
            .returned_replica()
            .receive_appends(requests)
            .next()
            .await
            .unwrap();
        answer.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn returned_replica_cannot_vote_until_caught_up() {
    let mut moved = ReassignedGroup::start().await;
    moved.assert_vote_refused().await;
    let member = moved.cluster.members.remove(&moved.left).unwrap();
    member.partition.shutdown().await;
    member.store.close().unwrap();
    let disk = Arc::new(member.disk.fork(7));
    disk.crash();
    let cluster = &mut moved.cluster;
    cluster.run(moved.left, disk, StartMode::Join(None)).await;
    moved.assert_vote_refused().await;
    let leader = moved.cluster.partition(moved.stable_membership.leader.node);
    leader.add_learner(moved.left, TEST_TIMEOUT).await.unwrap();
    moved
        .cluster
        .assert_replicas_equal(&[4, moved.left.get()], 0, 60)
        .await;
    // The replica may vote again, but the candidate's log is older than its own.
    moved.assert_vote_refused().await;
    let voters = [node(4), moved.left];
    leader.change_voters(&voters, TEST_TIMEOUT).await.unwrap();
    moved.cluster.heal();
    moved.cluster.cut_off(moved.stable_membership.leader.node);
    moved.cluster.fill(60, 80).await;
    moved
        .cluster
        .assert_replicas_equal(&[4, moved.left.get()], 0, 80)
        .await;
    moved.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn returned_replica_rejects_leaders_of_old_terms() {
    let moved = ReassignedGroup::start().await;
    let leader = Vote {
        term: Term::new(moved.stable_membership.leader.term.get() - 1),
        node: moved.missed,
        committed: true,
    };
    let answer = moved.append(leader).await;
    assert_eq!(
        answer,
        AppendResponse::HigherVote(moved.stable_membership.leader)
    );
    assert_eq!(moved.returned_replica().log().state().last, None);
    moved.cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn returned_replica_does_not_campaign() {
    let moved = ReassignedGroup::start().await;
    let answer = moved.append(moved.stable_membership.leader).await;
    assert_eq!(answer, AppendResponse::Matched(moved.old));
    // The replica learns the old members from its log a little after it has stored the entries.
    let mut members = moved.returned_replica().members();
    let votes = members.wait_for(|members| members.voters.contains(&moved.left));
    tokio::time::timeout(TEST_TIMEOUT, votes)
        .await
        .unwrap()
        .unwrap();
    // Only the replica that missed the reassignment is reachable. It would vote for the replica
    // that rejoined.
    moved.cluster.heal();
    for other in [moved.stable_membership.leader.node, node(4)] {
        moved.cluster.cut_off(other);
    }
    assert!(
        moved
            .returned_replica()
            .wait_leader(CAMPAIGN_TIME)
            .await
            .is_err()
    );
    moved.cluster.stop().await;
}
