//! The acknowledgements, and no timer, decide when the batches of a producer leave.

use std::{sync::Arc, time::Duration};

use quipu_client::{Compression, ProducerConfig, Record};
use tokio::time::Instant;

use crate::{
    fake::{Broker, ProduceBehavior, TOPIC},
    producer::{producer, send_all, values},
};

const ROUND_TRIP: Duration = Duration::from_millis(10);

/// Lets tasks await 20 sends each, with the defaults. Returns the round trips that this took.
async fn rounds_of_tasks(broker: &Arc<Broker>, tasks: usize) -> u128 {
    let producer = producer(broker, ProducerConfig::default()).await;
    let (mut all, started) = (tokio::task::JoinSet::new(), Instant::now());
    for _ in 0..tasks {
        let producer = producer.clone();
        all.spawn(async move {
            for _ in 0..20 {
                let record = Record::new(TOPIC).value(b"v");
                producer.send(record).await.unwrap();
            }
        });
    }
    all.join_all().await;
    started.elapsed().as_millis() / ROUND_TRIP.as_millis()
}

#[tokio::test(start_paused = true)]
async fn awaited_sends_wait_for_no_timer_and_share_each_round_trip() {
    for tasks in [1, 16, 256] {
        let broker = Broker::start(4, |_| ProduceBehavior::Delayed(ROUND_TRIP));
        let rounds = rounds_of_tasks(&broker, tasks).await;
        assert!(rounds <= 22, "{tasks} tasks needed {rounds} rounds");
        assert!(broker.requests() <= 24, "{} requests", broker.requests());
        let counts = [0, 1, 2, 3].map(|it| broker.values(it).len());
        assert!(counts.iter().all(|it| *it >= 3 * tasks), "{counts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn open_batches_leave_together_when_the_last_ones_are_answered() {
    let ms = Duration::from_millis;
    let broker = Broker::start(4, move |_| ProduceBehavior::Delayed(ms(4)));
    let producer = producer(&broker, ProducerConfig::default()).await;
    let record = |partition| Record::new(TOPIC).partition(partition).value(b"v");
    for partition in 0..4 {
        producer.send(record(partition)).await.unwrap();
    }
    let batch_bytes = producer.statistics().sent_bytes / 4;
    let mut sent = Vec::new();
    for partition in 0..4 {
        drop(producer.enqueue(record(partition)).await.unwrap());
        if partition < 2 {
            tokio::time::sleep(ms(1)).await;
        }
    }
    // The answer arrives 4 ms after the first of these records.
    for _ in [3, 4] {
        tokio::time::sleep(ms(1)).await;
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        sent.push(producer.statistics().sent_bytes / batch_bytes - 4);
    }
    assert_eq!(sent, [1, 4]);
}

#[tokio::test(start_paused = true)]
async fn a_batch_grows_while_an_earlier_one_is_in_flight() {
    let broker = Broker::start(1, |_| ProduceBehavior::Delayed(Duration::from_secs(1)));
    let producer = producer(&broker, ProducerConfig::default()).await;
    let (values, mut deliveries) = (values(5000), Vec::new());
    for part in values.chunks(100) {
        deliveries.extend(send_all(&producer, part).await);
        tokio::time::sleep(ROUND_TRIP).await;
    }
    futures::future::try_join_all(deliveries).await.unwrap();
    assert_eq!((broker.requests(), broker.values(0)), (2, values));
}

#[tokio::test(start_paused = true)]
async fn a_partition_without_an_answer_delays_the_others_only_once() {
    let broker = Broker::start(2, |n| match n {
        0 => ProduceBehavior::Ignored,
        _ => ProduceBehavior::Normal,
    });
    let config = ProducerConfig {
        // A buffer below the default size of a batch is valid.
        buffer_bytes: 64 << 10,
        ..ProducerConfig::default()
    };
    let producer = producer(&broker, config).await;
    let _unanswered = send_all(&producer, &values(1)).await;
    tokio::time::sleep(ROUND_TRIP).await;
    // The missing answer is awaited once, for 20 ms from its request on.
    let started = Instant::now();
    for _ in 0..10 {
        let record = Record::new(TOPIC).partition(1);
        producer.send(record.value(b"v")).await.unwrap();
    }
    assert!(started.elapsed() <= ROUND_TRIP);
}

#[tokio::test(start_paused = true)]
async fn batches_that_are_compressed_side_by_side_are_stored_once_and_in_order() {
    let broker = Broker::start(1, |n| match n {
        3 | 9 => ProduceBehavior::Ignored,
        _ => ProduceBehavior::Normal,
    });
    let config = ProducerConfig {
        batch_bytes: 64 << 10,
        compression: Compression::Zstd,
        ..ProducerConfig::default()
    };
    let producer = producer(&broker, config).await;
    // The last batch is too small for another thread, and must not overtake the others.
    let values = values(10_000);
    let deliveries = send_all(&producer, &values).await;
    producer.close().await.unwrap();
    futures::future::try_join_all(deliveries).await.unwrap();
    assert_eq!(broker.values(0), values);
}
