//! Commits, aborts, fencing and administration.

use std::time::Duration;

use quipu_client::{
    ErrorReason, Isolation, Record, TransactionError, TransactionState, TransactionalProducerConfig,
};

use super::fixture::{Fixture, ID, begin_with, commit, out, soon};

#[tokio::test]
async fn commit_sends_lingering_records_and_reveals_all() {
    let fixture = Fixture::start().await;
    let mut producer = fixture.producer().await;
    producer.begin().await.unwrap().commit().await.unwrap();
    let transaction = begin_with(&mut producer, "a").await;
    drop(transaction.enqueue(out("c").partition(1)).await.unwrap());
    assert!(fixture.output().await.is_empty());
    assert_eq!(fixture.read(Isolation::ReadUncommitted).await, ["a"]);
    soon(transaction.commit()).await.unwrap();
    commit(&mut producer, "b").await;
    assert_eq!(fixture.output().await, ["a", "b", "c"]);
    fixture.node.stop().await;
}

#[tokio::test]
async fn aborted_records_never_reach_the_next_transaction() {
    let fixture = Fixture::start().await;
    let mut producer = fixture.producer().await;
    let full_batch = "x".repeat(64 << 10);
    // The abort meets batches that are stored, in flight, waiting and lingering.
    for round in 0..12 {
        let transaction = producer.begin().await.unwrap();
        for _ in 0..round {
            drop(transaction.enqueue(out(&full_batch)).await.unwrap());
            tokio::task::yield_now().await;
        }
        let lingering = transaction.enqueue(out("lingering")).await.unwrap();
        match round % 2 {
            0 => transaction.abort().await.unwrap(),
            _ => drop(transaction),
        }
        commit(&mut producer, "kept").await;
        assert!(
            lingering
                .await
                .unwrap_err()
                .is(ErrorReason::TransactionAborted)
        );
    }
    drop(begin_with(&mut producer, "dropped").await);
    fixture.await_state(TransactionState::Aborted).await;
    assert_eq!(fixture.output().await, ["kept"; 12]);
    fixture.node.stop().await;
}

#[tokio::test]
async fn failed_record_prevents_the_commit() {
    let fixture = Fixture::start().await;
    let mut producer = fixture.producer().await;
    let too_large = "x".repeat(9 << 20);
    // The broker rejects the first record, and the client the second.
    for invalid in [out(&too_large), Record::new("missing")] {
        let transaction = begin_with(&mut producer, "lost").await;
        transaction.send(invalid).await.unwrap_err();
        let error = transaction.commit().await.unwrap_err();
        assert!(matches!(error, TransactionError::Aborted(_)), "{error}");
        assert!(!error.is_retryable());
        commit(&mut producer, "kept").await;
    }
    assert_eq!(fixture.output().await, ["kept"; 2]);
    fixture.node.stop().await;
}

#[tokio::test]
async fn fenced_producer_stops_and_leaves_its_successor_alone() {
    let fixture = Fixture::start().await;
    for sends_again in [false, true] {
        let mut old = fixture.producer().await;
        let stale = begin_with(&mut old, "old").await;
        let mut new = fixture.producer().await;
        let current = begin_with(&mut new, "new").await;
        if sends_again {
            stale.send(out("late")).await.unwrap_err();
        }
        assert!(matches!(
            stale.commit().await,
            Err(TransactionError::Fenced(_))
        ));
        assert!(matches!(
            old.begin().await,
            Err(TransactionError::Fenced(_))
        ));
        current.commit().await.unwrap();
    }
    assert_eq!(fixture.output().await, ["new"; 2]);
    fixture.node.stop().await;
}

#[tokio::test]
async fn producer_continues_after_a_timeout() {
    let fixture = Fixture::start().await;
    let config = TransactionalProducerConfig {
        transaction_timeout: Duration::from_secs(1),
        ..TransactionalProducerConfig::default()
    };
    let mut producer = fixture
        .client
        .transactional_producer(ID, config)
        .await
        .unwrap();
    let mut has_timed_out = false;
    // On a loaded machine, other transactions can time out too.
    soon(async {
        loop {
            let transaction = producer.begin().await.unwrap();
            if transaction.send(out("once")).await.is_ok() && !has_timed_out {
                fixture.await_state(TransactionState::Aborted).await;
                has_timed_out = true;
            }
            match transaction.commit().await {
                Ok(()) => break,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    })
    .await;
    assert_eq!(fixture.output().await, ["once"]);
    fixture.node.stop().await;
}

#[tokio::test]
async fn administrator_finds_and_aborts_a_transaction() {
    let fixture = Fixture::start().await;
    let admin = fixture.client.transactions();
    assert_eq!(admin.list(None).await.unwrap(), []);
    let mut producer = fixture.producer().await;
    let transaction = begin_with(&mut producer, "lost").await;
    let described = admin.describe(ID).await.unwrap();
    assert_eq!(described.partitions, [("out".to_owned(), 0)]);
    assert_eq!(described.coordinator, Some(1));
    assert_eq!(admin.list(None).await.unwrap()[0].transactional_id, ID);
    assert_eq!(
        admin.list(Some(Duration::from_secs(600))).await.unwrap(),
        []
    );
    assert_eq!(admin.open().await.unwrap()[0].producer, described.producer);
    assert_eq!(admin.hanging().await.unwrap(), []);

    admin
        .abort_hanging("out", 0, described.producer)
        .await
        .unwrap();
    assert_eq!(admin.open().await.unwrap(), []);
    admin.abort(ID).await.unwrap();
    assert!(
        transaction
            .send(out("late"))
            .await
            .unwrap_err()
            .is_retryable()
    );
    drop(transaction);
    commit(&mut producer, "kept").await;
    assert_eq!(fixture.output().await, ["kept"]);
    fixture.node.stop().await;
}
