//! Tests the errors that clients receive while the cluster has lost its quorum.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use quipu_tests::{Cluster, scratch};

#[test]
fn lost_quorum_error_names_missing_nodes() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    cluster.client_ok(&["topic", "create", "orders"], b"")?;
    cluster.client_ok(&["produce", "orders"], b"one\n")?;
    cluster.client_ok(&["consume", "orders", "--group", "billing"], b"")?;
    let mut missing = Vec::new();
    for node in [2, 3] {
        missing.push(format!("node {node} ({})", cluster.node(node)?.grpc()));
        cluster.take(node)?.kill()?;
    }
    // A node that has just started waits longer for the others.
    std::thread::sleep(Duration::from_secs(15));
    let commands: [&[&str]; 7] = [
        &["produce", "orders", "--timeout", "5"],
        &["topic", "create", "more"],
        &["topic", "alter", "orders", "--config", "retention.ms=1000"],
        &["group", "describe", "billing"],
        &["group", "list"],
        &["consume", "orders", "--group", "billing", "--timeout", "5"],
        &[
            "cluster",
            "reassign",
            "orders",
            "--partition",
            "0",
            "--replicas",
            "1,2",
        ],
    ];
    for command in commands {
        let started = Instant::now();
        let output = cluster.client(command, b"two\n")?;
        let took = started.elapsed();
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(!output.status.success(), "{command:?} succeeded");
        ensure!(
            error.contains("quorum is lost") && missing.iter().all(|node| error.contains(node)),
            "{command:?}: {error}"
        );
        let warns = error.starts_with("warning: partition 0 is not available");
        ensure!(warns == (command[0] == "produce"), "{command:?}: {error}");
        // This is far less than the request timeout of 30 s.
        ensure!(took < Duration::from_secs(20), "{command:?} took {took:?}");
    }
    // Records that are known to be committed can still be read.
    let refused = cluster.client_ok(&["consume", "orders", "--timeout", "5"], b"");
    let error = format!("{:?}", refused.err());
    ensure!(error.contains("--allow-stale"), "{error}");
    let stale = ["consume", "orders", "--format", "raw", "--allow-stale"];
    let read = cluster.client_ok(&stale, b"")?;
    ensure!(read.lines().next().context("nothing")? == "one", "{read}");
    Ok(())
}
