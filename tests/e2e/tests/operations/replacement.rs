use std::{fs, process::Command};

use quipu_tests::{Cluster, Launch, scratch};

use super::{
    assert_refused, consume, json, ok, produce, replica_counts, start, until, with, words,
};

fn rejoin(cluster: &mut Cluster, node: u64) {
    cluster.spawn_with(node, |it| with(it, "--rejoin")).unwrap();
    cluster.wait_ready(node).unwrap();
}

#[test]
fn readiness_guards_the_replacement_of_all_disks_and_a_power_cut() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "topic create orders --partitions 2");
    produce(&cluster, "orders", 0..100);
    for node in 1..=3 {
        cluster.take(node).unwrap().kill().unwrap();
        fs::remove_dir_all(cluster.data(node)).unwrap();
        rejoin(&mut cluster, node);
    }
    (1..=3).for_each(|node| cluster.take(node).unwrap().kill().unwrap());
    (1..=3).for_each(|node| cluster.spawn(node).unwrap());
    until(&cluster, "cluster status", |it| {
        it["survives"] == "any one node"
    });
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..100));
}

#[test]
fn disk_that_was_not_mounted_takes_its_place_back() {
    let dir = scratch().unwrap();
    let (mut cluster, disk) = (start(&dir, 3), dir.path().join("disk"));
    ok(&cluster, "topic create orders");
    produce(&cluster, "orders", 0..50);
    cluster.take(2).unwrap().kill().unwrap();
    assert_refused(
        cluster.client(&words("cluster status --can-stop 1"), b""),
        "node 1 cannot stop now",
    );
    fs::rename(cluster.data(2), &disk).unwrap();
    rejoin(&mut cluster, 2);
    produce(&cluster, "orders", 50..100);
    assert_refused(
        cluster
            .node(2)
            .unwrap()
            .client(&words("cluster decommission 2"), b""),
        "runs as node 1002",
    );

    cluster.take(2).unwrap().kill().unwrap();
    fs::remove_dir_all(cluster.data(2)).unwrap();
    fs::rename(&disk, cluster.data(2)).unwrap();
    rejoin(&mut cluster, 2);
    ok(&cluster, "cluster status --can-stop 1 --wait 2m");
    assert_eq!(
        replica_counts(&json(&cluster, "cluster nodes")),
        [(1, 1), (2, 1), (3, 1)]
    );
    cluster.take(1).unwrap().kill().unwrap();
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..100));
}

/// Starts a node of a cluster that node 1 forms alone.
fn spawn(cluster: &mut Cluster, node: u64) {
    let launch = Launch::server(&cluster.data(node), node, &cluster.addresses()[&node]);
    let launch = match node {
        1 => launch,
        _ => with(launch, &format!("--join {}", cluster.addresses()[&1])),
    };
    cluster.spawn_with(node, |_| launch).unwrap();
    cluster.wait_ready(node).unwrap();
}

#[test]
fn copy_from_before_the_growth_is_stopped() {
    let dir = scratch().unwrap();
    let mut cluster = Cluster::prepare(dir.path().to_owned()).unwrap();
    spawn(&mut cluster, 1);
    cluster.take(1).unwrap().terminate().unwrap();
    let (data, copy) = (cluster.data(1), dir.path().join("copy"));
    assert!(
        Command::new("cp")
            .arg("-r")
            .args([&data, &copy])
            .status()
            .unwrap()
            .success()
    );
    (1..=3).for_each(|node| spawn(&mut cluster, node));
    cluster.take(1).unwrap().kill().unwrap();

    let launch = Launch::server(&copy, 1, &cluster.addresses()[&1]);
    cluster.spawn_with(1, |_| launch).unwrap();
    let mut stopped = cluster.take(1).unwrap();
    let (status, log) = (stopped.wait().unwrap(), stopped.log().unwrap());
    assert!(
        status.code() == Some(1) && log.contains("older copy"),
        "{status}: {log}"
    );
}

#[test]
fn single_node_grows_to_three_voters_and_shrinks_again() {
    let dir = scratch().unwrap();
    let mut cluster = Cluster::prepare(dir.path().to_owned()).unwrap();
    spawn(&mut cluster, 1);
    assert_eq!(json(&cluster, "cluster status")["survives"], "no failure");
    (2..=3).for_each(|node| spawn(&mut cluster, node));
    until(&cluster, "cluster status", |it| {
        it["survives"] == "any one node"
    });
    cluster.take(1).unwrap().terminate().unwrap();
    ok(&cluster, "topic create orders --replication-factor 1");
    produce(&cluster, "orders", 0..10);
    spawn(&mut cluster, 1);

    for node in [1, 2] {
        let command = format!("cluster decommission {node}");
        cluster
            .node(node)
            .unwrap()
            .client_ok(&words(&command), b"")
            .unwrap();
        cluster.take(node).unwrap().kill().unwrap();
        ok(&cluster, &command);
    }
    assert_refused(
        cluster.client(&words("cluster decommission 1 --cancel"), b""),
        "node 1 is removed",
    );
    ok(&cluster, "topic create later");
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..10));
}

#[test]
fn reassignment_ends_when_the_state_of_the_queue_has_moved_too() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "topic create jobs --replication-factor 1");
    ok(&cluster, "cluster reassign jobs --partition 0 --replicas 3");
    ok(&cluster, "queue create jobs");
    ok(
        &cluster,
        "cluster reassign jobs --partition 0 --replicas 3,1,2",
    );
    cluster.take(3).unwrap().kill().unwrap();
    ok(&cluster, "queue describe jobs");
}

#[test]
fn offsets_grow_with_the_cluster_while_the_balance_is_off() {
    let dir = scratch().unwrap();
    let mut cluster = Cluster::prepare(dir.path().to_owned()).unwrap();
    spawn(&mut cluster, 1);
    cluster.turn_balance_off().unwrap();
    ok(&cluster, "topic create first");
    produce(&cluster, "first", 0..1);
    ok(&cluster, "consume first --group readers");
    ok(&cluster, "topic delete first --yes");
    (2..=3).for_each(|node| spawn(&mut cluster, node));
    ok(&cluster, "cluster status --can-stop 1 --wait 1m");
}

#[test]
fn a_topic_without_a_chosen_number_of_replicas_grows_with_the_cluster() {
    let dir = scratch().unwrap();
    let mut cluster = Cluster::prepare(dir.path().to_owned()).unwrap();
    spawn(&mut cluster, 1);
    ok(&cluster, "topic create orders --partitions 2");
    ok(&cluster, "topic create single --replication-factor 1");
    ok(&cluster, "queue create jobs");
    (2..=3).for_each(|node| spawn(&mut cluster, node));
    ok(&cluster, "cluster status --wait 2m");
    for (topic, replicas) in [("orders", 3), ("jobs", 3), ("single", 1)] {
        let text = ok(&cluster, &format!("topic describe {topic}"));
        assert!(text.contains(&format!("replicas {replicas}")), "{text}");
    }
    ok(&cluster, "topic delete single --yes");
    ok(&cluster, "cluster status --can-stop 1 --wait 1m");
}
