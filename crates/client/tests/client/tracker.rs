//! Tests that a `RecordTracker` commits only what is finished without a gap.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use quipu_client::{ConsumerRecord, GroupConsumer, ProducerConfig, Record, TimestampMs};
use tokio::time::{sleep, timeout};

use crate::{
    commits::{committed, filled_broker, idle, member},
    fake::TOPIC,
    producer::capture_logs,
};

async fn take(consumer: &mut GroupConsumer, count: usize) -> Vec<ConsumerRecord> {
    consumer.take(count).try_collect().await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn commits_stop_at_the_first_unfinished_record() {
    let ((log, _guard), broker) = (capture_logs(), filled_broker(1).await);
    let mut consumer = member(&broker, |_| {});
    let tracker = consumer.tracker();
    let records = take(&mut consumer, 5).await;
    for at in [4, 0, 2, 2] {
        tracker.finish(&records[at]);
    }
    idle(&mut consumer).await;
    idle(&mut consumer).await;
    assert_eq!(committed(&broker).await, [1]);
    assert!(String::from_utf8_lossy(&log.lock()).contains("offset=1"));
    tracker.finish(&records[1]);
    consumer.close().await.unwrap();
    assert_eq!(committed(&broker).await, [3]);
}

#[tokio::test(start_paused = true)]
async fn moving_partition_waits_for_slow_records_but_not_for_failed_ones() {
    for finished in [5, 3] {
        let broker = filled_broker(2).await;
        let mut first = member(&broker, |it| {
            it.auto_commit_interval = Some(Duration::from_secs(3600))
        });
        let tracker = first.tracker();
        let records = take(&mut first, 10).await;
        let mut second = member(&broker, |_| {});
        let handlers = async {
            sleep(Duration::from_secs(10)).await;
            for record in records.iter().filter(|it| it.offset.get() != finished) {
                tracker.finish(record);
            }
        };
        let next = timeout(Duration::from_secs(60), second.recv());
        let ((), (), next) = tokio::join!(idle(&mut first), handlers, next);
        // The partition that stays has only the commit of its start.
        let mut offsets = committed(&broker).await;
        offsets.sort_unstable();
        assert_eq!(offsets, [0, finished]);
        let repeated = next.ok().map(|it| it.unwrap().unwrap().offset.get());
        assert_eq!(repeated, (finished < 5).then_some(finished));
    }
}

#[tokio::test(start_paused = true)]
async fn record_of_a_deleted_topic_finishes_none_of_its_successor() {
    let broker = filled_broker(1).await;
    let mut consumer = member(&broker, |it| it.auto_commit_interval = None);
    let tracker = consumer.tracker();
    let old = take(&mut consumer, 5).await;
    broker.recreate_topic();
    sleep(Duration::from_secs(1)).await;
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    producer
        .send(Record::new(TOPIC).timestamp(TimestampMs::new(1)))
        .await
        .unwrap();
    let new = take(&mut consumer, 1).await;
    for (record, offset) in [(&old[0], 0), (&new[0], 1)] {
        tracker.finish(record);
        tracker.commit().await.unwrap();
        assert_eq!(committed(&broker).await, [offset]);
    }
}
