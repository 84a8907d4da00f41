//! Checks the health of a node, its replicas, and the partitions that it leads.

use std::{collections::BTreeSet, time::Duration};

use quipu_metadata::{Assignment, METADATA_KEY, NodeAddress, target_voters};
use quipu_model::{LeaderEpoch, NodeId, PartitionId, PartitionKey, RaftIndex};
use quipu_replication::Partition;
use tokio::time::Instant;

use super::{HealthChecker, cut_off_reason, problems::Problems, report::ProblemKind};

/// The maximum time for a replica to receive the records that its leader had when the check began.
/// A slower replica is reported as behind.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_POLL: Duration = Duration::from_millis(20);
/// The further pause for each replica that is behind. A returning node can have thousands.
const POLL_PER_REPLICA: Duration = Duration::from_micros(50);

/// The health report of a node.
#[derive(Debug, Default)]
pub(super) struct NodeHealth {
    pub problems: Problems,
    /// The partitions that the node leads with a quorum, with their sets of voters.
    pub led: Vec<(PartitionKey, Vec<BTreeSet<NodeId>>)>,
    /// The followers on this node that no leader has found complete, with their topics.
    pub unverified: Vec<(String, Partition)>,
}

/// A problem of the node itself.
struct NodeProblem {
    kind: ProblemKind,
    message: String,
}

impl NodeProblem {
    /// Whether clients should use other nodes. A node with a full disk still serves reads, and a
    /// node with a wrong clock or a warning about its certificate serves all requests. Clients that
    /// hold all memory would follow the others to the next node, so they make no node unready.
    fn stops_service(&self) -> bool {
        !matches!(
            self.kind,
            ProblemKind::NodeDiskFull
                | ProblemKind::NodeOutOfMemory
                | ProblemKind::NodeClockDiffers
                | ProblemKind::NodeCertificate
        )
    }
}

/// Returns the reason why the node does not serve clients or cannot replace another node yet.
pub fn not_ready_reason(checker: &HealthChecker) -> Option<String> {
    // The status of the cluster names the missing nodes itself, and a node that has not joined yet
    // has a more exact reason.
    if *checker.node.ready.borrow()
        && let Some(reason) = cut_off_reason(&checker.node)
    {
        return Some(reason);
    }
    let mut problems = own_problems(checker).into_iter();
    let problem = problems.find(NodeProblem::stops_service);
    problem
        .map(|problem| problem.message)
        .or_else(|| checker.lacks.borrow().clone())
}

/// Returns the most severe problem of the node itself.
pub fn most_severe_problem(checker: &HealthChecker) -> Option<String> {
    let first = own_problems(checker).into_iter().next();
    first.map(|problem| problem.message)
}

/// Returns the problems of the node itself, the most severe first.
fn own_problems(checker: &HealthChecker) -> Vec<NodeProblem> {
    let mut problems = Vec::new();
    let mut add = |kind, message: String| problems.push(NodeProblem { kind, message });
    if let Some(failure) = checker.stores.failure() {
        add(ProblemKind::NodeDiskFailed, failure.to_string());
    }
    if let Some(reason) = out_of_service(checker) {
        // A rejected node may be the missing voter, or the leader that this node still remembers.
        let reason = checker.node.node_addresses.with_rejections(&reason);
        add(ProblemKind::NodeNotReady, reason);
    }
    for (memory, requests) in [
        (&checker.produce_memory, "produce"),
        (&checker.fetch_memory, "fetch"),
    ] {
        if memory.is_starved() {
            add(
                ProblemKind::NodeOutOfMemory,
                format!(
                    "no {requests} request is served, because requests in flight hold all memory for them"
                ),
            );
        }
    }
    if let Some(reason) = checker.replicator.disk_full_error() {
        add(ProblemKind::NodeDiskFull, reason);
    }
    if let Some(problem) = checker.node.clock.problem() {
        add(ProblemKind::NodeClockDiffers, problem.to_string());
    }
    for warning in checker
        .transport_security
        .iter()
        .flat_map(|it| it.warnings())
    {
        add(ProblemKind::NodeCertificate, warning);
    }
    problems
}

/// Returns the reason why the node is not an active member of its cluster, or `None` if it is.
pub(super) fn out_of_service(checker: &HealthChecker) -> Option<String> {
    let topics = checker.node.table.snapshot();
    let starting: usize = topics.values().map(|topic| topic.not_attempted()).sum();
    if checker.node.stop.is_cancelled() {
        Some("shutting down".to_owned())
    } else if *checker.node.removed.borrow() {
        Some("the node was removed from the cluster: it may be shut down".to_owned())
    } else if let Some(lost) = checker.node.obstacle() {
        Some(format!("the node cannot join its cluster: {lost}"))
    } else if checker.node.metadata_leader().is_none() {
        Some("the metadata partition has no known leader".to_owned())
    } else if !*checker.node.ready.borrow() {
        Some("the node is not registered with its cluster yet".to_owned())
    } else if starting > 0 {
        Some(format!("{starting} partitions are starting"))
    } else {
        None
    }
}

/// Returns all members of the cluster: the registered nodes, and voters of the metadata partition
/// that never registered.
pub(super) fn members(checker: &HealthChecker) -> Vec<NodeAddress> {
    let image = checker.node.metadata.image();
    let mut members: BTreeSet<NodeId> = image.nodes.keys().copied().collect();
    members.extend(
        checker
            .node
            .metadata_voters()
            .difference(&image.removed_nodes),
    );
    let members = members.into_iter();
    members
        .map(|id| checker.node.node_addresses.address_or_empty(id))
        .collect()
}

/// Checks this node, its replicas, and the partitions that it leads. This takes up to
/// [`CATCH_UP_TIMEOUT`] if a replica is behind, and much less otherwise.
pub(super) async fn check_node(checker: &HealthChecker) -> NodeHealth {
    let mut health = NodeHealth::default();
    for problem in own_problems(checker) {
        let NodeProblem { kind, message } = problem;
        health.problems.add_node(kind, checker.node.id, message);
    }
    // These do not stop the node's service, and released clients know no kind for them.
    let delays = checker.replicator.timing().lasting_delays();
    let slowness = delays.and_then(|it| super::slowness::describe(checker.node.id, it));
    let of_budgets = checker.budgets.problems().await;
    let others = checker.tiering.problems().into_iter().chain(slowness);
    for message in others.chain(of_budgets) {
        health
            .problems
            .add_node(ProblemKind::Unknown, checker.node.id, message);
    }
    let members = members(checker);
    for other in members
        .iter()
        .filter(|other| !checker.node.node_addresses.is_reachable(other.id))
    {
        let (kind, message) = match checker.node.node_addresses.rejection(other.id) {
            Some(reason) => (ProblemKind::NodeRejected, reason),
            None => {
                let message = format!(
                    "node {} does not reach {other}: restore the network between them",
                    checker.node.id
                );
                (ProblemKind::NodeUnreachable, message)
            }
        };
        health.problems.add_node(kind, other.id, message);
    }
    let members: Vec<_> = members.iter().map(|member| member.id).collect();
    let followers = check_replicas(checker, &members, &mut health);
    let (reached, cut_off): (Vec<_>, Vec<_>) = followers
        .into_iter()
        .partition(|follower| checker.node.node_addresses.is_reachable(follower.node));
    let behind = wait_for_followers(reached, &mut health.unverified).await;
    for follower in cut_off.into_iter().chain(behind) {
        let Follower {
            topic, key, node, ..
        } = follower;
        let message = format!("the replica on node {node} is behind its leader");
        let place = (topic.as_str(), key.partition);
        let kind = ProblemKind::ReplicaBehind;
        health
            .problems
            .add_partition(kind, Some(node), place, message);
    }
    health
}

/// A follower of a partition that this node leads. It must catch up to `last` to pass the check.
struct Follower {
    topic: String,
    key: PartitionKey,
    leader: Partition,
    node: NodeId,
    /// The leader's last entry when the check began.
    last: Option<RaftIndex>,
}

impl Follower {
    fn is_behind(&self) -> bool {
        let progress = self.leader.progress();
        let mut own = progress.iter().filter(|other| other.node == self.node);
        !own.any(|other| other.matched >= self.last)
    }
}

/// Checks all replicas on this node. Returns the followers of the partitions that it leads.
fn check_replicas(
    checker: &HealthChecker,
    members: &[NodeId],
    health: &mut NodeHealth,
) -> Vec<Follower> {
    let mut followers = Vec::new();
    for entry in checker.node.table.snapshot().values() {
        let topic = entry.topic.name.as_str();
        let problems = &mut health.problems;
        let mut add = |kind, partition: PartitionId, message| {
            let node = (kind != ProblemKind::PartitionMoving).then_some(checker.node.id);
            problems.add_partition(kind, node, (topic, partition), message);
        };
        for (partition, error) in entry.failed() {
            let message = format!(
                "the replica on node {} did not start: {error}",
                checker.node.id
            );
            add(ProblemKind::ReplicaFailed, partition, message);
        }
        for (assignment, running) in entry.assigned() {
            let replica = &running.partition;
            let key = replica.key();
            if let Some(cause) = replica.compaction_stall() {
                let node = checker.node.id;
                let message =
                    format!("the compaction on node {node} has failed for ten minutes: {cause}");
                add(ProblemKind::Unknown, key.partition, message);
            }
            if let Some(repair_status) = replica.repair_status() {
                add(ProblemKind::ReplicaCorrupt, key.partition, repair_status);
            } else if replica.is_restoring() {
                add(
                    ProblemKind::NoLeader,
                    key.partition,
                    "the partition is being restored".to_owned(),
                );
            } else if !replica.is_leader() {
                let (leader, epoch) = replica.leader();
                // A restarted replica may not have received a message from its leader yet.
                let is_announced = |(node, announced): (NodeId, LeaderEpoch)| {
                    announced >= epoch && checker.node.node_addresses.is_reachable(node)
                };
                let is_known =
                    leader.is_some() || checker.node.leaders.leader(key).is_some_and(is_announced);
                // An idle replica remembers a lost leader until its turn for an election.
                let is_lost = leader.is_none_or(|it| !checker.node.node_addresses.is_reachable(it))
                    && checker.node.unreached_quorum(replica).is_some();
                if !is_known || is_lost {
                    let message =
                        format!("the replica on node {} knows no leader", checker.node.id);
                    add(ProblemKind::NoLeader, key.partition, message);
                }
                let is_member = key == METADATA_KEY
                    || replica.members().borrow().voters.contains(&checker.node.id)
                    || !assignment.joining.contains(&checker.node.id);
                if is_member && !replica.is_verified() {
                    health.unverified.push((topic.to_owned(), replica.clone()));
                }
            } else if let Err(message) = check_quorum(checker, replica) {
                add(ProblemKind::NoLeader, key.partition, message);
            } else {
                let voter_sets = replica.voter_sets();
                if is_moving(checker, assignment, replica) {
                    let message = "the partition is being moved to other nodes".to_owned();
                    add(ProblemKind::PartitionMoving, key.partition, message);
                }
                let wanted = if key == METADATA_KEY {
                    members
                } else {
                    &assignment.replicas[..]
                };
                let last = replica.progress().first().and_then(|other| other.last);
                let settled = wanted
                    .iter()
                    .filter(|node| !assignment.joining.contains(node));
                let mut others: BTreeSet<_> = settled
                    .chain(voter_sets.iter().flatten())
                    .copied()
                    .collect();
                others.remove(&checker.node.id);
                health.led.push((key, voter_sets));
                followers.extend(others.iter().map(|node| Follower {
                    topic: topic.to_owned(),
                    key,
                    leader: replica.clone(),
                    node: *node,
                    last,
                }));
            }
        }
    }
    followers
}

/// Checks that a quorum follows the leader on this node.
///
/// # Errors
/// Returns the problem if no quorum is known to follow the leader.
fn check_quorum(checker: &HealthChecker, leader: &Partition) -> Result<(), String> {
    if let Some(lost) = checker.node.unreached_quorum(leader) {
        return Err(lost.to_string());
    }
    match leader.has_quorum() && leader.leadership().borrow().ready {
        true => Ok(()),
        false => Err(format!(
            "no quorum follows the leader on node {}",
            checker.node.id
        )),
    }
}

/// Whether the members of the group are changing or differ from the assignment.
fn is_moving(checker: &HealthChecker, assignment: &Assignment, leader: &Partition) -> bool {
    if leader.key() == METADATA_KEY {
        let (node, sets) = (&checker.node, leader.voter_sets());
        let is_reachable = |it| node.node_addresses.is_reachable(it);
        return sets != [target_voters(&node.metadata.image(), &sets, is_reachable)];
    }

    let members = leader.members().borrow().clone();
    let wanted: BTreeSet<NodeId> = assignment.replicas.iter().copied().collect();
    let as_assigned = members.voters == wanted && members.learners.is_empty();
    members.changing || assignment.is_moving() || !as_assigned
}

/// Waits until the followers have the entries that their leaders had, for at most
/// [`CATCH_UP_TIMEOUT`]. Returns the followers that are still behind.
async fn wait_for_followers(
    mut followers: Vec<Follower>,
    unverified: &mut Vec<(String, Partition)>,
) -> Vec<Follower> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        followers.retain(Follower::is_behind);
        unverified.retain(|(_, replica)| !replica.is_verified());
        if (followers.is_empty() && unverified.is_empty()) || Instant::now() >= deadline {
            return followers;
        }
        let pause = POLL_PER_REPLICA.mul_f64((followers.len() + unverified.len()) as f64);
        tokio::time::sleep_until(deadline.min(Instant::now() + CATCH_UP_POLL + pause)).await;
    }
}
