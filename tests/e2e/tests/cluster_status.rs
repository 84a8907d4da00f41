//! Tests `quipu cluster status`. A rolling restart must be able to rely on exit status 0.

use anyhow::{Context, Result, ensure};
use quipu_tests::{Cluster, scratch};
use serde_json::Value;

/// Returns the output of `cluster status --json`. Checks that the exit status matches it.
fn status(cluster: &Cluster, arguments: &[&str]) -> Result<Value> {
    let command = [&["cluster", "status", "--json"], arguments].concat();
    let output = cluster.client(&command, b"")?;
    let status: Value = serde_json::from_slice(&output.stdout)
        .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    let is_healthy = status["healthy"] == true;
    ensure!(output.status.success() == is_healthy, "{output:?}");
    Ok(status)
}

fn has_problem(status: &Value, kind: &str, node: u64) -> bool {
    let problems = status["problems"].as_array().into_iter().flatten();
    problems
        .into_iter()
        .any(|problem| problem["kind"] == kind && problem["node"] == node)
}

#[test]
fn lagging_replica_makes_cluster_unhealthy() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::prepare(dir.path().to_owned())?;
    cluster.spawn(1)?;
    cluster.spawn(2)?;
    // The limit is in blocks of 512 bytes. A file of the write-ahead log fits within it, and a
    // segment can grow only slightly larger than such a file.
    let mut stuck = cluster
        .launch(3)?
        .full_size()
        .prelude("ulimit -f 140000")
        .spawn()?;
    stuck.wait_ready()?;
    cluster.client_ok(&["topic", "create", "orders"], b"")?;
    let partition = ["orders", "--partition", "0"];
    let reassign = ["cluster", "reassign", "--replicas", "3,1,2"];
    cluster.client_ok(&[&reassign[..], &partition].concat(), b"")?;
    let healthy = status(&cluster, &["--wait", "60"])?;
    ensure!(healthy["healthy"] == true, "{healthy}");
    // The records below are stored only if node 3 gives up its leadership once its disk is full.
    let transfer = ["cluster", "transfer-leader", "--to", "3"];
    cluster.client_ok(&[&transfer[..], &partition].concat(), b"")?;

    let line = "0123456789abcdef".repeat(4096) + "\n";
    cluster.client_ok(&["produce", "orders"], line.repeat(1250).as_bytes())?;
    let unhealthy = status(&cluster, &[])?;
    ensure!(has_problem(&unhealthy, "REPLICA_BEHIND", 3), "{unhealthy}");
    ensure!(has_problem(&unhealthy, "NODE_DISK_FULL", 3), "{unhealthy}");

    stuck.kill()?;
    let unhealthy = status(&cluster, &[])?;
    ensure!(
        has_problem(&unhealthy, "NODE_UNREACHABLE", 3),
        "{unhealthy}"
    );
    cluster.spawn(3)?;
    let healthy = status(&cluster, &["--wait", "120"])?;
    ensure!(healthy["healthy"] == true, "{healthy}");
    Ok(())
}
