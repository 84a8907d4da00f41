//! Runs the commands of the operations guide.

mod bucket;
mod config;
mod cut_off;
mod healing;
mod identity;
mod listeners;
mod mirror;
mod quotas;
mod racks;
mod recovery;
mod replacement;
mod snapshot;
mod stale_answers;
mod upgrade;
mod wrong_node;

use std::{
    process::Output,
    thread::sleep,
    time::{Duration, Instant},
};

use quipu_tests::{Cluster, Launch};
use serde_json::Value;

fn words(command: &str) -> Vec<&str> {
    command.split_whitespace().collect()
}

fn with(launch: Launch, arguments: &str) -> Launch {
    words(arguments).into_iter().fold(launch, Launch::argument)
}

#[track_caller]
fn ok(cluster: &Cluster, command: &str) -> String {
    cluster.client_ok(&words(command), b"").unwrap()
}

fn json(cluster: &Cluster, command: &str) -> Value {
    let output = cluster.client(&words(&format!("{command} --json")), b"");
    serde_json::from_slice(&output.unwrap().stdout).unwrap_or_default()
}

#[track_caller]
fn assert_refused(output: anyhow::Result<Output>, reason: &str) {
    let output = output.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && error.contains(reason),
        "{output:?}"
    );
}

/// Waits until the cluster's JSON answer to a command satisfies a condition.
#[track_caller]
fn until(cluster: &Cluster, command: &str, holds: impl Fn(&Value) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let answer = json(cluster, command);
        if !answer.is_null() && holds(&answer) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "{command}: {answer}\n{}",
            json(cluster, "cluster status")
        );
        sleep(Duration::from_millis(200));
    }
}

#[track_caller]
pub(crate) fn eventually(expected: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !holds() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for {expected}"
        );
        sleep(Duration::from_millis(100));
    }
}

/// Starts a cluster that ignores how full the disk of the test is.
fn start(directory: &tempfile::TempDir, nodes: u64) -> Cluster {
    let mut cluster = Cluster::start(directory.path().to_owned()).unwrap();
    (4..=nodes).for_each(|node| cluster.start_node(node).unwrap());
    ok(
        &cluster,
        "cluster config --set quipu.disk.limit.percent=100",
    );
    cluster
}

fn produce(cluster: &Cluster, topic: &str, numbers: std::ops::Range<u32>) {
    let lines: String = numbers.map(|it| format!("{it}\n")).collect();
    cluster
        .client_ok(&["produce", topic], lines.as_bytes())
        .unwrap();
}

/// Returns the sorted numbers that `quipu consume` prints.
#[track_caller]
fn consume(cluster: &Cluster, arguments: &str) -> Vec<u32> {
    let printed = ok(cluster, &format!("consume {arguments} --format raw"));
    let mut numbers: Vec<_> = printed.lines().map(|it| it.parse().unwrap()).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the id and the number of replicas of each node in the answer of `cluster nodes`.
fn replica_counts(nodes: &Value) -> Vec<(u64, u64)> {
    let nodes = nodes.as_array().unwrap().iter();
    nodes
        .map(|it| (it["id"].as_u64().unwrap(), it["replicas"].as_u64().unwrap()))
        .collect()
}

fn is_healthy_and_still(status: &Value) -> bool {
    let is_empty = |name: &str| status["activity"][name] == serde_json::json!([]);
    status["healthy"] == true && is_empty("moves") && is_empty("notes")
}
