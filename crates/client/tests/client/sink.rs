//! Tests of `ProducerSink` against a fake broker.

use std::{
    collections::HashSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{SinkExt, StreamExt, stream};
use quipu_client::{ErrorKind, ErrorReason, OwnedRecord, ProducerConfig};
use tokio::time::{Instant, sleep, timeout};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const SECOND: Duration = Duration::from_secs(1);

fn record(number: usize) -> OwnedRecord {
    OwnedRecord::new(TOPIC).value(format!("{number:0>100}"))
}

fn small_buffer() -> ProducerConfig {
    ProducerConfig {
        batch_bytes: 1024,
        buffer_bytes: 4096,
        ..ProducerConfig::default()
    }
}

#[tokio::test(start_paused = true)]
async fn forwarded_stream_is_stored_once_and_in_order() {
    let broker = Broker::start(1, |n| match n % 7 {
        3 => ProduceBehavior::DisconnectAfterAppend,
        _ => ProduceBehavior::Normal,
    });
    let producer = broker.client().producer(small_buffer()).await.unwrap();
    let records = stream::iter(0..300).map(record).map(Ok);
    records.forward(producer.sink()).await.unwrap();
    // The closed sink leaves the producer open.
    producer.send(record(300).as_record()).await.unwrap();
    let expected: Vec<_> = (0..=300).map(|n| format!("{n:0>100}")).collect();
    assert_eq!(broker.values(0), expected);
}

#[tokio::test(start_paused = true)]
async fn full_buffer_stops_the_sink() {
    let broker = Broker::start(1, |_| ProduceBehavior::Ignored);
    let producer = broker.client().producer(small_buffer()).await.unwrap();
    let (mut sink, mut accepted) = (producer.sink(), 0);
    while let Ok(fed) = timeout(SECOND, sink.feed(record(accepted))).await {
        fed.unwrap();
        accepted += 1;
        assert!(accepted <= 41, "the buffer has room for 40 records");
    }
    assert!(accepted > 20, "{accepted}");
}

#[tokio::test(start_paused = true)]
async fn each_failed_record_causes_one_error() {
    let broker = Broker::start(1, |n| match n {
        0 => ProduceBehavior::Refused(ErrorReason::TopicForbidden, false),
        _ => ProduceBehavior::Normal,
    });
    let producer = broker.client().producer(small_buffer()).await.unwrap();
    let mut sink = producer.sink();
    // The failure comes while no call to the sink is running.
    sink.feed(record(0)).await.unwrap();
    sink.feed(record(1)).await.unwrap();
    sleep(SECOND).await;
    assert!(sink.flush().await.unwrap_err().is_forbidden());
    sink.flush().await.unwrap();

    let too_large = OwnedRecord::new(TOPIC).value(vec![0; 5000]);
    let error = sink.send(too_large).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidArgument);
    sink.send(record(2)).await.unwrap();
    assert_eq!(broker.values(0), [1, 2].map(|n| format!("{n:0>100}")));
}

#[tokio::test(start_paused = true)]
async fn steady_stream_shares_batches_and_close_does_not_linger() {
    let batches = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&batches);
    let broker = Broker::start(1, move |_| {
        counted.fetch_add(1, Ordering::Relaxed);
        ProduceBehavior::Normal
    });
    let config = ProducerConfig {
        linger: 60 * SECOND,
        ..ProducerConfig::default()
    };
    let producer = broker.client().producer(config).await.unwrap();
    let began = Instant::now();
    let records = stream::iter(0..10).then(|number| async move {
        sleep(SECOND).await;
        Ok(record(number))
    });
    records.forward(producer.sink()).await.unwrap();
    assert_eq!(broker.values(0).len(), 10);
    assert_eq!(batches.load(Ordering::Relaxed), 1);
    assert!(began.elapsed() < 30 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn message_id_selects_partition_of_owned_record() {
    let broker = Broker::start(2, |_| ProduceBehavior::Normal);
    let producer = broker.client().producer(small_buffer()).await.unwrap();
    let mut partitions = HashSet::new();
    for id in 0..20 {
        let record = record(0).header("quipu-message-id", id.to_string());
        let first = producer.send(record.as_record()).await.unwrap();
        let second = producer.send(record.as_record()).await.unwrap();
        assert_eq!(first.partition, second.partition);
        partitions.insert(first.partition);
    }
    assert_eq!(partitions.len(), 2);
}
