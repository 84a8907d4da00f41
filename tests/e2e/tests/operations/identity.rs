use std::{fs, path::Path, process::Command};

use quipu_tests::{Cluster, Launch, free_address, scratch};

use super::{consume, eventually, ok, produce, start, with, words};

#[track_caller]
fn assert_exits(launch: Launch, reason: &str) {
    let refusal = launch.start().unwrap_err().to_string();
    assert!(refusal.contains(reason), "{refusal}");
}

fn server(data: &Path, node: u64) -> Launch {
    Launch::server(data, node, &free_address().unwrap().to_string())
}

fn copy_files(from: &Path, to: &Path) {
    let mut command = Command::new("cp");
    command.args(["-a", "--sparse=always"]).args([from, to]);
    assert!(command.status().unwrap().success());
}

#[test]
fn directory_runs_only_as_its_node_and_in_its_cluster() {
    let dir = scratch().unwrap();
    let [data, copy, other] = ["data", "copy", "other"].map(|it| dir.path().join(it));
    let broker = server(&data, 2).start().unwrap();
    broker
        .client_ok(&words("topic create orders"), b"")
        .unwrap();
    broker
        .client_ok(&words("produce orders"), b"kept\n")
        .unwrap();
    broker.kill().unwrap();

    let other = server(&other, 1).start().unwrap();
    let join = format!("--join {}", other.grpc());
    assert_exits(with(server(&data, 2), &join), "belongs to another cluster");

    copy_files(&data, &copy);
    assert_exits(server(&data, 5), "belongs to node 2 of cluster");
    let voters = format!("--voters 2@{}", free_address().unwrap());
    assert_exits(
        with(server(&data, 5), &voters),
        "belongs to node 2 of cluster",
    );
    let compared = Command::new("diff").arg("-r").args([&data, &copy]).status();
    assert!(compared.unwrap().success());

    // The directories of earlier releases lack the file.
    fs::remove_file(data.join("identity")).unwrap();
    assert_exits(server(&data, 5), "belongs to node 2 of cluster");
    let broker = server(&data, 2).start().unwrap();
    let read = broker.client_ok(&words("consume orders --format raw"), b"");
    assert_eq!(read.unwrap(), "kept\n");
}

#[test]
fn founder_forms_no_cluster_if_a_given_address_knows_one() {
    let dir = scratch().unwrap();
    let member = server(&dir.path().join("member"), 4).start().unwrap();
    let address = free_address().unwrap().to_string();
    let options = format!("--voters 1@{address} --join {address},{}", member.grpc());
    let founder = || {
        with(
            Launch::server(&dir.path().join("founder"), 1, &address),
            &options,
        )
    };
    assert_exits(founder(), "node 4 is a member of cluster");
    member.kill().unwrap();
    founder().start().unwrap();
}

/// Only node 2 knows what the copy of node 3 lacks.
#[test]
fn copied_files_wait_for_all_nodes_and_leave_the_original_valid() {
    let dir = scratch().unwrap();
    let (mut cluster, copy) = (start(&dir, 3), dir.path().join("copy"));
    ok(&cluster, "topic create orders");
    produce(&cluster, "orders", 0..10);
    cluster.take(1).unwrap().kill().unwrap();
    cluster.take(3).unwrap().kill().unwrap();
    copy_files(&cluster.data(3), &copy);
    cluster.start_node(3).unwrap();
    produce(&cluster, "orders", 10..20);
    let join = format!("--join {}", cluster.addresses()[&1]);
    assert_exits(with(server(&copy, 3), &join), "node 3, which runs at");
    (2..=3).for_each(|node| cluster.take(node).unwrap().kill().unwrap());

    cluster.spawn(1).unwrap();
    let mut waiting = with(server(&copy, 3), &join).spawn().unwrap();
    waiting
        .wait_unready("the nodes [2] have not confirmed")
        .unwrap();
    waiting.kill().unwrap();
    cluster.start_node(3).unwrap();
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..20));
}

#[test]
fn only_replica_accepts_nothing_before_its_node_has_registered() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "topic create single --replication-factor 1");
    ok(
        &cluster,
        "cluster reassign single --partition 0 --replicas 3",
    );
    produce(&cluster, "single", 0..10);
    ok(&cluster, "cluster status --wait 1m");
    cluster.take(3).unwrap().terminate().unwrap();
    (1..=2).for_each(|node| cluster.take(node).unwrap().kill().unwrap());
    cluster.spawn(3).unwrap();
    cluster
        .node(3)
        .unwrap()
        .wait_unready("quorum is lost")
        .unwrap();
    eventually("the reason for the refusal", || {
        let command = words("produce single --timeout 4");
        let output = cluster.client(&command, b"10\n").unwrap();
        assert!(!output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stderr).contains("quorum is lost")
    });
    cluster.start_node(1).unwrap();
    produce(&cluster, "single", 10..20);
    assert_eq!(consume(&cluster, "single"), Vec::from_iter(0..20));
}

#[test]
fn majority_starts_at_new_addresses() {
    let dir = scratch().unwrap();
    let cluster = start(&dir, 3);
    ok(&cluster, "topic create orders");
    produce(&cluster, "orders", 0..10);
    drop(cluster);
    let mut moved = Cluster::prepare(dir.path().to_owned()).unwrap();
    (2..=3).for_each(|node| moved.spawn(node).unwrap());
    (2..=3).for_each(|node| moved.wait_ready(node).unwrap());
    assert_eq!(consume(&moved, "orders"), Vec::from_iter(0..10));
}
