//! Collects the confirmed progress of all replicas for [`assess`].

use std::time::Duration;

use futures::future::{join, join_all};
use quipu_metadata::{MetadataImage, Progress, Resilience, assess};
use quipu_model::{NodeId, PartitionId, PartitionKey, TopicId, TopicName};
use quipu_proto::peer::v1::CheckNodeResponse;
use tokio::time::{Instant, sleep};

use super::{
    HealthChecker,
    cluster::{fetch_report, report},
    node::{members, out_of_service},
    report::{HealthProblem, ProblemKind},
};
use crate::voter_sets;

const MIN_CHECK_BACKOFF: Duration = Duration::from_millis(100);
const MAX_CHECK_BACKOFF: Duration = Duration::from_secs(1);
/// The further pause for each replica on this node, because a check visits them all.
const BACKOFF_PER_REPLICA: Duration = Duration::from_micros(20);
/// A partition that cannot elect a leader or grow must not take all of its nodes out of service.
const AWAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Asks all reachable members what the cluster survives.
pub async fn check_resilience(checker: &HealthChecker) -> Resilience {
    check_with(checker, report(checker)).await
}

/// Like [`check_resilience`], for a caller that checks this node itself.
pub(super) async fn check_with(
    checker: &HealthChecker,
    own: impl Future<Output = CheckNodeResponse>,
) -> Resilience {
    // A later image could contain a new topic that the reports lack.
    let (node, image) = (&checker.node, checker.node.metadata.image());
    let mut members = members(checker);
    members.retain(|it| it.id != node.id && node.node_addresses.is_reachable(it.id));
    let (own, others) = join(
        own,
        join_all(members.iter().map(|it| fetch_report(checker, it))),
    )
    .await;
    let mut progress = Progress {
        metadata_voters: node.metadata_voters(),
        ..Progress::default()
    };
    // A connected member that is slow to answer can be the leader that would object.
    for (member, _) in members.iter().zip(&others).filter(|it| it.1.is_err()) {
        progress.running.insert(member.id);
        progress.impaired.insert(member.id);
    }
    for report in others.into_iter().flatten().chain([own]) {
        add_report(&mut progress, &image, report);
    }
    assess(&image, &progress)
}

/// Waits until this node carries its part of the cluster, and publishes what it lacks until then.
pub async fn wait_until_caught_up(checker: &HealthChecker) {
    let (node, mut backoff) = (&checker.node, MIN_CHECK_BACKOFF);
    let mut deadline = Instant::now() + AWAIT_TIMEOUT;
    while checker.lacks.borrow().is_some() {
        // A replica that has not started reports nothing. A check would delay the comparisons.
        if out_of_service(checker).is_none()
            && !checker.replicator.is_comparing()
            && let Some(own) = check_resilience(checker).await.nodes.remove(&node.id)
        {
            if own.awaits.is_none() {
                deadline = Instant::now() + AWAIT_TIMEOUT;
            }
            let awaited = own.awaits.filter(|_| Instant::now() < deadline);
            checker.lacks.send_replace(own.lacks.or(awaited));
            backoff = MAX_CHECK_BACKOFF.min(backoff + MIN_CHECK_BACKOFF);
            let topics = node.table.snapshot();
            let replicas = topics.values().flat_map(|it| it.running()).count();
            backoff += BACKOFF_PER_REPLICA.mul_f64(replicas as f64);
        }
        sleep(backoff).await;
    }
}

fn add_report(progress: &mut Progress, image: &MetadataImage, report: CheckNodeResponse) {
    progress.running.insert(NodeId::new(report.node_id));
    for led in report.led {
        let Ok(topic) = led.topic_id[..].try_into().map(TopicId::from_bytes) else {
            continue;
        };
        for partition in led.partitions.into_iter().map(PartitionId::new) {
            let group = progress
                .groups
                .entry(PartitionKey { topic, partition })
                .or_default();
            group.is_led = true;
            group.voter_sets.extend(voter_sets::decode(&led.voter_sets));
        }
    }
    for problem in report.problems.into_iter().map(HealthProblem::from) {
        add_problem(progress, image, &problem);
    }
}

fn add_problem(progress: &mut Progress, image: &MetadataImage, problem: &HealthProblem) {
    let topic = TopicName::new(&problem.topic)
        .ok()
        .and_then(|it| image.topic(&it));
    let keys = problem.partitions.iter().filter_map(|it| {
        Some(PartitionKey {
            topic: topic?.id,
            partition: *it,
        })
    });
    let groups = &mut progress.groups;
    match problem.kind {
        ProblemKind::ReplicaBehind => {
            keys.for_each(|key| groups.entry(key).or_default().behind.extend(problem.node))
        }
        ProblemKind::ReplicaFailed | ProblemKind::ReplicaCorrupt => {
            keys.for_each(|key| groups.entry(key).or_default().broken.extend(problem.node))
        }
        ProblemKind::NodeUnreachable
        | ProblemKind::NodeRejected
        | ProblemKind::NodeNotReady
        | ProblemKind::NodeDiskFailed
        | ProblemKind::NodeDiskFull => progress.impaired.extend(problem.node),
        ProblemKind::Unknown
        | ProblemKind::NodeDraining
        | ProblemKind::NodeOutOfMemory
        | ProblemKind::NoLeader
        | ProblemKind::PartitionMoving
        | ProblemKind::TooFewReplicas
        | ProblemKind::NodeClockDiffers
        | ProblemKind::NodeCertificate => {}
    }
}
