//! Positions and offsets of group members.

use std::time::Duration;

use futures::FutureExt;
use quipu_client::{GroupConfig, GroupConsumer, Offset};

use super::fixture::{Fixture, GROUP, begin_with, commit, eventually, soon, text};

async fn next(member: &mut GroupConsumer) -> String {
    text(&soon(member.recv()).await.unwrap().unwrap())
}

/// Polls a member until it has one partition. It must return no record.
async fn await_one_partition(member: &mut GroupConsumer) {
    eventually(async || {
        assert!(member.recv().now_or_never().is_none());
        member.assignment().len() == 1
    })
    .await;
}

#[tokio::test]
async fn committed_offsets_pass_markers_and_aborted_records() {
    let fixture = Fixture::start().await;
    let mut producer = fixture.producer().await;
    commit(&mut producer, "a").await;
    let config = GroupConfig {
        auto_commit_interval: Some(Duration::from_millis(10)),
        ..GroupConfig::new(GROUP, "out")
    };
    let mut member = fixture.client.group_consumer(config).unwrap();
    let tracker = member.tracker();
    let record = member.recv().await.unwrap().unwrap();
    assert_eq!(record.text().unwrap(), "a");
    tracker.finish(&record);
    member.commit().await.unwrap();
    assert_eq!(fixture.committed().await, 2);

    let transaction = begin_with(&mut producer, "aborted").await;
    let refused = transaction.send_offsets(&member.positions()).await;
    assert!(
        refused
            .unwrap_err()
            .to_string()
            .contains("auto_commit_interval")
    );
    drop(transaction);
    tokio::select! {
        batch = member.next_batch() => panic!("{batch:?}"),
        () = eventually(async || fixture.committed().await == 4) => {}
    }
    assert_eq!(member.position("out", 0), Some(Offset::new(4)));
    member.close().await.unwrap();
    fixture.node.stop().await;
}

#[tokio::test]
async fn offsets_follow_their_transaction_and_the_next_owner_waits() {
    let fixture = Fixture::start().await;
    fixture.input(0, &["a", "b"]).await;
    let (mut producer, mut first) = (fixture.producer().await, fixture.member());
    assert_eq!(next(&mut first).await, "a");
    let transaction = producer.begin().await.unwrap();
    transaction.send_offsets(&first.positions()).await.unwrap();
    drop(transaction);
    first.rewind().await.unwrap();

    assert_eq!(next(&mut first).await, "a");
    let transaction = producer.begin().await.unwrap();
    transaction.send_offsets(&first.positions()).await.unwrap();
    assert_eq!(fixture.committed().await, 0);
    first.close().await.unwrap();
    // The new partition has no pending offset, so it shows when the next member has started.
    fixture
        .client
        .admin()
        .add_partitions("in", 3)
        .await
        .unwrap();
    fixture.input(2, &["other"]).await;
    let mut second = fixture.member();
    assert_eq!(next(&mut second).await, "other");
    transaction.commit().await.unwrap();
    assert_eq!(next(&mut second).await, "b");
    second.close().await.unwrap();
    fixture.node.stop().await;
}

#[tokio::test]
async fn transaction_fails_if_its_input_has_moved() {
    let fixture = Fixture::start().await;
    fixture.input(0, &["a"]).await;
    fixture.input(1, &["b"]).await;
    let (mut producer, mut first) = (fixture.producer().await, fixture.member());
    next(&mut first).await;
    next(&mut first).await;
    let transaction = begin_with(&mut producer, "a and b").await;
    // Positions that were never sent do not protect the input.
    drop(first.positions());
    let mut second = fixture.member();
    await_one_partition(&mut first).await;
    transaction
        .send_offsets(&first.positions())
        .await
        .unwrap_err();
    assert!(transaction.commit().await.unwrap_err().is_retryable());
    first.rewind().await.unwrap();
    assert_ne!(next(&mut first).await, next(&mut second).await);

    // Only the coordinator knows that these positions are from a former member.
    let positions = second.positions();
    second.close().await.unwrap();
    let transaction = begin_with(&mut producer, "stale").await;
    transaction.send_offsets(&positions).await.unwrap_err();
    assert!(transaction.commit().await.unwrap_err().is_retryable());
    assert!(fixture.output().await.is_empty());
    first.close().await.unwrap();
    fixture.node.stop().await;
}
