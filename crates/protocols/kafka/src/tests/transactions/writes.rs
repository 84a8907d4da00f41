//! Late, repeated and invalid requests of producers.

use quipu_model::Decision::{Abort, Commit};

use super::{MAX_TIMEOUT_MS, Producer, V1, V2, codes, with_producer};
use crate::{
    error::ErrorCode::{
        InvalidProducerEpoch, InvalidProducerIdMapping, InvalidRecord, InvalidRequest,
        InvalidTransactionTimeout, InvalidTxnState, OperationNotAttempted, ProducerFenced,
        TransactionAbortable, UnknownTopicOrPartition,
    },
    wire::messages::{end_txn_request::EndTxnRequest, produce_request::ProduceRequest},
};

#[test]
fn repeated_requests_get_the_same_response_and_change_nothing() {
    with_producer(&[V1, V2], async |mut p| {
        let init = p.init_request(MAX_TIMEOUT_MS);
        p.init(MAX_TIMEOUT_MS).await;
        assert_eq!(p.expect(&init, 5, &[]).await.producer_epoch, p.epoch);

        let batch = p.produce_request("a");
        p.send("a").await;
        p.add_partition().await;
        p.expect(&batch, p.produce_version(), &[]).await;

        let (commit, abort) = (p.end_request(Commit), p.end_request(Abort));
        let first = p.expect(&commit, p.end_version(), &[]).await;
        p.end(Commit).await;
        assert_eq!(p.expect(&commit, p.end_version(), &[]).await, first);
        p.expect(&abort, p.end_version(), &[InvalidTxnState]).await;
        assert_eq!(p.committed().await, ["a"]);
    });
}

#[test]
fn pipelined_batches_keep_their_order_and_precede_the_commit() {
    with_producer(&[V1, V2], async |mut p| {
        // The partition and the coordinator are ready after this transaction.
        p.send("aborted").await;
        p.end(Abort).await;
        p.add_partition().await;
        let values: Vec<_> = (0..200).map(|number| number.to_string()).collect();
        for value in &values {
            p.client
                .post(&p.produce_request(value), p.produce_version())
                .await;
            p.sequence += 1;
        }
        p.client.post(&p.end_request(Commit), p.end_version()).await;
        for _ in &values {
            let response = p
                .client
                .response::<ProduceRequest>(p.produce_version())
                .await;
            assert!(codes(&response).is_empty(), "{response:?}");
        }
        assert_eq!(
            p.client
                .response::<EndTxnRequest>(p.end_version())
                .await
                .error_code,
            0
        );
        p.wait_until_complete().await;
        assert_eq!(p.committed().await, values);
    });
}

#[test]
fn late_end_does_not_end_the_next_transaction() {
    with_producer(&[V2], async |mut p| {
        for (first, second) in [(Commit, Abort), (Abort, Commit)] {
            p.send("first").await;
            let late = p.end_request(first);
            p.end(first).await;
            p.send("second").await;
            p.expect(&late, 5, &[ProducerFenced]).await;
            p.end(second).await;
        }
        assert_eq!(p.committed().await, ["first", "second"]);
    });
}

#[test]
fn late_batch_opens_no_transaction() {
    with_producer(&[V1, V2], async |mut p| {
        p.send("a").await;
        let late = p.produce_request("late");
        p.end(Commit).await;
        let error = if p.version == V1 {
            TransactionAbortable
        } else {
            InvalidProducerEpoch
        };
        p.expect(&late, p.produce_version(), &[error]).await;
        p.send("b").await;
        p.end(Commit).await;
        assert_eq!(p.committed().await, ["a", "b"]);
    });
}

#[test]
fn batches_need_a_registered_partition_and_their_transactional_id() {
    with_producer(&[V1], async |mut p| {
        let mut adding = p.add_request();
        adding.topics[0].partitions = vec![0, 9];
        p.expect(
            &adding,
            3,
            &[OperationNotAttempted, UnknownTopicOrPartition],
        )
        .await;

        let mut batch = p.produce_request("a");
        p.expect(&batch, 10, &[InvalidTxnState]).await;
        p.expect(&batch, 11, &[TransactionAbortable]).await;
        batch.transactional_id = Some("other".into());
        p.expect(&batch, 12, &[InvalidProducerIdMapping]).await;
        batch.transactional_id = None;
        p.expect(&batch, 12, &[InvalidRecord]).await;
        assert!(p.committed().await.is_empty());
    });
}

#[test]
fn commit_cannot_overtake_the_first_batch_and_abort_fences_it() {
    with_producer(&[V2], async |mut p| {
        // The second round follows a committed transaction.
        for value in ["a", "b"] {
            let late = p.produce_request("late");
            p.expect(&p.end_request(Commit), 5, &[InvalidTxnState])
                .await;
            p.end(Abort).await;
            p.expect(&late, 12, &[InvalidProducerEpoch]).await;
            p.send(value).await;
            p.end(Commit).await;
        }
        assert_eq!(p.committed().await, ["a", "b"]);
    });
}

#[test]
fn successor_aborts_the_open_transaction_and_fences_its_producer() {
    with_producer(&[V1, V2], async |mut p| {
        p.send("old").await;
        let mut successor = Producer::start(p.address, p.name, p.version).await;
        p.expect(
            &p.produce_request("late"),
            p.produce_version(),
            &[InvalidProducerEpoch],
        )
        .await;
        for (version, init_version, error) in [(1, 3, InvalidProducerEpoch), (2, 4, ProducerFenced)]
        {
            p.expect(&p.add_request(), version, &[error]).await;
            p.expect(&p.end_request(Commit), version, &[error]).await;
            p.expect(&p.init_request(1000), init_version, &[error])
                .await;
        }
        p.expect(&p.end_request(Abort), 5, &[ProducerFenced]).await;
        successor.send("new").await;
        successor.end(Commit).await;
        assert_eq!(p.committed().await, ["new"]);
    });
}

#[test]
fn timeout_fences_the_producer_until_it_takes_a_new_epoch() {
    with_producer(&[V1, V2], async |mut p| {
        p.init(1).await;
        // A batch could arrive after the timeout, so the transaction begins without one.
        p.expect(&p.add_request(), 3, &[]).await;
        p.wait_until_complete().await;
        p.expect(
            &p.produce_request("late"),
            p.produce_version(),
            &[InvalidProducerEpoch],
        )
        .await;
        p.expect(&p.end_request(Commit), p.end_version(), &[ProducerFenced])
            .await;
        if p.version == V2 {
            p.end(Abort).await;
        }
        p.init(MAX_TIMEOUT_MS).await;
        p.send("a").await;
        p.end(Commit).await;
        assert_eq!(p.committed().await, ["a"]);
    });
}

#[test]
fn invalid_init_is_refused_and_fences_nobody() {
    with_producer(&[V1], async |mut p| {
        p.send("a").await;
        for timeout_ms in [-1, 0, MAX_TIMEOUT_MS + 1] {
            p.expect(&p.init_request(timeout_ms), 5, &[InvalidTransactionTimeout])
                .await;
        }
        for (id, epoch) in [("", 0), (&"x".repeat(1025), 0), (p.name, -1)] {
            let mut request = p.init_request(1000);
            (request.transactional_id, request.producer_epoch) = (Some(id.into()), epoch);
            p.expect(&request, 5, &[InvalidRequest]).await;
        }
        p.end(Commit).await;
    });
}
