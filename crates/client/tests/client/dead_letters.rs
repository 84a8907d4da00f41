//! Tests of `DeadLetterQueue` against a fake broker.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use quipu_client::{
    DeadLetterFilter, DeadLetterQueue, ErrorReason, NewTopic, ProducerConfig, Record,
};
use quipu_model::headers;

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const LETTERS: usize = 5;

async fn fill_queue(broker: &Arc<Broker>) -> DeadLetterQueue {
    let client = broker.client();
    let producer = client.producer(ProducerConfig::default()).await.unwrap();
    client
        .admin()
        .create_topic(NewTopic::new("t.g.dead").partitions(1))
        .await
        .unwrap();
    let failure = [
        (headers::ORIGIN_TOPIC, TOPIC),
        (headers::ORIGIN_PARTITION, "0"),
        (headers::ORIGIN_OFFSET, "0"),
        (headers::ORIGIN_TIMESTAMP, "1"),
        (headers::GROUP, "g"),
        (headers::ATTEMPTS, "1"),
        (headers::FIRST_FAILED, "2"),
        (headers::FAILED, "2"),
        (headers::CAUSE, "bad"),
        ("__dlq.errors.group", "g"),
        (headers::REDRIVEN, "earlier"),
        ("quipu-mine", "x"),
    ];
    let failure = failure.map(|(name, value)| (name, Some(value.as_bytes())));
    // The records are so large that each gets its own batch.
    for _ in 0..LETTERS {
        let record = Record::new("t.g.dead").value(vec![b'x'; 40 << 10]);
        producer.send(record.headers(&failure)).await.unwrap();
    }
    DeadLetterQueue::new(&client, "t.g.dead")
}

#[tokio::test(start_paused = true)]
async fn failed_redrive_does_not_send_acknowledged_records_again() {
    let rejected_from = Arc::new(AtomicU64::new(u64::MAX));
    let first = Arc::clone(&rejected_from);
    let broker = Broker::start(1, move |n| match n >= first.load(Ordering::Relaxed) {
        true => ProduceBehavior::Refused(ErrorReason::BatchTooLarge, false),
        false => ProduceBehavior::Normal,
    });
    let letters = fill_queue(&broker).await;
    let everything = DeadLetterFilter::default();
    rejected_from.store(broker.requests() + 2, Ordering::Relaxed);
    let error = letters.redrive(&everything).await.unwrap_err();
    assert!(error.is(ErrorReason::BatchTooLarge));
    assert_eq!(broker.records(TOPIC, 0).len(), 2);

    rejected_from.store(u64::MAX, Ordering::Relaxed);
    let summary = letters.redrive(&everything).await.unwrap();
    assert_eq!(summary.sent, LETTERS as u64 - 2);
    assert_eq!(broker.records(TOPIC, 0).len(), LETTERS);
}

#[tokio::test(start_paused = true)]
async fn redriven_record_keeps_own_headers_and_names_its_letter() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let letters = fill_queue(&broker).await;
    letters.redrive(&DeadLetterFilter::default()).await.unwrap();
    let expected = [
        headers::new("quipu-mine", "x"),
        headers::new(headers::REDRIVEN, "t.g.dead/0/0"),
    ];
    assert_eq!(broker.records(TOPIC, 0)[0].headers, expected);
}

#[tokio::test(start_paused = true)]
async fn letters_of_each_key_are_sent_once_although_others_lie_between_them() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let letters = fill_queue(&broker).await;
    let first = broker.records("t.g.dead", 0).remove(0);
    let failure = quipu_client::borrow_headers(&first.headers);
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    for key in [b"a", b"b", b"c"].repeat(1500) {
        let record = Record::new("t.g.dead").key(&key[..]).headers(&failure);
        drop(producer.enqueue(record).await.unwrap());
    }
    producer.close().await.unwrap();
    let of_key = |key: &'static str| DeadLetterFilter {
        key: Some(key.into()),
        ..DeadLetterFilter::default()
    };
    assert_eq!(letters.redrive(&of_key("a")).await.unwrap().sent, 1500);
    let progress = letters.progress();
    assert_eq!(
        (progress.handled, progress.read, progress.total),
        (1500, 4505, 4505)
    );
    assert_eq!(letters.redrive(&of_key("a")).await.unwrap().sent, 0);
    assert_eq!(letters.discard(&of_key("b")).await.unwrap(), 1500);
    let rest = letters.redrive(&DeadLetterFilter::default()).await.unwrap();
    assert_eq!(rest.sent, 1500 + LETTERS as u64);
    assert_eq!(broker.records(TOPIC, 0).len(), 3000 + LETTERS);
}
