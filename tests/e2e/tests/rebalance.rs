//! Tests `quipu cluster rebalance`, which moves replicas and leaders to new nodes.

use anyhow::{Context, Result, ensure};
use quipu_tests::{Cluster, scratch};
use serde_json::Value;

/// Returns the number of replicas on each node.
fn replicas(cluster: &Cluster) -> Result<Vec<u64>> {
    let nodes = cluster.client_ok(&["cluster", "nodes", "--json"], b"")?;
    let nodes: Value = serde_json::from_str(&nodes)?;
    let nodes = nodes.as_array().context("no nodes")?.iter();
    let replicas = nodes.map(|node| node["replicas"].as_u64().context("not a number"));
    replicas.collect()
}

#[test]
fn rebalance_moves_replicas_to_new_node() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    cluster.client_ok(&["topic", "create", "orders", "--partitions", "8"], b"")?;
    let lines: String = (0..1000).map(|number| format!("{number}\n")).collect();
    cluster.client_ok(&["produce", "orders"], lines.as_bytes())?;
    cluster.turn_balance_off()?;
    cluster.start_node(4)?;

    let status = cluster.client_ok(&["cluster", "status", "--wait", "60"], b"")?;
    ensure!(status.contains("would move 6 replica(s)"), "{status}");
    let plan = cluster.client_ok(&["cluster", "rebalance", "--dry-run"], b"")?;
    ensure!(plan.lines().count() > 6, "{plan}");
    ensure!(
        replicas(&cluster)? == [8, 8, 8, 0],
        "the dry run changed the assignment"
    );

    cluster.client_ok(&["cluster", "rebalance", "--concurrency", "2"], b"")?;
    ensure!(replicas(&cluster)? == [6, 6, 6, 6]);
    let again = cluster.client_ok(&["cluster", "rebalance"], b"")?;
    ensure!(again.contains("nothing to do"), "{again}");
    cluster.client_ok(&["cluster", "status", "--wait", "60"], b"")?;
    let read = cluster.client_ok(&["consume", "orders", "--format", "raw"], b"")?;
    ensure!(read.lines().count() == 1000);
    Ok(())
}
