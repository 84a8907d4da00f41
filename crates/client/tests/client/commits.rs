//! Tests which offsets a `GroupConsumer` commits.

use std::{sync::Arc, time::Duration};

use quipu_client::{
    ConsumerConfig, GroupConfig, GroupConsumer, GroupOffset, Offset, OffsetReset, ProducerConfig,
    Record, StartOffset, TimestampMs,
};
use tokio::time::{sleep, timeout};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const AUTOMATIC_AND_MANUAL: [Option<Duration>; 2] = [Some(Duration::from_secs(1)), None];

/// Starts a broker with five records in each partition.
pub(crate) async fn filled_broker(partitions: u32) -> Arc<Broker> {
    let broker = Broker::start(partitions as _, |_| ProduceBehavior::Normal);
    let producer = broker.client().producer(ProducerConfig::default()).await;
    let producer = producer.unwrap();
    for number in 0..5 * partitions {
        let record = Record::new(TOPIC).partition(number % partitions);
        producer.send(record).await.unwrap();
    }
    broker
}

/// Starts a member that has a tracker.
pub(crate) fn member(broker: &Arc<Broker>, change: impl FnOnce(&mut GroupConfig)) -> GroupConsumer {
    let mut config = GroupConfig::new("g", TOPIC);
    change(&mut config);
    let mut consumer = broker.client().group_consumer(config).unwrap();
    drop(consumer.tracker());
    consumer
}

/// Receives and finishes records.
pub(crate) async fn receive(consumer: &mut GroupConsumer, count: usize) {
    let tracker = consumer.tracker();
    for _ in 0..count {
        tracker.finish(&consumer.recv().await.unwrap().unwrap());
    }
}

/// Asks for a record for a minute of virtual time, in which none must arrive.
pub(crate) async fn idle(consumer: &mut GroupConsumer) {
    let waited = timeout(Duration::from_secs(60), consumer.recv()).await;
    assert!(waited.is_err(), "{waited:?}");
}

/// Returns the committed offsets in the order of their partitions.
pub(crate) async fn committed(broker: &Arc<Broker>) -> Vec<u64> {
    let offsets = broker.client().admin().list_group_offsets("g").await;
    let mut offsets = offsets.unwrap();
    offsets.sort_by_key(|it| it.partition);
    offsets.iter().map(|it| it.offset.get()).collect()
}

#[tokio::test(start_paused = true)]
async fn relative_start_is_committed_before_the_partition_is_read() {
    let future = StartOffset::Timestamp(TimestampMs::new(i64::MAX));
    let starts = [
        (StartOffset::Latest, 5),
        (StartOffset::FromEnd(2), 3),
        (future, 5),
    ];
    for (start, offset) in starts {
        for interval in AUTOMATIC_AND_MANUAL {
            let broker = filled_broker(2).await;
            let mut consumer = member(&broker, |it| {
                (it.start, it.auto_commit_interval) = (start, interval);
            });
            match offset {
                5 => idle(&mut consumer).await,
                _ => receive(&mut consumer, 1).await,
            }
            // Unlike `close`, a crash commits nothing.
            drop(consumer);
            let stored = committed(&broker).await;
            assert_eq!(stored.first(), Some(&offset), "{start:?}, {interval:?}");
            assert!(offset < 5 || stored == [5, 5], "{start:?}: {stored:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn reset_to_the_latest_offset_is_committed() {
    let broker = filled_broker(1).await;
    let deleted = [GroupOffset::new(TOPIC, 0, Offset::new(1))];
    let admin = broker.client().admin();
    admin.alter_group_offsets("g", &deleted).await.unwrap();
    broker.trim(0, 3);
    let mut consumer = member(&broker, |it| {
        it.consumer = ConsumerConfig {
            offset_reset: OffsetReset::Latest,
            ..ConsumerConfig::default()
        };
    });
    idle(&mut consumer).await;
    assert_eq!(committed(&broker).await, [5]);
}

#[tokio::test(start_paused = true)]
async fn each_partition_commits_its_own_mark() {
    for interval in AUTOMATIC_AND_MANUAL {
        let broker = filled_broker(3).await;
        let mut consumer = member(&broker, |it| it.auto_commit_interval = interval);
        receive(&mut consumer, 15).await;
        for partition in 0..3 {
            consumer.mark_processed(TOPIC, partition, Offset::new(u64::from(partition) + 1));
        }
        consumer.commit().await.unwrap();
        assert_eq!(committed(&broker).await, [1, 2, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn later_records_do_not_pass_a_mark_until_a_seek() {
    let broker = filled_broker(1).await;
    let mut consumer = member(&broker, |_| {});
    receive(&mut consumer, 2).await;
    consumer.mark_processed(TOPIC, 0, Offset::new(1));
    receive(&mut consumer, 3).await;
    idle(&mut consumer).await;
    assert_eq!(committed(&broker).await, [1]);

    let unfinished = StartOffset::Offset(Offset::new(1));
    consumer.seek(TOPIC, 0, unfinished).await.unwrap();
    receive(&mut consumer, 3).await;
    consumer.close().await.unwrap();
    assert_eq!(committed(&broker).await, [4]);
}

#[tokio::test(start_paused = true)]
async fn seek_back_keeps_the_record_uncommitted() {
    let broker = filled_broker(1).await;
    let mut consumer = member(&broker, |_| {});
    receive(&mut consumer, 3).await;
    let failed = StartOffset::Offset(Offset::new(2));
    consumer.seek(TOPIC, 0, failed).await.unwrap();
    consumer.close().await.unwrap();
    assert_eq!(committed(&broker).await, [2]);
}

#[tokio::test(start_paused = true)]
async fn close_fails_if_a_lost_partition_has_uncommitted_records() {
    for is_committed in [false, true] {
        let broker = filled_broker(1).await;
        let mut consumer = member(&broker, |_| {});
        receive(&mut consumer, 1).await;
        if is_committed {
            consumer.commit().await.unwrap();
        }
        broker.crash();
        sleep(Duration::from_secs(60)).await;
        assert_eq!(consumer.close().await.is_ok(), is_committed);
    }
}

#[tokio::test(start_paused = true)]
async fn record_from_before_a_lost_session_does_not_pass_a_mark() {
    let broker = filled_broker(1).await;
    let mut consumer = member(&broker, |_| {});
    consumer.next_batch().await.unwrap().unwrap();
    consumer.mark_processed(TOPIC, 0, Offset::ZERO);
    broker.fence_members();
    sleep(Duration::from_secs(10)).await;
    consumer.close().await.unwrap();
    assert_eq!(committed(&broker).await.iter().sum::<u64>(), 0);
}

#[tokio::test(start_paused = true)]
async fn automatic_commits_without_a_tracker_refuse_the_first_read() {
    let broker = filled_broker(1).await;
    for is_batch in [false, true] {
        let config = GroupConfig::new("g", TOPIC);
        let mut consumer = broker.client().group_consumer(config).unwrap();
        let error = match is_batch {
            true => consumer.next_batch().await.unwrap().unwrap_err(),
            false => consumer.recv().await.unwrap().unwrap_err(),
        };
        let line = "let tracker = consumer.tracker();";
        assert!(error.to_string().contains(line), "{error}");
        assert!(consumer.recv().await.is_none());
        consumer.close().await.unwrap();
        assert_eq!(committed(&broker).await.iter().sum::<u64>(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn without_automatic_commits_only_a_commit_finishes_records() {
    let broker = filled_broker(1).await;
    let config = GroupConfig {
        auto_commit_interval: None,
        ..GroupConfig::new("g", TOPIC)
    };
    let mut consumer = broker.client().group_consumer(config).unwrap();
    for offset in 0..5 {
        consumer.recv().await.unwrap().unwrap();
        if offset == 1 {
            consumer.commit().await.unwrap();
        }
    }
    idle(&mut consumer).await;
    consumer.close().await.unwrap();
    assert_eq!(committed(&broker).await, [2]);
}
