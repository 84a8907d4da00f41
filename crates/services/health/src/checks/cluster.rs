//! The health of the cluster, collected from the reports of its members.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use quipu_metadata::{BrokerError, MetadataImage, NodeAddress, NodeState, QuorumLost, Shortage};
use quipu_model::{NodeId, PartitionId, PartitionKey};
use quipu_node::plan;
use quipu_proto::peer::v1::{
    CheckNodeRequest, CheckNodeResponse, LedPartitions, health_client::HealthClient,
};
use tokio::time::{Instant, timeout_at};

use super::{
    HealthChecker,
    node::{NodeHealth, check_node, members},
    problems::Problems,
    report::{ClusterHealth, HealthProblem, ProblemKind},
};
use crate::voter_sets;

/// The time limit for a member's report. The member itself waits up to two seconds for replicas
/// that are behind.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for a member whose heartbeats are missing too. A hung node would otherwise hold up
/// each check for the whole time.
const SILENT_REPORT_TIMEOUT: Duration = Duration::from_millis(2500);

/// The report of a member, or the reason why there is none.
pub(super) type Report = Result<CheckNodeResponse, NoReport>;

#[derive(Clone, Debug)]
pub(super) enum NoReport {
    Unreachable(String),
    /// The node with this id has the address of the member.
    Displaced(u64),
}

impl fmt::Display for NoReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // The number of an error says nothing that its text does not.
            Self::Unreachable(cause) => {
                f.write_str(cause.split(" (os error ").next().unwrap_or(cause))
            }
            Self::Displaced(node) => write!(f, "node {node} responds at this address"),
        }
    }
}

/// Checks all members and all partitions.
///
/// # Errors
/// Returns an error if this node has not joined the cluster yet or was removed from it.
pub async fn check_cluster(checker: &HealthChecker) -> Result<ClusterHealth, BrokerError> {
    checker.node.check_ready()?;
    // Load the image before collecting the reports. A later image could contain a new topic that
    // the reports lack.
    let image = checker.node.metadata.image();
    let members = members(checker);
    let reports = join_all(members.iter().map(|member| fetch_report(checker, member))).await;
    let reports: Vec<_> = members.iter().cloned().zip(reports).collect();
    let moves = plan(Arc::clone(&image), false).await?;
    let topics = image.topics();
    let partitions: usize = topics.map(|topic| topic.assignments.len()).sum();
    Ok(ClusterHealth {
        cluster_id: image.cluster_id,
        metadata_leader: checker.node.metadata_leader(),
        nodes: members.len() as u32,
        partitions: partitions as u32,
        problems: find_problems(
            &image,
            &Vec::from_iter(checker.node.metadata_voters()),
            reports,
        ),
        uneven_replicas: moves.iter().map(|planned| planned.copies() as u32).sum(),
        uneven_leaders: moves
            .iter()
            .filter(|planned| planned.changes_leader())
            .count() as u32,
    })
}

pub(super) async fn fetch_report(checker: &HealthChecker, member: &NodeAddress) -> Report {
    if member.id == checker.node.id {
        return Ok(report(checker).await);
    }
    let limit = match checker.node.node_addresses.is_reachable(member.id) {
        true => REPORT_TIMEOUT,
        false => SILENT_REPORT_TIMEOUT,
    };
    let deadline = Instant::now() + limit;
    let channel = checker
        .node
        .peers
        .connect(&member.address, deadline)
        .await
        .map_err(NoReport::Unreachable)?;
    let mut client = HealthClient::new(channel);
    let report = timeout_at(deadline, client.check_node(CheckNodeRequest {}))
        .await
        .map_err(|_| NoReport::Unreachable(format!("no response within {limit:?}")))?
        .map_err(|status| NoReport::Unreachable(status.message().to_owned()))?
        .into_inner();
    if report.node_id != member.id.get() {
        return Err(NoReport::Displaced(report.node_id));
    }
    Ok(report)
}

/// Returns the report of this node.
pub(super) async fn report(checker: &HealthChecker) -> CheckNodeResponse {
    encode(checker.node.id, check_node(checker).await)
}

pub(super) fn encode(node: NodeId, mut health: NodeHealth) -> CheckNodeResponse {
    for (topic, replica) in &health.unverified {
        let message = format!("the replica on node {node} is behind its leader");
        let place = (topic.as_str(), replica.key().partition);
        health
            .problems
            .add_partition(ProblemKind::ReplicaBehind, Some(node), place, message);
    }
    let mut led: BTreeMap<_, Vec<u32>> = BTreeMap::new();
    for (PartitionKey { topic, partition }, sets) in health.led {
        led.entry((topic, sets)).or_default().push(partition.get());
    }
    let led = led
        .into_iter()
        .map(|((topic, sets), partitions)| LedPartitions {
            voter_sets: voter_sets::encode(&sets),
            topic_id: topic.as_bytes().to_vec().into(),
            partitions,
        });
    CheckNodeResponse {
        node_id: node.get(),
        problems: Vec::<HealthProblem>::from(health.problems)
            .into_iter()
            .map(Into::into)
            .collect(),
        led: led.collect(),
    }
}

/// Returns all problems of the cluster, given the reports of its members.
fn find_problems(
    image: &MetadataImage,
    metadata_voters: &[NodeId],
    reports: Vec<(NodeAddress, Report)>,
) -> Vec<HealthProblem> {
    let mut problems = Problems::default();
    let mut unreachable = BTreeMap::new();
    let mut led: BTreeMap<Vec<u8>, BTreeSet<u32>> = BTreeMap::new();
    let (mut reported, mut displaced) = (Vec::new(), BTreeSet::new());
    for (member, report) in reports {
        match report {
            Err(reason) => {
                let NodeAddress { id, address } = &member;
                let message = format!(
                    "node {id} is unreachable ({address}): {reason}; start it, or restore the network"
                );
                problems.add_node(ProblemKind::NodeUnreachable, member.id, message);
                displaced.extend(matches!(reason, NoReport::Displaced(_)).then_some(member.id));
                unreachable.insert(member.id, member);
            }
            Ok(report) => {
                reported.extend(report.problems.into_iter().map(HealthProblem::from));
                for topic in report.led {
                    let partitions = led.entry(topic.topic_id.to_vec()).or_default();
                    partitions.extend(topic.partitions);
                }
            }
        }
    }
    for (node, known) in &image.nodes {
        if known.draining {
            let message = format!(
                "node {node} is being decommissioned: `quipu cluster decommission {node}` finishes this, and --cancel ends it"
            );
            problems.add_node(ProblemKind::NodeDraining, *node, message);
        }
    }
    let rejected: BTreeSet<_> = reported
        .iter()
        .filter(|problem| problem.kind == ProblemKind::NodeRejected)
        .filter_map(|problem| problem.node)
        .collect();
    let mut leaderless = BTreeSet::new();
    for topic in image.topics() {
        let led = led.get(&topic.id.as_bytes()[..]);
        for (number, assignment) in (0..).zip(topic.assignments.iter()) {
            if led.is_some_and(|led| led.contains(&number)) {
                continue;
            }
            let name = topic.name.as_str();
            leaderless.insert((name, number));
            let missing = |node| unreachable.get(&node).cloned();
            let lost = match topic.is_cluster_metadata() {
                true => QuorumLost::check(metadata_voters, missing),
                false => QuorumLost::of_leaderless(assignment, missing),
            };
            let mut waits_for = match &lost {
                None => Vec::new(),
                Some(_) if topic.is_cluster_metadata() => metadata_voters.to_vec(),
                Some(_) => assignment.holders().collect(),
            };
            waits_for.retain(|node| unreachable.contains_key(node));
            waits_for.sort_unstable();
            let message = lost.map_or_else(
                || "no leader with a quorum: an election may be in progress".to_owned(),
                |lost| {
                    let lost = lost.with_rejected(|node| rejected.contains(&node));
                    format!("no leader: {lost}")
                },
            );
            problems.add(HealthProblem {
                kind: ProblemKind::NoLeader,
                node: None,
                topic: name.to_owned(),
                partitions: vec![PartitionId::new(number)],
                message,
                waits_for,
            });
        }
    }
    for mut problem in reported {
        // The node is already listed as unreachable. Report it again only if it was rejected.
        // A rejoin has already followed the advice of that rejection.
        let has_rejoined = problem.node.is_some_and(|it| {
            displaced.contains(&it) || image.node_state(it) == Some(NodeState::Replaced)
        });
        let is_listed = problem
            .node
            .is_some_and(|node| unreachable.contains_key(&node));
        if is_listed && (has_rejoined || problem.kind != ProblemKind::NodeRejected) {
            continue;
        }
        if matches!(
            problem.kind,
            ProblemKind::NoLeader | ProblemKind::ReplicaBehind
        ) {
            let topic = problem.topic.as_str();
            problem
                .partitions
                .retain(|number| !leaderless.contains(&(topic, number.get())));
            if problem.partitions.is_empty() {
                continue;
            }
        }
        problems.add(problem);
    }
    add_shortages(image, &mut problems);
    problems.into()
}

fn add_shortages(image: &MetadataImage, problems: &mut Problems) {
    for (topic, key, assignment) in image.partitions() {
        let (name, count) = (topic.name.as_str(), assignment.replicas.len());
        let remedy = match image.shortage(topic, key) {
            None => continue,
            Some(Shortage::Growing) => "the cluster adds more as soon as it can".to_owned(),
            Some(Shortage::Unconfirmed) => format!(
                "run `quipu topic alter {name} --replication-factor 3`, or confirm the number with --replication-factor {count}"
            ),
        };
        let message = format!("{count} replica(s) survive no failure: {remedy}");
        let place = (name, key.partition);
        problems.add_partition(ProblemKind::TooFewReplicas, None, place, message);
    }
}

#[cfg(test)]
mod tests;
