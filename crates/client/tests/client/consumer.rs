//! Tests of `Consumer` against a fake broker.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt};
use quipu_client::{
    Assignment, Consumer, ConsumerConfig, EndOffset, ErrorReason, OffsetReset, ProducerConfig,
    Record, StartOffset,
};
use quipu_model::Offset;
use tokio::time::Instant;

use crate::fake::{Broker, ProduceBehavior, TOPIC};

/// Starts a broker with `records` records in each partition. The value of each record is its
/// offset.
async fn filled(partitions: u32, records: u64) -> Arc<Broker> {
    let broker = Broker::start(partitions as usize, |_| ProduceBehavior::Normal);
    fill(&broker, partitions, 0..records).await;
    broker
}

async fn fill(broker: &Arc<Broker>, partitions: u32, range: std::ops::Range<u64>) {
    let config = ProducerConfig {
        batch_bytes: 1024,
        ..ProducerConfig::default()
    };
    let producer = broker.client().producer(config).await.unwrap();
    for n in range {
        for partition in 0..partitions {
            let value = n.to_string();
            let record = Record::new(TOPIC).partition(partition);
            let record = record.value(value.as_bytes());
            drop(producer.enqueue(record).await.unwrap());
        }
    }
    producer.close().await.unwrap();
}

async fn consumer(broker: &Arc<Broker>, assignments: Vec<Assignment>) -> Consumer {
    let mut consumer = broker.client().consumer(ConsumerConfig::default());
    consumer.assign(assignments).await.unwrap();
    consumer
}

fn partition(start: StartOffset) -> Assignment {
    Assignment::new(TOPIC, 0, start)
}

async fn offsets(consumer: &mut Consumer, count: usize) -> Vec<u64> {
    let records = consumer.take(count).map(|record| {
        let record = record.unwrap();
        assert_eq!(
            record.value.as_deref(),
            Some(record.offset.to_string().as_bytes())
        );
        record.offset.get()
    });
    records.collect().await
}

#[tokio::test(start_paused = true)]
async fn range_is_read_exactly_each_time() {
    let broker = filled(1, 1000).await;
    for (start, end, wanted) in [
        (StartOffset::Earliest, EndOffset::Latest, 0..1000),
        (
            StartOffset::Offset(Offset::new(123)),
            EndOffset::Offset(Offset::new(456)),
            123..456,
        ),
        (
            StartOffset::Offset(Offset::new(500)),
            EndOffset::Offset(Offset::new(501)),
            500..501,
        ),
        (StartOffset::FromEnd(10), EndOffset::Latest, 990..1000),
        (StartOffset::FromEnd(5000), EndOffset::Latest, 0..1000),
        (StartOffset::Latest, EndOffset::Latest, 1000..1000),
    ] {
        for _ in 0..2 {
            let mut consumer = consumer(&broker, vec![partition(start).until(end)]).await;
            let found = offsets(&mut consumer, usize::MAX).await;
            assert_eq!(found, wanted.clone().collect::<Vec<_>>(), "{start:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_without_end_follows_new_records() {
    let broker = filled(1, 10).await;
    let mut consumer = consumer(&broker, vec![partition(StartOffset::Earliest)]).await;
    assert_eq!(
        offsets(&mut consumer, 10).await,
        (0..10).collect::<Vec<_>>()
    );
    assert!(consumer.next().now_or_never().is_none());
    fill(&broker, 1, 10..20).await;
    assert_eq!(
        offsets(&mut consumer, 10).await,
        (10..20).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn batches_of_all_partitions_come_in_order() {
    let broker = filled(4, 500).await;
    let assignments =
        (0..4).map(|p| Assignment::new(TOPIC, p, StartOffset::Earliest).until(EndOffset::Latest));
    let mut consumer = consumer(&broker, assignments.collect()).await;
    let mut next = [0; 4];
    while let Some(chunk) = consumer.next_batch().await {
        let chunk = chunk.unwrap();
        assert!(!chunk.records.is_empty());
        for record in chunk.records {
            assert_eq!(record.offset.get(), next[chunk.partition as usize]);
            next[chunk.partition as usize] += 1;
        }
    }
    assert_eq!(next, [500; 4]);
}

#[tokio::test(start_paused = true)]
async fn paused_partition_resumes_at_its_position() {
    let broker = filled(1, 300).await;
    let mut consumer = consumer(
        &broker,
        vec![partition(StartOffset::Earliest).until(EndOffset::Latest)],
    )
    .await;
    assert_eq!(offsets(&mut consumer, 7).await, (0..7).collect::<Vec<_>>());
    consumer.pause(TOPIC, 0).unwrap();
    let waited = tokio::time::timeout(Duration::from_secs(60), consumer.next()).await;
    assert!(waited.is_err());
    assert_eq!(consumer.position(TOPIC, 0), Some(Offset::new(7)));
    consumer.resume(TOPIC, 0).unwrap();
    assert_eq!(
        offsets(&mut consumer, usize::MAX).await,
        (7..300).collect::<Vec<_>>()
    );
}

#[tokio::test(start_paused = true)]
async fn seek_moves_back_and_forth() {
    let broker = filled(1, 300).await;
    let mut consumer = consumer(
        &broker,
        vec![partition(StartOffset::Earliest).until(EndOffset::Latest)],
    )
    .await;
    offsets(&mut consumer, 50).await;
    consumer
        .seek(TOPIC, 0, StartOffset::Offset(Offset::new(290)))
        .await
        .unwrap();
    assert_eq!(
        offsets(&mut consumer, usize::MAX).await,
        (290..300).collect::<Vec<_>>()
    );
    consumer
        .seek(TOPIC, 0, StartOffset::FromEnd(3))
        .await
        .unwrap();
    assert_eq!(offsets(&mut consumer, usize::MAX).await, [297, 298, 299]);
    assert!(
        consumer
            .seek(TOPIC, 1, StartOffset::Earliest)
            .await
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn out_of_range_offset_follows_reset_policy() {
    let broker = filled(1, 300).await;
    broker.trim(0, 250);
    let mut strict = consumer(&broker, vec![partition(StartOffset::Offset(Offset::ZERO))]).await;
    let error = strict.next().await.unwrap().unwrap_err();
    assert!(error.is(ErrorReason::OffsetOutOfRange));
    assert!(strict.next().await.is_none(), "there are no more records");

    for (policy, start, first) in [
        (OffsetReset::Earliest, 0, 250),
        (OffsetReset::Earliest, 9999, 250),
        (OffsetReset::Latest, 0, 300),
    ] {
        let mut consumer = broker.client().consumer(ConsumerConfig {
            offset_reset: policy,
            ..ConsumerConfig::default()
        });
        let start = StartOffset::Offset(Offset::new(start));
        consumer.assign([partition(start)]).await.unwrap();
        if first == 300 {
            let nothing = tokio::time::timeout(Duration::from_secs(1), consumer.next()).await;
            assert!(nothing.is_err());
            assert_eq!(consumer.position(TOPIC, 0), Some(Offset::new(300)));
        } else {
            assert_eq!(offsets(&mut consumer, 1).await, [first]);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn consumer_waits_for_unavailable_broker() {
    let broker = filled(1, 300).await;
    broker.set_down(false);
    let client = broker.client();
    let mut consumer = client.consumer(ConsumerConfig::default());
    consumer
        .assign([partition(StartOffset::Earliest).until(EndOffset::Latest)])
        .await
        .unwrap();
    broker.set_down(true);
    let waited = tokio::time::timeout(Duration::from_secs(29), consumer.next()).await;
    assert!(waited.is_err());
    broker.set_down(false);
    assert_eq!(
        offsets(&mut consumer, usize::MAX).await,
        (0..300).collect::<Vec<_>>()
    );
    assert_eq!(broker.fetches(), 1);
}

#[tokio::test(start_paused = true)]
async fn hundreds_of_partitions_are_read_concurrently() {
    let partitions = 450;
    let broker = filled(partitions, 2).await;
    let assignments = (0..partitions).map(|p| Assignment::new(TOPIC, p, StartOffset::Earliest));
    let mut consumer = consumer(&broker, assignments.collect()).await;
    let mut seen = vec![0; partitions as usize];
    while seen.iter().sum::<usize>() < 2 * partitions as usize {
        let record = tokio::time::timeout(Duration::from_secs(60), consumer.next()).await;
        let record = record.expect("all partitions are read").unwrap().unwrap();
        seen[record.partition as usize] += 1;
    }
    assert!(seen.iter().all(|records| *records == 2));
}

#[tokio::test(start_paused = true)]
async fn throttled_consumer_waits_and_misses_nothing() {
    let broker = filled(1, 600).await;
    broker.throttle_fetches(3000);
    let began = Instant::now();
    let mut consumer = consumer(&broker, vec![partition(StartOffset::Earliest)]).await;
    let all: Vec<_> = (0..600).collect();
    assert_eq!(offsets(&mut consumer, 600).await, all);
    // The records arrive in at least three messages.
    assert!(began.elapsed() >= Duration::from_secs(6));
}

#[tokio::test(start_paused = true)]
async fn recreated_topic_is_noticed_before_the_first_fetch_and_after_a_seek() {
    let middle = StartOffset::Offset(Offset::new(2));
    for step in ["resume", "seek", "assign"] {
        let broker = filled(1, 5).await;
        let mut consumer = consumer(&broker, vec![partition(middle)]).await;
        consumer.pause(TOPIC, 0).unwrap();
        // Metadata of the same instant counts as fresh.
        tokio::time::advance(Duration::from_millis(1)).await;
        broker.recreate_topic();
        fill(&broker, 1, 0..5).await;
        match step {
            "seek" => consumer.seek(TOPIC, 0, middle).await.unwrap(),
            "assign" => consumer.assign([partition(middle)]).await.unwrap(),
            _ => {}
        }
        consumer.resume(TOPIC, 0).unwrap();
        let error = consumer.recv().await.unwrap().unwrap_err();
        assert!(error.is(ErrorReason::UnknownTopic), "{step}: {error}");
        consumer.seek(TOPIC, 0, middle).await.unwrap();
        assert_eq!(offsets(&mut consumer, 1).await, [2]);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_consumer_fetches_ahead_only_up_to_its_limit() {
    const RECORD_BYTES: u64 = 32 << 10;
    let broker = Broker::start(24, |_| ProduceBehavior::Normal);
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    for number in 0..72 {
        let record = Record::new(TOPIC).value(vec![0; RECORD_BYTES as usize]);
        producer.send(record.partition(number % 24)).await.unwrap();
    }
    let mut consumer = broker.client().consumer(ConsumerConfig::default());
    consumer.set_buffer_bytes(1 << 20).unwrap();
    let all = (0..24)
        .map(|it| Assignment::new(TOPIC, it, StartOffset::Earliest).until(EndOffset::Latest));
    consumer.assign(all).await.unwrap();
    let mut next = [0; 24];
    while let Some(record) = consumer.recv().await.transpose().unwrap() {
        assert_eq!(record.offset.get(), next[record.partition as usize]);
        next[record.partition as usize] += 1;
        tokio::time::sleep(Duration::from_secs(10)).await;
        let counted = consumer.statistics();
        let ahead = counted.fetched_bytes - counted.returned_records * RECORD_BYTES;
        assert!(ahead <= 1 << 20, "{ahead} bytes");
    }
    assert_eq!(next, [3; 24]);
}

#[tokio::test(start_paused = true)]
async fn slow_consumer_downloads_each_record_once_and_at_its_own_pace() {
    const RECORD_BYTES: usize = 32 << 10;
    let broker = Broker::start(12, |_| ProduceBehavior::Normal);
    let (client, value) = (broker.client(), vec![0; RECORD_BYTES]);
    let producer = client.producer(ProducerConfig::default()).await.unwrap();
    for number in 0..1200 {
        let record = Record::new(TOPIC).partition(number % 12);
        producer.send(record.value(&value)).await.unwrap();
    }
    let mut consumer = client.consumer(ConsumerConfig::default());
    consumer.set_buffer_bytes(1 << 20).unwrap();
    let all = (0..12).map(|it| Assignment::new(TOPIC, it, StartOffset::Earliest));
    consumer.assign(all).await.unwrap();
    let (mut next, mut sent_before) = ([0; 12], 0);
    for number in 0..1200 {
        let before_record = broker.sent_bytes();
        let record = consumer.recv().await.unwrap().unwrap();
        assert_eq!(record.offset.get(), next[record.partition as usize]);
        next[record.partition as usize] += 1;
        tokio::time::sleep(Duration::from_millis(500)).await;
        let burst = broker.sent_bytes() - before_record;
        assert!(
            number < 200 || burst < 4 * RECORD_BYTES,
            "{burst} bytes for record {number}"
        );
        // The first streams show that the program is slow.
        if number == 199 {
            sent_before = broker.sent_bytes();
        }
    }
    let sent = broker.sent_bytes() - sent_before;
    assert!(sent <= 1000 * RECORD_BYTES * 11 / 10, "{sent} bytes");
}
