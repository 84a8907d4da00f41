use std::fs;

use quipu_tests::scratch;

use super::{consume, is_healthy_and_still, json, ok, produce, replica_counts, start, until, with};

#[test]
fn replicas_of_a_silent_node_are_rebuilt_after_its_maintenance() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 4);
    ok(&cluster, "topic create orders --partitions 8");
    produce(&cluster, "orders", 0..500);
    assert!(ok(&cluster, "cluster maintenance 2").contains("leads no partition"));
    ok(&cluster, "cluster config --set quipu.healing.delay.ms=1000");
    cluster.take(2).unwrap().kill().unwrap();
    until(&cluster, "cluster status", |it| {
        it["activity"]["notes"]
            .to_string()
            .contains("waits for the end of the maintenance")
    });
    assert_eq!(replica_counts(&json(&cluster, "cluster nodes"))[1], (2, 6));

    ok(&cluster, "cluster maintenance 2 --end");
    until(&cluster, "cluster nodes", |it| {
        replica_counts(it) == [(1, 8), (2, 0), (3, 8), (4, 8)]
            && it[3]["metadata_voter"] == true
            && it[1]["metadata_voter"] == false
    });
    // The cluster tolerates the next failure.
    ok(&cluster, "cluster config --reset quipu.healing.delay.ms");
    cluster.take(1).unwrap().kill().unwrap();
    produce(&cluster, "orders", 500..600);
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..600));
}

#[test]
fn new_node_receives_its_share_unless_the_balance_is_off() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "cluster config --set quipu.balance.enable=false");
    ok(&cluster, "topic create orders --partitions 8");
    produce(&cluster, "orders", 0..500);
    cluster.start_node(4).unwrap();
    until(&cluster, "cluster status", is_healthy_and_still);
    assert_eq!(replica_counts(&json(&cluster, "cluster nodes"))[3], (4, 0));

    ok(&cluster, "cluster config --reset quipu.balance.enable");
    until(&cluster, "cluster status", is_healthy_and_still);
    assert_eq!(
        replica_counts(&json(&cluster, "cluster nodes")),
        [(1, 6), (2, 6), (3, 6), (4, 6)]
    );
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..500));
}

#[test]
fn node_with_an_empty_directory_rejoins_under_a_new_id() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(&cluster, "topic create orders --partitions 3");
    produce(&cluster, "orders", 0..100);
    cluster.take(2).unwrap().kill().unwrap();
    fs::remove_dir_all(cluster.data(2)).unwrap();
    cluster.spawn_with(2, |it| with(it, "--rejoin")).unwrap();
    until(&cluster, "cluster nodes", |it| {
        replica_counts(it) == [(1, 3), (3, 3), (1002, 3)] && it[2]["metadata_voter"] == true
    });
    until(&cluster, "cluster status", is_healthy_and_still);

    // The directory keeps the id, also without the option.
    cluster.take(2).unwrap().kill().unwrap();
    cluster.start_node(2).unwrap();
    cluster.take(1).unwrap().kill().unwrap();
    produce(&cluster, "orders", 100..200);
    assert_eq!(consume(&cluster, "orders"), Vec::from_iter(0..200));
}

#[test]
fn one_command_changes_the_replicas_of_all_topics() {
    let dir = scratch().unwrap();
    let mut cluster = start(&dir, 3);
    ok(
        &cluster,
        "topic create orders --partitions 3 --replication-factor 1",
    );
    ok(&cluster, "queue create jobs");
    for topic in ["orders", "jobs"] {
        produce(&cluster, topic, 0..50);
    }
    assert!(ok(&cluster, "topic alter jobs --replication-factor 1").contains("replicas 1"));
    ok(&cluster, "topic alter --all --replication-factor 3");
    cluster.take(1).unwrap().kill().unwrap();
    for topic in ["orders", "jobs"] {
        produce(&cluster, topic, 50..60);
        assert_eq!(consume(&cluster, topic), Vec::from_iter(0..60));
    }
}
