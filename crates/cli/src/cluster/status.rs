//! `quipu cluster status`.

use std::{
    io::{Write, stderr},
    time::Duration,
};

use anyhow::{Result, ensure};
use quipu_client::{
    Admin, Client, ClusterHealth, HealthProblem, ProblemKind, Subscriptions,
    monitor::StatisticsQuery,
    operations::{Activity, Resilience},
};
use quipu_notation::{Owners, blockers, problems, webhooks};
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::can_stop;
use crate::{
    connect::ConnectArgs,
    progress::{self, CatchUpBar},
    terminal::stdout,
    units::format_bytes,
};

/// The interval between health checks while waiting.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of problems in the text output.
const MAX_PROBLEMS: usize = 20;
/// How long the status waits for what does not decide the health.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(4);

/// The health is worth printing without these.
#[derive(Default)]
struct Details {
    activity: Activity,
    resilience: Option<Resilience>,
    owners: Owners,
    /// The problems of applications. They must not block scripts that wait for a healthy cluster.
    /// `None` if they are unknown.
    warnings: Option<Vec<String>>,
}

/// Prints the health of the cluster. With `wait`, first waits until the cluster is healthy, but no
/// longer than the given time.
///
/// # Errors
/// Returns an error if the cluster is not healthy or cannot be reached.
pub(super) async fn run(
    connect: &ConnectArgs,
    wait: Option<Duration>,
    ignores_bucket: bool,
    json: bool,
) -> Result<()> {
    let deadline = Instant::now() + wait.unwrap_or_default();
    let (mut was_contradicted, mut bar) = (false, CatchUpBar::default());
    let (health, ignored, details) = loop {
        let mut ignored = Vec::new();
        let (client, health) = match connect.connect().await {
            Ok(client) => {
                let ignored = ignores_bucket.then_some(&mut ignored);
                let health = check(&client.admin(), ignored).await;
                (Some(client), health)
            }
            Err(error) => (None, Err(error)),
        };
        let is_healthy = health.as_ref().is_ok_and(is_healthy);
        let is_last = Instant::now() + CHECK_INTERVAL > deadline;
        let waiting = match &health {
            Ok(_) => "the cluster is not healthy yet".to_owned(),
            Err(error) => format!("waiting: {error:#}").replace(char::is_control, " "),
        };
        if is_healthy || is_last {
            let (mut health, details) = (health?, details(connect).await);
            let leaderless = details
                .resilience
                .as_ref()
                .map_or(0, |it| it.leaderless_partitions);
            let is_contradicted = is_healthy && leaderless > 0;
            health
                .problems
                .extend(is_contradicted.then(|| lost_leaders(leaderless)));
            // Even without `wait`, a transfer of a leader gets the time of one more check.
            if !is_contradicted || is_last && was_contradicted {
                break (health, ignored, details);
            }
            was_contradicted = true;
        }
        match client {
            Some(client) => bar.show(&client, |_| true, &waiting).await?,
            None => progress::show(&waiting)?,
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    };
    progress::show("")?;
    for problem in problems::by_cause(&ignored, &details.owners)
        .iter()
        .take(MAX_PROBLEMS)
    {
        writeln!(stderr(), "warning: {}", problem.summary)?;
    }
    let mut out = stdout();
    if json {
        let mut object = to_json(&health);
        let resilience = &details.resilience;
        object["warnings"] = json!(details.warnings);
        object["activity"] = activity_to_json(&details.activity);
        object["survives"] = json!(resilience.as_ref().map(|it| it.survives.to_string()));
        object["why_not_more"] = json!(resilience.as_ref().map(|it| &it.reasons));
        object["node_states"] = resilience
            .iter()
            .flat_map(|it| &it.nodes)
            .map(can_stop::to_json)
            .collect();
        writeln!(out, "{object}")?;
    } else {
        print(&mut out, &health, &details)?;
    }
    let mut faults = health.problems;
    faults.retain(is_fault);
    let problems = problems::by_cause(&faults, &details.owners).len();
    ensure!(
        problems == 0,
        "the cluster is not healthy: {problems} problem(s)"
    );
    Ok(())
}

async fn details(connect: &ConnectArgs) -> Details {
    let Ok(client) = connect.connect().await else {
        return Details::default();
    };
    let operations = client.operations();
    let (activity, resilience, owners, warnings) = tokio::join!(
        operations.activity(),
        operations.resilience(),
        timeout(WARNINGS_TIMEOUT, Owners::read(&client)),
        timeout(WARNINGS_TIMEOUT, Box::pin(warnings(&client))),
    );
    Details {
        activity: activity.unwrap_or_default(),
        resilience: resilience.ok(),
        owners: owners.ok().and_then(Result::ok).unwrap_or_default(),
        warnings: warnings.ok().flatten(),
    }
}

/// Names the transactions that hold back groups, and the webhooks that deliver nothing.
async fn warnings(client: &Client) -> Option<Vec<String>> {
    let (transactions, subscriptions) = (client.transactions(), Subscriptions::new(client));
    let (open, all) = tokio::try_join!(transactions.open(), subscriptions.list()).ok()?;
    // The figures of all groups cost each node a measurement.
    if open.is_empty() && all.is_empty() {
        return Some(Vec::new());
    }
    let query = StatisticsQuery::default();
    let report = client.monitor().report(&query).await.ok()?;
    let blockers = blockers::find(client, &report.statistics.groups).await?;
    let broken = webhooks::broken(&subscriptions.list_disabled().await.ok()?, &report);
    let texts = blockers.iter().map(ToString::to_string);
    Some(
        texts
            .chain(broken.iter().map(ToString::to_string))
            .collect(),
    )
}

/// Returns the problem of the partitions that have lost their leaders between the check of the
/// health and that of the resilience.
fn lost_leaders(partitions: u32) -> HealthProblem {
    HealthProblem {
        kind: ProblemKind::NoLeader.into(),
        message: format!(
            "{partitions} partition(s) have no leader: an election may be in progress"
        ),
        ..HealthProblem::default()
    }
}

/// A warning about a certificate can last for weeks, and must not block scripts that wait for a
/// healthy cluster.
fn is_fault(problem: &HealthProblem) -> bool {
    problem.kind() != ProblemKind::NodeCertificate
}

fn is_healthy(health: &ClusterHealth) -> bool {
    !health.problems.iter().any(is_fault)
}

/// Nodes send these problems without a kind. A kind that this version does not know has a number.
fn take_bucket_problems(health: &mut ClusterHealth) -> Vec<HealthProblem> {
    let is_of_bucket = |it: &mut HealthProblem| {
        it.kind == i32::from(ProblemKind::Unspecified) && it.topic.is_empty()
    };
    health.problems.extract_if(.., is_of_bucket).collect()
}

/// Moves the problems with the bucket to `ignored`, if that is given.
async fn check(admin: &Admin, ignored: Option<&mut Vec<HealthProblem>>) -> Result<ClusterHealth> {
    let mut health = admin.check_health().await?;
    if let Some(ignored) = ignored {
        *ignored = take_bucket_problems(&mut health);
    }
    Ok(health)
}

fn to_json(health: &ClusterHealth) -> Value {
    let problems = health.problems.iter().map(|problem| {
        json!({
            "kind": problem.kind().as_str_name(),
            "node": (problem.node > 0).then_some(problem.node),
            "topic": (!problem.topic.is_empty()).then_some(&problem.topic),
            "partitions": problem.partitions,
            "message": problem.message,
            "waits_for": problem.waits_for,
        })
    });
    json!({
        "healthy": is_healthy(health),
        "cluster_id": health.cluster_id,
        "metadata_leader": (health.metadata_leader > 0).then_some(health.metadata_leader),
        "nodes": health.nodes,
        "partitions": health.partitions,
        "problems": problems.collect::<Value>(),
        "uneven_replicas": health.uneven_replicas,
        "uneven_leaders": health.uneven_leaders,
    })
}

fn activity_to_json(activity: &Activity) -> Value {
    let moves = activity.moves.iter().map(|it| {
        json!({
            "topic": it.topic,
            "partition": it.partition,
            "leaving": it.leaving,
            "joining": it.joining,
            "copied_bytes": it.copied_bytes,
            "total_bytes": it.total_bytes,
        })
    });
    json!({"moves": moves.collect::<Value>(), "notes": activity.notes, "maintenance": activity.maintenance})
}

fn print_activity(out: &mut impl Write, activity: &Activity) -> Result<()> {
    for node in &activity.maintenance {
        writeln!(out, "node {node} is in maintenance")?;
    }
    for note in &activity.notes {
        writeln!(out, "{note}")?;
    }
    if !activity.moves.is_empty() {
        let sizes = activity
            .moves
            .iter()
            .map(|it| (it.copied_bytes as f64, it.total_bytes as f64));
        let (copied, total) = sizes.fold((0.0, 0.0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        let (count, copied, total) = (
            activity.moves.len(),
            format_bytes(copied),
            format_bytes(total),
        );
        writeln!(
            out,
            "{count} partition(s) are moving: {copied} of {total} copied"
        )?;
    }
    Ok(())
}

fn print(out: &mut impl Write, health: &ClusterHealth, details: &Details) -> Result<()> {
    let leader = match health.metadata_leader {
        0 => "no node".to_owned(),
        node => format!("node {node}"),
    };
    writeln!(
        out,
        "cluster {}: {} node(s), {} partition(s), {leader} leads the metadata",
        health.cluster_id, health.nodes, health.partitions,
    )?;
    let problems = problems::by_cause(&health.problems, &details.owners);
    for problem in problems.iter().take(MAX_PROBLEMS) {
        writeln!(out, "{}", problem.summary)?;
        for effect in &problem.effects {
            writeln!(out, "  {effect}")?;
        }
    }
    for warning in details.warnings.iter().flatten().take(MAX_PROBLEMS) {
        writeln!(out, "warning: {warning}")?;
    }
    print_activity(out, &details.activity)?;
    let (replicas, leaders) = (health.uneven_replicas, health.uneven_leaders);
    // A node that is down or being replaced makes the load uneven too, and needs another remedy.
    if replicas + leaders > 0 && health.problems.is_empty() {
        writeln!(
            out,
            "the load is uneven: `quipu cluster rebalance` would move {replicas} replica(s) and {leaders} leader(s)"
        )?;
    }
    if let Some(Resilience {
        survives, reasons, ..
    }) = &details.resilience
    {
        writeln!(out, "the cluster survives {survives}")?;
        if health.nodes == 1 {
            writeln!(
                out,
                "  this is no fault: a single node has no copy elsewhere"
            )?;
        }
        for reason in reasons {
            writeln!(out, "  why not more: {reason}")?;
        }
    }
    match problems.len() {
        _ if is_healthy(health) => writeln!(out, "the cluster is healthy")?,
        count if count > MAX_PROBLEMS => {
            let more = count - MAX_PROBLEMS;
            writeln!(out, "{more} more problem(s): --json lists all")?;
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quipu_client::{ClusterHealth, HealthProblem, ProblemKind};

    fn printed(problems: Vec<HealthProblem>) -> String {
        let health = ClusterHealth {
            cluster_id: "c".to_owned(),
            metadata_leader: 2,
            nodes: 3,
            partitions: 7,
            problems,
            ..ClusterHealth::default()
        };
        let mut out = Vec::new();
        super::print(&mut out, &health, &super::Details::default()).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn partitions_with_one_problem_share_a_line() {
        let behind = HealthProblem {
            kind: ProblemKind::ReplicaBehind.into(),
            node: 3,
            topic: "orders".to_owned(),
            partitions: vec![0, 1, 2, 5, 7, 8],
            message: "the replica on node 3 is behind its leader".to_owned(),
            waits_for: Vec::new(),
        };
        let text = printed(vec![behind.clone()]);
        assert!(
            text.ends_with("\norders/0-2,5,7-8: the replica on node 3 is behind its leader\n"),
            "{text}"
        );
        let on_node = |node| HealthProblem {
            node,
            ..behind.clone()
        };
        let text = printed((1..=25).map(on_node).collect());
        assert!(
            text.ends_with("\n5 more problem(s): --json lists all\n"),
            "{text}"
        );
    }

    #[test]
    fn certificate_warning_leaves_the_cluster_healthy() {
        let text = printed(vec![HealthProblem {
            kind: ProblemKind::NodeCertificate.into(),
            node: 1,
            message: "expires soon".to_owned(),
            ..HealthProblem::default()
        }]);
        assert!(
            text.ends_with("node 1: expires soon\nthe cluster is healthy\n"),
            "{text}"
        );
    }

    #[test]
    fn ignoring_the_bucket_keeps_all_other_problems() {
        let problem = |kind| HealthProblem {
            kind,
            node: 1,
            ..HealthProblem::default()
        };
        let full = ProblemKind::NodeDiskFull.into();
        let mut health = ClusterHealth {
            problems: [0, full, 999].map(problem).into(),
            ..ClusterHealth::default()
        };
        assert_eq!(super::take_bucket_problems(&mut health), [problem(0)]);
        assert_eq!(health.problems, [full, 999].map(problem));
    }

    #[test]
    fn a_leader_that_is_lost_after_the_check_makes_the_cluster_unhealthy() {
        let text = printed(vec![super::lost_leaders(2)]);
        assert!(
            text.ends_with("\n2 partition(s) have no leader: an election may be in progress\n"),
            "{text}"
        );
    }

    #[test]
    fn only_a_cluster_without_problems_is_healthy() {
        assert!(printed(vec![]).ends_with("\nthe cluster is healthy\n"));
        let full = HealthProblem {
            kind: ProblemKind::NodeDiskFull.into(),
            node: 1,
            message: "no room".to_owned(),
            ..HealthProblem::default()
        };
        assert!(printed(vec![full]).ends_with("\nnode 1: no room\n"));
    }
}
