use std::fs;

use quipu_tests::{Cluster, scratch};
use serde_json::Value;

use super::{
    assert_refused, consume, is_healthy_and_still, ok, produce, replica_counts, start, until, with,
    words,
};

fn recover(cluster: &Cluster, node: u64, arguments: &str) -> anyhow::Result<std::process::Output> {
    let command = format!(
        "cluster recover --data-dir {} {arguments}",
        cluster.data(node).display()
    );
    cluster.client(&words(&command), b"")
}

#[test]
fn survivor_continues_the_cluster_and_keeps_the_lost_nodes_out() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "topic create orders --partitions 3");
    ok(&cluster, "queue create jobs");
    cluster
        .client_ok(&words("queue send jobs"), b"job\n")
        .unwrap();
    produce(&cluster, "orders", 0..100);
    assert_eq!(consume(&cluster, "orders --group billing").len(), 100);
    produce(&cluster, "orders", 100..150);
    until(&cluster, "cluster status", is_healthy_and_still);

    assert_refused(recover(&cluster, 1, "--lost 2,3 --yes"), "in use");
    cluster.take(1).unwrap().kill().unwrap();
    assert_refused(
        recover(&cluster, 1, "--lost 2,3 --yes"),
        "a process answers at",
    );
    for node in [2, 3] {
        cluster.take(node).unwrap().kill().unwrap();
    }
    assert_refused(recover(&cluster, 1, "--lost 2 --yes"), "still has a quorum");
    assert_refused(
        recover(&cluster, 1, "--lost 1,2 --yes"),
        "belongs to node 1",
    );
    assert_refused(recover(&cluster, 1, "--lost 2,7 --yes"), "no node 7");
    assert_refused(recover(&cluster, 1, "--lost 2,3"), "add --yes");
    let plan = recover(&cluster, 1, "--lost 2,3 --dry-run").unwrap();
    assert!(
        String::from_utf8_lossy(&plan.stdout).contains("from offset"),
        "{plan:?}"
    );
    assert!(!cluster.data(1).join("lost-nodes").exists());

    assert!(
        recover(&cluster, 1, "--lost 2,3 --yes")
            .unwrap()
            .status
            .success()
    );
    cluster.start_node(1).unwrap();
    until(&cluster, "cluster status", |it| it["healthy"] == true);
    assert_eq!(
        consume(&cluster, "orders --group billing --skip-deleted"),
        Vec::from_iter(100..150)
    );
    assert!(ok(&cluster, "queue receive jobs --count 1").contains("job"));
    produce(&cluster, "orders", 150..200);

    // The lost nodes have a majority of the old cluster.
    for node in [2, 3] {
        cluster.spawn(node).unwrap();
    }
    for node in [2, 3] {
        cluster
            .node(node)
            .unwrap()
            .wait_unready("removed from the cluster")
            .unwrap();
    }
    for node in [2, 3] {
        cluster.take(node).unwrap().kill().unwrap();
        fs::remove_dir_all(cluster.data(node)).unwrap();
        cluster.spawn_with(node, |it| with(it, "--rejoin")).unwrap();
    }
    until(&cluster, "cluster nodes", |it| {
        let counts = replica_counts(it);
        counts.len() == 3
            && counts.iter().all(|node| node.1 == counts[0].1)
            && it[2]["metadata_voter"] == true
    });
    until(&cluster, "cluster status", is_healthy_and_still);
    cluster.take(1).unwrap().kill().unwrap();
    produce(&cluster, "orders", 200..210);
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..210));
}

#[test]
fn two_survivors_continue_with_the_more_complete_log() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 4);
    ok(&cluster, "cluster config --set quipu.balance.enable=false");
    ok(&cluster, "topic create orders --replication-factor 4");
    produce(&cluster, "orders", 0..10);
    until(&cluster, "cluster status", is_healthy_and_still);
    cluster.take(1).unwrap().kill().unwrap();
    produce(&cluster, "orders", 10..20);
    ok(&cluster, "topic create later --replication-factor 3");
    produce(&cluster, "later", 0..5);
    until(&cluster, "cluster status", |it| {
        !it["problems"].to_string().contains("BEHIND")
    });
    for node in [2, 3, 4] {
        cluster.take(node).unwrap().kill().unwrap();
    }
    for node in [1, 4] {
        assert!(
            recover(&cluster, node, "--lost 2,3 --yes")
                .unwrap()
                .status
                .success()
        );
        cluster.spawn(node).unwrap();
        if node == 1 {
            cluster
                .node(1)
                .unwrap()
                .wait_unready("does not reach [4]")
                .unwrap();
        }
    }
    until(&cluster, "cluster status", |it| it["healthy"] == true);
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..20));
    assert_eq!(consume(&cluster, "later"), Vec::from_iter(0..5));
}

#[test]
fn single_partitions_recover_while_the_cluster_runs() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 5);
    ok(&cluster, "cluster config --set quipu.balance.enable=false");
    for (topic, replicas) in [("orders", "4,5,1"), ("gone", "4")] {
        ok(&cluster, &format!("topic create {topic}"));
        ok(
            &cluster,
            &format!("cluster reassign {topic} --partition 0 --replicas {replicas}"),
        );
        produce(&cluster, topic, 0..50);
    }
    until(&cluster, "cluster status", is_healthy_and_still);
    let command = "cluster recover --lost 4,5 --yes";
    assert_refused(cluster.client(&words(command), b""), "node 4 is running");
    for node in [4, 5] {
        cluster.take(node).unwrap().kill().unwrap();
    }
    until(&cluster, "cluster status", |it| {
        it["activity"]["notes"]
            .to_string()
            .contains("healing is paused")
    });
    let plan = ok(&cluster, command);
    assert!(
        plan.contains("from offset 50") && plan.contains("starts empty"),
        "{plan}"
    );
    until(&cluster, "cluster status", is_healthy_and_still);
    until(&cluster, "topic describe orders", |it| {
        it["partition_states"][0]["replicas"]
            .as_array()
            .unwrap()
            .len()
            == 3
    });
    for topic in ["orders", "gone"] {
        produce(&cluster, topic, 50..60);
    }
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..60));
    assert_eq!(consume(&cluster, "gone"), Vec::from_iter(50..60));
    ok(&cluster, "topic alter orders --partitions 2");
    let added = words("produce orders --partition 1");
    cluster.client_ok(&added, b"60\n").unwrap();
    // The lost metadata could have had the added partition too.
    for (partition, kept) in [
        ("orders --partition 0", 50),
        ("gone", 0),
        ("orders --partition 1", 0),
    ] {
        let lines = ok(&cluster, &format!("consume {partition} --format json"));
        let records = lines.lines().map(|it| it.parse::<Value>().unwrap());
        let offsets = Vec::from_iter(records.map(|it| it["offset"].as_u64().unwrap()));
        assert_eq!(offsets[..kept], Vec::from_iter(0..kept as u64));
        assert!(offsets[kept] > 1 << 38, "{partition}: {offsets:?}");
    }
}

#[test]
fn restarted_survivor_serves_its_records_and_names_the_recovery() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "topic create orders");
    produce(&cluster, "orders", 0..50);
    // Only a replica that has led knows all commits.
    ok(
        &cluster,
        "cluster reassign orders --partition 0 --replicas 1,2,3",
    );
    until(&cluster, "topic describe orders", |it| {
        it["partition_states"][0]["leader"]["id"] == 1
    });
    until(&cluster, "cluster status", is_healthy_and_still);
    for node in [2, 3] {
        cluster.take(node).unwrap().kill().unwrap();
    }
    cluster.take(1).unwrap().terminate().unwrap();
    cluster.spawn(1).unwrap();
    cluster
        .node(1)
        .unwrap()
        .wait_unready("quipu cluster recover")
        .unwrap();
    assert_eq!(
        consume(&cluster, "orders --allow-stale"),
        Vec::from_iter(0..50)
    );
    let status = cluster.client(&words("cluster status"), b"").unwrap();
    assert!(
        String::from_utf8_lossy(&status.stdout).contains("quipu cluster recover"),
        "{status:?}"
    );
}

#[test]
fn queue_delivers_the_messages_that_follow_lost_ones() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "queue create jobs");
    let pass_through_node_1 = |cluster: &Cluster, message: &str| {
        ok(cluster, "cluster reassign jobs --partition 0 --replicas 1");
        until(cluster, "cluster status", is_healthy_and_still);
        cluster
            .client_ok(&words("queue send jobs"), message.as_bytes())
            .unwrap();
        assert_eq!(
            ok(cluster, "queue receive jobs --count 1 --format raw"),
            message
        );
    };
    pass_through_node_1(&cluster, "old\n");
    ok(&cluster, "cluster reassign jobs --partition 0 --replicas 3");
    until(&cluster, "cluster status", is_healthy_and_still);
    cluster.take(3).unwrap().kill().unwrap();
    until(&cluster, "cluster status", |it| {
        it["problems"].to_string().contains("node 3 is unreachable")
    });
    ok(&cluster, "cluster recover --lost 3 --yes");
    pass_through_node_1(&cluster, "new\n");
}
