//! Tests clusters of several broker processes.

use std::{
    fs,
    ops::Range,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use quipu_proto::v1::{FetchRequest, log_client::LogClient};
use quipu_tests::{Cluster, scratch};
use serde_json::Value;
use tonic::Code;

fn produce(cluster: &Cluster, range: Range<u32>) -> Result<()> {
    let lines: String = range.map(|n| format!("k{}\tvalue {n}\n", n % 7)).collect();
    let arguments = ["produce", "orders", "--key-separator", "\t"];
    cluster.client_ok(&arguments, lines.as_bytes())?;
    Ok(())
}

/// Checks that every value of the range exists exactly once and that the values of each key are in
/// order.
fn check_records(cluster: &Cluster, range: Range<u32>) -> Result<()> {
    check_records_with(cluster, &[], range)
}

fn check_records_with(cluster: &Cluster, options: &[&str], range: Range<u32>) -> Result<()> {
    let arguments = [&["consume", "orders", "--format", "json"], options].concat();
    let text = cluster.client_ok(&arguments, b"")?;
    let mut numbers = Vec::new();
    let mut last = [None; 7];
    for line in text.lines() {
        let record: Value = serde_json::from_str(line)?;
        let value = record["value"].as_str().context("no value")?;
        let number: u32 = value.strip_prefix("value ").context("other")?.parse()?;
        let last = &mut last[number as usize % 7];
        ensure!(*last < Some(number), "{number} follows {last:?}");
        *last = Some(number);
        numbers.push(number);
    }
    numbers.sort_unstable();
    ensure!(
        numbers.iter().copied().eq(range.clone()),
        "{} records of {range:?}",
        numbers.len()
    );
    Ok(())
}

fn create(cluster: &Cluster, partitions: &str) -> Result<()> {
    let arguments = ["topic", "create", "orders", "--partitions", partitions];
    let created = cluster.client_ok(&arguments, b"")?;
    // The default replication factor is the number of nodes, but at most three.
    ensure!(created.contains("replicas 3"), "{created}");
    Ok(())
}

fn partitions(cluster: &Cluster) -> Result<Vec<Value>> {
    let arguments = ["topic", "describe", "orders", "--json"];
    let topic: Value = serde_json::from_str(&cluster.client_ok(&arguments, b"")?)?;
    Ok(topic["partition_states"]
        .as_array()
        .context("none")?
        .clone())
}

/// Waits until partition 0 has a leader and returns it.
fn leader(cluster: &Cluster) -> Result<u64> {
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let states = partitions(cluster)?;
        if let Some(id) = states
            .first()
            .and_then(|state| state["leader"]["id"].as_u64())
        {
            return Ok(id);
        }
        ensure!(Instant::now() < deadline, "there is no leader: {states:?}");
        thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn killed_leaders_lose_and_duplicate_nothing() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    create(&cluster, "3")?;
    produce(&cluster, 0..1000)?;
    for round in 1..=2 {
        let dead = leader(&cluster)?;
        cluster.take(dead)?.kill()?;
        produce(&cluster, round * 1000..(round + 1) * 1000)?;
        check_records(&cluster, 0..(round + 1) * 1000)?;
        cluster.start_node(dead)?;
    }
    // Kill all nodes at once and restart them in another order.
    for node in 1..=Cluster::INITIAL_NODES {
        cluster.take(node)?.kill()?;
    }
    for node in (1..=Cluster::INITIAL_NODES).rev() {
        cluster.spawn(node)?;
    }
    produce(&cluster, 3000..4000)?;
    check_records(&cluster, 0..4000)
}

#[test]
fn node_joins_and_another_is_decommissioned() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    create(&cluster, "4")?;
    produce(&cluster, 0..1000)?;
    cluster.turn_balance_off()?;
    cluster.start_node(4)?;
    let reassign = ["cluster", "reassign", "orders", "--partition", "0"];
    let to = ["--replicas", "4,1,2"];
    cluster.client_ok(&[&reassign[..], &to].concat(), b"")?;
    produce(&cluster, 1000..2000)?;
    let moved = &partitions(&cluster)?[0];
    ensure!(moved["replicas"] == serde_json::json!([4, 1, 2]), "{moved}");

    let left = cluster.client_ok(&["cluster", "decommission", "2"], b"")?;
    ensure!(left.contains("node 2 is removed"), "{left}");
    check_removed(&mut cluster, 2)?;
    cluster.take(2)?.terminate()?;
    produce(&cluster, 2000..3000)?;
    check_records(&cluster, 0..3000)?;
    for state in partitions(&cluster)? {
        let replicas = state["replicas"].as_array().context("none")?;
        ensure!(
            replicas.len() == 3 && !replicas.contains(&2.into()),
            "{state}"
        );
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    while !cluster
        .client(&["cluster", "status"], b"")?
        .status
        .success()
    {
        ensure!(Instant::now() < deadline, "the cluster is not healthy");
        thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Checks that a node knows that it was removed, logs this once, and then logs nothing more.
fn check_removed(cluster: &mut Cluster, node: u64) -> Result<()> {
    let broker = cluster.node(node)?;
    broker.wait_unready("removed from the cluster")?;
    thread::sleep(Duration::from_secs(1));
    let before = broker.log()?;
    thread::sleep(Duration::from_secs(5));
    let after = broker.log()?;
    let times = after.matches("it may be shut down").count();
    ensure!(before == after && times == 1, "{after}");
    Ok(())
}

#[test]
fn node_removed_while_down_learns_it_on_start() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    create(&cluster, "2")?;
    cluster.start_node(4)?;
    let reassign = ["cluster", "reassign", "orders", "--partition", "0"];
    cluster.client_ok(&[&reassign[..], &["--replicas", "4,1,2"]].concat(), b"")?;
    for node in [4, 3] {
        cluster.take(node)?.kill()?;
        if node == 3 {
            // Another node must take over its replicas.
            cluster.start_node(5)?;
        }
        let number = node.to_string();
        cluster.client_ok(&["cluster", "decommission", &number], b"")?;
        cluster.spawn(node)?;
        check_removed(&mut cluster, node)?;
    }
    // The id can't be reused, even with an empty data directory.
    cluster.take(4)?.terminate()?;
    fs::remove_dir_all(cluster.data(4))?;
    cluster.spawn(4)?;
    check_removed(&mut cluster, 4)?;
    produce(&cluster, 0..100)?;
    check_records(&cluster, 0..100)
}

#[test]
fn voter_with_lost_data_is_rejected() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    create(&cluster, "1")?;
    produce(&cluster, 0..100)?;
    cluster.take(3)?.kill()?;
    fs::remove_dir_all(cluster.data(3))?;
    let refused = cluster.start_node(3).unwrap_err().to_string();
    ensure!(
        refused.contains("known with another data directory")
            && refused.contains("cluster decommission 3"),
        "{refused}"
    );
    produce(&cluster, 100..200)?;
    check_records(&cluster, 0..200)
}

/// Nodes 2 and 3 acknowledge records without node 1. If node 3 then returned in an earlier state,
/// it could elect node 1, and the records would be lost.
#[test]
fn older_copy_of_data_directory_is_refused() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    create(&cluster, "1")?;
    produce(&cluster, 0..100)?;
    cluster.take(3)?.terminate()?;
    let (data, copy) = (cluster.data(3), dir.path().join("copy"));
    let mut command = Command::new("cp");
    let copied = command.args(["-r", "--sparse=always"]).args([&data, &copy]);
    ensure!(copied.status()?.success(), "copying failed");
    cluster.start_node(3)?;
    cluster.client_ok(&["cluster", "status", "--wait", "60"], b"")?;
    cluster.take(1)?.kill()?;
    produce(&cluster, 100..200)?;
    for node in [2, 3] {
        cluster.take(node)?.kill()?;
    }
    fs::remove_dir_all(&data)?;
    fs::rename(&copy, &data)?;

    cluster.spawn(1)?;
    for start in 1..=2 {
        cluster.spawn(3)?;
        let mut refused = cluster.take(3)?;
        let (status, log) = (refused.wait()?, refused.log()?);
        ensure!(status.code() == Some(1), "start {start}: {status}, {log}");
        let directory = data.display().to_string();
        for part in ["older copy", &directory, "cluster decommission 3"] {
            ensure!(log.contains(part), "start {start}: no {part:?} in {log}");
        }
    }
    let reason = "node 3 was started on an older copy";
    cluster.node(1)?.wait_unready(reason)?;
    let output = cluster.client(&["cluster", "status"], b"")?;
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(printed.contains(reason), "{printed}");

    cluster.start_node(2)?;
    produce(&cluster, 200..300)?;
    check_records(&cluster, 0..300)?;
    let output = cluster.client(&["cluster", "status", "--json"], b"")?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(printed.contains("NODE_REJECTED"), "{printed}");
    Ok(())
}

#[test]
fn status_reports_node_waiting_for_voters() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::prepare(dir.path().to_owned())?;
    for first in 1..=Cluster::INITIAL_NODES {
        cluster.spawn(first)?;
        cluster.node(first)?.wait_unready("no known leader")?;
        let output = cluster.client(&["cluster", "status", "--timeout", "5"], b"")?;
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(printed.contains("starting"), "node {first}: {printed}");
        cluster.take(first)?.kill()?;
    }
    Ok(())
}

#[test]
fn lost_quorum_rejects_writes_and_serves_reads() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    create(&cluster, "1")?;
    produce(&cluster, 0..100)?;
    check_records(&cluster, 0..100)?;
    let dead = leader(&cluster)?;
    let survivor = (1..=Cluster::INITIAL_NODES)
        .rev()
        .find(|node| *node != dead);
    let survivor = survivor.context("none")?;
    let other = (1..=Cluster::INITIAL_NODES).find(|node| ![dead, survivor].contains(node));
    cluster.take(other.context("none")?)?.kill()?;
    // The survivor takes part in the next write, so it learns that all earlier records are
    // committed. A batch carries a newer commit only 100 ms after the last one that did.
    thread::sleep(Duration::from_millis(100));
    produce(&cluster, 100..101)?;
    cluster.take(dead)?.kill()?;
    let rescue = |range| check_records_with(&cluster, &["--allow-stale"], range);
    rescue(0..100).or_else(|_| rescue(0..101))?;
    let arguments = ["produce", "orders", "--timeout", "3"];
    let output = cluster.client(&arguments, b"one more\n")?;
    ensure!(!output.status.success(), "written without a majority");
    for node in (1..=Cluster::INITIAL_NODES).filter(|node| *node != survivor) {
        cluster.spawn(node)?;
    }
    produce(&cluster, 101..200)?;
    Ok(())
}

#[test]
fn created_topic_has_leaders() -> Result<()> {
    let dir = scratch()?;
    let cluster = Cluster::start(dir.path().to_owned())?;
    create(&cluster, "12")?;
    for partition in partitions(&cluster)? {
        ensure!(partition["leader"]["id"].is_u64(), "{partition}");
    }
    Ok(())
}

/// A consumer may reset its position after `OUT_OF_RANGE`. A leader may therefore return this error
/// only if a quorum confirms its leadership. Otherwise, other nodes may have committed records that
/// it lacks.
#[tokio::test]
async fn leader_without_quorum_reports_no_offset_out_of_range() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    create(&cluster, "1")?;
    produce(&cluster, 0..10)?;
    let leads = leader(&cluster)?;
    let address = format!("http://{}", cluster.node(leads)?.grpc());
    let mut log = LogClient::connect(address).await?;
    let request = FetchRequest {
        topic: "orders".to_owned(),
        offset: 11,
        ..FetchRequest::default()
    };
    let refused = log.fetch(request.clone()).await.err().context("none")?;
    ensure!(refused.code() == Code::OutOfRange, "{refused:?}");
    for node in (1..=Cluster::INITIAL_NODES).filter(|node| *node != leads) {
        cluster.take(node)?.kill()?;
    }
    let deadline = Instant::now() + Duration::from_secs(60);
    loop {
        let refused = log.fetch(request.clone()).await.err().context("none")?;
        if refused.code() == Code::Unavailable {
            return Ok(());
        }
        ensure!(Instant::now() < deadline, "{refused:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Counts the segments that a node has copied from another one. The names of copied segments
/// contain a generation.
fn copied_segments(cluster: &Cluster, node: u64) -> Result<usize> {
    let mut found = 0;
    for topic in fs::read_dir(cluster.data(node).join("topics"))? {
        for file in fs::read_dir(topic?.path().join("0")).into_iter().flatten() {
            let name = file?.file_name().into_string().unwrap_or_default();
            let is_segment = name.ends_with(".log") && name.matches('-').count() == 2;
            found += usize::from(is_segment);
        }
    }
    Ok(found)
}

#[test]
fn new_replica_copies_segments_and_serves_them() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    let small = [
        "topic",
        "create",
        "orders",
        "--config",
        "segment.bytes=8388608",
    ];
    cluster.client_ok(&small, b"")?;
    let filler = "0123456789abcdef".repeat(128);
    let lines: String = (0..48_000).map(|n| format!("{n} {filler}\n")).collect();
    cluster.client_ok(&["produce", "orders"], lines.as_bytes())?;
    // A clean shutdown writes a checkpoint, so older entries are purged and a new replica must copy
    // segments.
    for node in 1..=Cluster::INITIAL_NODES {
        cluster.take(node)?.terminate()?;
        cluster.start_node(node)?;
    }
    cluster.turn_balance_off()?;
    cluster.start_node(4)?;
    let reassign = [
        "cluster",
        "reassign",
        "orders",
        "--partition",
        "0",
        "--replicas",
        "4,1,2",
    ];
    cluster.client_ok(&reassign, b"")?;
    let copied = copied_segments(&cluster, 4)?;
    ensure!(copied >= 2, "{copied} segments were copied");
    let deadline = Instant::now() + Duration::from_secs(120);
    while leader(&cluster)? != 4 {
        ensure!(Instant::now() < deadline, "the new replica does not lead");
        thread::sleep(Duration::from_millis(200));
    }
    let read = cluster.client_ok(&["consume", "orders", "--format", "raw"], b"")?;
    ensure!(read == lines, "{} bytes of {}", read.len(), lines.len());
    Ok(())
}
