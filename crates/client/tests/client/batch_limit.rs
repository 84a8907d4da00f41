//! Tests that batches fit the limit of their topic.

use quipu_client::{DeliveryFuture, ErrorReason, Producer, ProducerConfig, Record, TimestampMs};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

/// Enqueues records of these sizes, each with its number as the timestamp.
async fn enqueue(producer: &Producer, sizes: &[usize]) -> Vec<DeliveryFuture> {
    let mut deliveries = Vec::new();
    for (number, size) in (0..).zip(sizes) {
        let record = Record::new(TOPIC)
            .key("k")
            .value(vec![7; *size])
            .headers(&[("h", None)]);
        let record = record.timestamp(TimestampMs::new(number));
        deliveries.push(producer.enqueue(record).await.unwrap());
    }
    deliveries
}

#[tokio::test(start_paused = true)]
async fn batches_fit_a_known_limit_at_once() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    broker.set_max_batch_bytes(500);
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    enqueue(&producer, &[100; 50]).await;
    producer.close().await.unwrap();
    assert_eq!(producer.statistics().retries, 0);
    assert_eq!(broker.records(TOPIC, 0).len(), 50);
}

#[tokio::test(start_paused = true)]
async fn lowered_limit_fails_only_the_record_that_exceeds_it() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    let mut sizes = [100; 50];
    sizes[20] = 1000;
    let mut deliveries = enqueue(&producer, &sizes).await;
    broker.set_max_batch_bytes(500);
    let error = producer.flush().await.unwrap_err();
    assert!(error.is(ErrorReason::BatchTooLarge), "{error}");
    assert_eq!(producer.statistics().buffered_bytes, 0);
    deliveries.remove(20).await.unwrap_err();
    let stored = broker.records(TOPIC, 0);
    assert_eq!(stored.len(), 49);
    for (delivery, record) in deliveries.into_iter().zip(stored) {
        let sent = delivery.await.unwrap();
        assert_eq!(
            (sent.offset, sent.timestamp),
            (Some(record.offset), record.timestamp)
        );
        assert_eq!(record.headers[0].key_str(), "h");
        assert_eq!(record.key.unwrap(), "k");
    }
}

#[tokio::test(start_paused = true)]
async fn halves_of_a_stored_batch_are_not_stored_again() {
    let broker = Broker::start(1, |number| match number {
        0 => ProduceBehavior::DisconnectAfterAppend,
        1 => ProduceBehavior::Refused(ErrorReason::BatchTooLarge, false),
        _ => ProduceBehavior::Normal,
    });
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    enqueue(&producer, &[100; 50]).await;
    producer.close().await.unwrap();
    assert_eq!(broker.records(TOPIC, 0).len(), 50);
}

#[tokio::test(start_paused = true)]
async fn the_error_of_a_large_record_names_the_buffer_if_that_is_the_limit() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let config = ProducerConfig {
        buffer_bytes: 2 << 20,
        ..ProducerConfig::default()
    };
    let producer = broker.client().producer(config).await.unwrap();
    for (bytes, advice) in [(3 << 20, "buffer_bytes"), (33 << 20, "split it")] {
        let record = Record::new(TOPIC).value("a".repeat(bytes));
        let error = producer.send(record).await.unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
}
