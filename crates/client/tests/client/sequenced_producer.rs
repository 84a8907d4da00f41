//! Tests of `SequencedProducer`: each batch is stored once, even if another process sends it again.

use std::sync::Arc;

use quipu_client::{
    ErrorKind, ErrorReason, Offset, Outcome, ProducerId, Record, Result, SequencedProducer,
};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

/// Creates a producer as a restarted process does, with the stored producer id.
fn restarted_producer(broker: &Arc<Broker>, id: ProducerId) -> SequencedProducer {
    broker.client().sequenced_producer(TOPIC, 0, id)
}

async fn new_id(broker: &Arc<Broker>) -> ProducerId {
    broker.client().new_producer_id().await.unwrap()
}

async fn send(producer: &SequencedProducer, first: u64, values: &[&str]) -> Result<Option<Offset>> {
    let records = values
        .iter()
        .map(|v| Record::new(TOPIC).value(v.as_bytes()));
    producer.send(first, &records.collect::<Vec<_>>()).await
}

#[tokio::test(start_paused = true)]
async fn batches_are_stored_once_despite_transient_errors() {
    let broker = Broker::start(1, |n| match n % 5 {
        0 => ProduceBehavior::DisconnectAfterAppend,
        1 => ProduceBehavior::DisconnectBeforeAppend,
        2 => ProduceBehavior::Refused(ErrorReason::NotLeader, true),
        3 => ProduceBehavior::AppendWithoutResponse,
        _ => ProduceBehavior::Normal,
    });
    let producer = restarted_producer(&broker, new_id(&broker).await);
    for n in 0..10 {
        let stored = send(&producer, 2 * n, &["a", "b"]).await.unwrap();
        assert_eq!(stored, Some(Offset::new(2 * n)));
    }
    assert_eq!(broker.values(0), ["a", "b"].repeat(10));
}

#[tokio::test(start_paused = true)]
async fn batch_resent_after_process_kill_is_stored_once() {
    let broker = Broker::start(1, |n| match n {
        0 => ProduceBehavior::AppendWithoutResponse,
        2 => ProduceBehavior::AppendLate,
        _ => ProduceBehavior::Normal,
    });
    let id = new_id(&broker).await;
    for (first, values) in [(0, ["a", "b"]), (2, ["c", "d"])] {
        let killed = restarted_producer(&broker, id);
        let sending = tokio::spawn(async move { send(&killed, first, &values).await });
        while broker.requests() <= first {
            tokio::task::yield_now().await;
        }
        sending.abort();
        let stored = send(&restarted_producer(&broker, id), first, &values).await;
        assert_eq!(stored.unwrap(), Some(Offset::new(first)));
    }
    // The killed process had a batch in flight. Let it reach the broker now.
    assert_eq!(broker.append_late_requests(), [None]);
    assert_eq!(broker.values(0), ["a", "b", "c", "d"]);
}

#[tokio::test(start_paused = true)]
async fn a_sequence_that_the_partition_has_forgotten_is_refused() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = restarted_producer(&broker, new_id(&broker).await);
    for n in 0..7 {
        send(&producer, n, &["a"]).await.unwrap();
    }
    let refused = send(&producer, 0, &["a"]).await.unwrap_err();
    assert!(refused.is(ErrorReason::OutOfOrderSequence), "{refused}");
    assert_eq!(refused.outcome(), Outcome::Indefinite);
    assert_eq!(broker.values(0).len(), 7);
}

#[tokio::test(start_paused = true)]
async fn other_records_at_a_used_sequence_are_refused() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = restarted_producer(&broker, new_id(&broker).await);
    let record = || Record::new(TOPIC).key(b"k").value(b"a");
    producer.send(0, &[record(), record()]).await.unwrap();
    for other in [
        record().value(b"b"),
        record().key(b"l"),
        record().headers(&[("h", None)]),
    ] {
        let refused = producer.send(0, &[record(), other]).await.unwrap_err();
        assert!(refused.is(ErrorReason::OutOfOrderSequence), "{refused}");
        assert_eq!(refused.outcome(), Outcome::Definite);
    }
    let shorter = producer.send(0, &[record()]).await.unwrap_err();
    assert!(shorter.is(ErrorReason::OutOfOrderSequence), "{shorter}");
    let repeated = producer.send(0, &[record(), record()]).await;
    assert_eq!(repeated.unwrap(), Some(Offset::ZERO));
    assert_eq!(broker.values(0), ["a", "a"]);
}

#[tokio::test(start_paused = true)]
async fn a_repetition_of_deleted_records_is_an_error_of_its_own() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = restarted_producer(&broker, new_id(&broker).await);
    send(&producer, 0, &["a"]).await.unwrap();
    broker.trim(0, 1);
    let unknown = send(&producer, 0, &["a"]).await.unwrap_err();
    assert!(unknown.is(ErrorReason::DuplicateSequence), "{unknown}");
    assert_eq!(unknown.outcome(), Outcome::Indefinite);
    let next = send(&producer, 1, &["b"]).await;
    assert_eq!(next.unwrap(), Some(Offset::new(1)));
}

#[tokio::test(start_paused = true)]
async fn out_of_sequence_or_misrouted_batch_is_rejected() {
    let broker = Broker::start(2, |_| ProduceBehavior::Normal);
    let producer = restarted_producer(&broker, new_id(&broker).await);
    send(&producer, 0, &["a"]).await.unwrap();
    let gap = send(&producer, 2, &["c"]).await.unwrap_err();
    assert!(gap.is(ErrorReason::OutOfOrderSequence));
    assert_eq!(gap.outcome(), Outcome::Definite);
    let others = [
        Record::new("other"),
        Record::new(TOPIC).partition(1),
        Record::new(TOPIC).partition(0).key(b"k"),
    ];
    for wrong in [&others[..1], &others[1..2], &others[1..], &[]] {
        let refused = producer.send(1, wrong).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::InvalidArgument);
    }
    producer.send(1, &others[2..]).await.unwrap();
}
