//! Tests what nodes report and accept while other nodes are down, behind or elsewhere.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use quipu_proto::v1::{DescribeTopicRequest, admin_client::AdminClient};
use quipu_tests::{Broker, Cluster, Launch, scratch};
use serde_json::{Value, json};
use tonic::transport::Endpoint;

fn eventually(mut is_done: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !is_done()? {
        ensure!(Instant::now() < deadline, "the condition did not come true");
        thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn run(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.client_ok(&Vec::from_iter(line.split(' ')), b"paid\n")
}

/// Returns whether Kafka's Metadata, version 0, ends with these in-sync replicas of the topic `t`.
fn has_in_sync(broker: &Broker, nodes: [i32; 2]) -> Result<bool> {
    let mut stream = TcpStream::connect(broker.kafka())?;
    stream.write_all(b"\0\0\0\x11\0\x03\0\0\0\0\0\x01\xff\xff\0\0\0\x01\0\x01t")?;
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut response)?;
    let list = |nodes: [i32; 2]| [2, nodes[0], nodes[1]].map(i32::to_be_bytes).concat();
    Ok(response.ends_with(&list(nodes)) || response.ends_with(&list([nodes[1], nodes[0]])))
}

#[test]
fn dead_node_is_not_in_sync_gets_no_replicas_and_is_ready_only_when_caught_up() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    run(&cluster, "topic create t")?;
    run(&cluster, "cluster status --wait 2m")?;
    cluster.take(3)?.kill()?;
    for node in [1, 2] {
        eventually(|| has_in_sync(cluster.node(node)?, [1, 2]))?;
    }
    run(
        &cluster,
        "topic create small --partitions 6 --replication-factor 2",
    )?;
    let topic: Value = serde_json::from_str(&run(&cluster, "topic describe small --json")?)?;
    for state in topic["partition_states"]
        .as_array()
        .context("no partitions")?
    {
        assert!(
            [json!([1, 2]), json!([2, 1])].contains(&state["replicas"]),
            "{state}"
        );
    }

    let line = "0123456789abcdef".repeat(4096) + "\n";
    cluster.client_ok(&["produce", "t"], line.repeat(1250).as_bytes())?;
    // The limit on the size of files keeps the replica from ever catching up.
    cluster.spawn_with(3, |launch| launch.full_size().prelude("ulimit -f 140000"))?;
    cluster.node(3)?.wait_unready("catching up")?;
    cluster.take(3)?.kill()?;
    cluster.start_node(3)?;
    Ok(())
}

#[test]
fn cluster_forms_again_after_all_nodes_have_moved() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    run(&cluster, "topic create t")?;
    run(&cluster, "produce t")?;
    for node in 1..=3 {
        let log = cluster.node(node)?.log()?;
        assert!(!log.contains("ERROR"), "a healthy node has logged: {log}");
    }
    drop(cluster);
    // The same directories get other ports.
    let cluster = Cluster::start(dir.path().to_owned())?;
    run(&cluster, "cluster status --wait 2m")?;
    assert_eq!(run(&cluster, "consume t --format raw")?, "paid\n");
    Ok(())
}

#[test]
fn broker_of_another_cluster_does_not_become_a_voter() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::prepare(dir.path().to_owned())?;
    let address = &cluster.addresses()[&1];
    let stranger = Launch::server(&dir.path().join("stranger"), 1, address).start()?;
    for node in [2, 3] {
        cluster.spawn(node)?;
        assert!(!cluster.node(node)?.wait()?.success());
        let log = cluster.node(node)?.log()?;
        assert!(log.contains("with other voters"), "{log}");
    }
    stranger.kill()?;
    (1..=3).try_for_each(|node| cluster.spawn(node))?;
    run(&cluster, "cluster status --wait 2m").map(drop)
}

#[test]
fn each_node_describes_the_partitions_of_other_nodes_with_their_records() -> Result<()> {
    let dir = scratch()?;
    let mut cluster = Cluster::start(dir.path().to_owned())?;
    run(&cluster, "topic create t --replication-factor 1")?;
    run(&cluster, "produce t")?;
    run(&cluster, "cluster status --wait 2m")?;
    for node in 1..=3 {
        let describe = ["topic", "describe", "t", "--json"];
        let topic: Value = serde_json::from_str(&cluster.node(node)?.client_ok(&describe, b"")?)?;
        let state = &topic["partition_states"][0];
        assert_eq!(state["high_watermark"], 1, "node {node}: {topic}");
        assert_ne!(state["size_bytes"], 0, "node {node}: {topic}");
    }
    let (runtime, mut holder) = (tokio::runtime::Runtime::new()?, 0);
    for address in cluster.addresses().values() {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
        let mut admin = AdminClient::new(runtime.block_on(endpoint.connect())?);
        eventually(|| {
            let request = DescribeTopicRequest {
                name: "t".to_owned(),
                local: false,
            };
            let described = runtime.block_on(admin.describe_topic(request))?;
            let state = &described.get_ref().partitions[0];
            holder = state.replicas[0];
            let extent = quipu_client::PartitionExtent::of(state);
            ensure!(
                extent.is_none_or(|it| it.end.get() == 1 && it.size_bytes > 0),
                "{state:?}"
            );
            Ok(extent.is_some())
        })?;
    }
    cluster.take(holder)?.kill()?;
    let topic: Value = serde_json::from_str(&run(&cluster, "topic describe t --json")?)?;
    for figure in ["log_start_offset", "high_watermark", "size_bytes"] {
        assert_eq!(
            topic["partition_states"][0].get(figure),
            Some(&Value::Null),
            "{topic}"
        );
    }
    Ok(())
}
