//! A worker stops instead of using state that does not fit its input.

use quipu_client::{Change, Client, GroupOffset, NewTopic, Offset, Result, Worker};
use quipu_testing::TestCluster;

use super::{
    counting::{Counter, GROUP, STATE, cluster, config, counts, processed, send, start},
    soon,
};

/// Returns a cluster whose group has counted two records, and has no member.
async fn counted() -> TestCluster {
    let cluster = cluster(1, 1).await;
    let client = cluster.client();
    let worker = start(&client, "a").await;
    send(&client, &["x", "x"]).await;
    processed(&client, 2).await;
    worker.close().await.unwrap();
    cluster
}

async fn try_start(client: &Client) -> Result<Worker> {
    client.transform_with_state(config("a"), Counter).await
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T>, text: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(text), "{error}");
}

#[tokio::test]
async fn offsets_that_move_back_count_nothing_twice() {
    let cluster = counted().await;
    let client = cluster.client();
    let reset = async |offset| {
        let offsets = [GroupOffset::new("in", 0, Offset::new(offset))];
        let admin = client.admin();
        admin.alter_group_offsets(GROUP, &offsets).await.unwrap();
    };
    reset(1).await;
    let stopped = soon(start(&client, "a").await.wait()).await;
    assert_fails(stopped, "reset the group's offset to 2");

    reset(2).await;
    let _worker = start(&client, "a").await;
    send(&client, &["x"]).await;
    processed(&client, 3).await;
    assert_eq!(counts(&cluster).await["ada"], [1, 2, 3]);
}

#[tokio::test]
async fn lost_state_is_not_taken_for_empty_state() {
    let cluster = counted().await;
    let (client, admin) = (cluster.client(), cluster.client().admin());
    admin.delete_records(STATE, 0, None).await.unwrap();
    let stopped = soon(start(&client, "a").await.wait()).await;
    assert_fails(stopped, "for in/0 cannot be restored");

    admin.delete_topic(STATE).await.unwrap();
    assert_fails(try_start(&client).await, "with its state does not exist");

    let with_retention = NewTopic::new(STATE).partitions(1);
    admin.create_topic(with_retention).await.unwrap();
    assert_fails(try_start(&client).await, "retention would delete the state");
}

#[tokio::test]
async fn added_partitions_stop_the_worker_before_its_next_commit() {
    let cluster = counted().await;
    let client = cluster.client();
    let mut worker = start(&client, "a").await;
    client.admin().add_partitions("in", 2).await.unwrap();
    send(&client, &["x"]).await;
    assert_fails(soon(worker.wait()).await, "keys have moved away");
    assert_fails(try_start(&client).await, "keys have moved away");
    assert_eq!(counts(&cluster).await["ada"], [1, 2]);

    let plans = client.plans();
    let plan = plans.prepare(&Change::add_partitions(STATE, 2)).await;
    plans.apply(&plan.unwrap()).await.unwrap();
    let _worker = start(&client, "a").await;
    processed(&client, 3).await;
}

#[tokio::test]
async fn state_needs_one_input_topic() {
    let cluster = cluster(1, 1).await;
    let (client, mut config) = (cluster.client(), config("a"));
    config.group.topics.push("out".to_owned());
    let started = client.transform_with_state(config, Counter).await;
    assert_fails(started, "one topic");
}
