//! Tests of `GroupConsumer` against a fake broker.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt, StreamExt};
use quipu_client::{
    ErrorReason, GroupConfig, GroupConsumer, GroupOffset, ProducerConfig, RebalanceListener,
    Record, TopicPartition,
};
use quipu_model::Offset;
use tokio::{sync::mpsc, time::timeout};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

/// Virtual time, longer than any step of a test needs.
const TEST_TIMEOUT: Duration = Duration::from_secs(3600);

/// Reports the calls of the listener.
struct EventListener(mpsc::UnboundedSender<&'static str>);

impl RebalanceListener for EventListener {
    fn on_partitions_assigned(&self, _: &[TopicPartition]) {
        self.0.send("assigned").unwrap();
    }

    fn on_partitions_lost(&self, _: &[TopicPartition]) {
        self.0.send("lost").unwrap();
    }
}

type ListenerEvents = mpsc::UnboundedReceiver<&'static str>;

/// Sends two records and starts a member of a group that reads them.
async fn member(broker: &Arc<Broker>) -> (GroupConsumer, ListenerEvents) {
    let producer = broker.client().producer(ProducerConfig::default()).await;
    let producer = producer.unwrap();
    for value in ["a", "b"] {
        let record = Record::new(TOPIC).value(value.as_bytes());
        producer.send(record).await.unwrap();
    }
    let (event_sender, events) = mpsc::unbounded_channel();
    let config = GroupConfig {
        max_poll_interval: Duration::from_secs(60),
        listener: Some(Arc::new(EventListener(event_sender))),
        ..GroupConfig::new("g", TOPIC)
    };
    let mut consumer = broker.client().group_consumer(config).unwrap();
    drop(consumer.tracker());
    (consumer, events)
}

async fn expect_event(events: &mut ListenerEvents, what: &str) {
    let event = timeout(TEST_TIMEOUT, events.recv()).await;
    assert_eq!(event.unwrap().unwrap(), what);
}

async fn value(consumer: &mut GroupConsumer) -> String {
    let record = timeout(TEST_TIMEOUT, consumer.next()).await.unwrap();
    let record = record.unwrap().unwrap();
    consumer.tracker().finish(&record);
    record.text().unwrap().to_owned()
}

#[tokio::test(start_paused = true)]
async fn member_starts_again_in_a_topic_that_was_created_again() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let (mut consumer, mut events) = member(&broker).await;
    expect_event(&mut events, "assigned").await;
    assert_eq!(value(&mut consumer).await, "a");
    assert_eq!(value(&mut consumer).await, "b");
    broker.recreate_topic();
    let lost = timeout(Duration::from_secs(1), events.recv()).await;
    assert_eq!(lost, Ok(Some("lost")));
    expect_event(&mut events, "assigned").await;
    // The application has not polled since "b", so it still knows only the old topic.
    consumer.commit().await.unwrap();
    let refused = consumer.commit_offset(TOPIC, 0, Offset::new(2)).await;
    assert!(refused.unwrap_err().is(ErrorReason::PartitionNotOwned));
    let stored = broker.client().admin().list_group_offsets("g").await;
    assert!(stored.unwrap().iter().all(|it| it.offset == Offset::ZERO));
    let producer = broker.client().producer(ProducerConfig::default()).await;
    let producer = producer.unwrap();
    for value in ["x", "y", "z"] {
        producer
            .send(Record::new(TOPIC).value(value))
            .await
            .unwrap();
    }
    assert_eq!(value(&mut consumer).await, "x");
}

#[tokio::test(start_paused = true)]
async fn member_that_never_polls_loses_partitions_until_it_polls() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let (mut consumer, mut events) = member(&broker).await;
    expect_event(&mut events, "assigned").await;
    expect_event(&mut events, "lost").await;
    assert_eq!(value(&mut consumer).await, "a");
    expect_event(&mut events, "assigned").await;
}

#[tokio::test(start_paused = true)]
async fn member_that_stops_polling_loses_partitions() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let (mut consumer, mut events) = member(&broker).await;
    assert_eq!(value(&mut consumer).await, "a");
    assert_eq!(value(&mut consumer).await, "b");
    assert!(consumer.next().now_or_never().is_none());
    expect_event(&mut events, "assigned").await;
    expect_event(&mut events, "lost").await;
}

#[tokio::test(start_paused = true)]
async fn member_waiting_for_records_keeps_partitions() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let (mut consumer, mut events) = member(&broker).await;
    assert_eq!(value(&mut consumer).await, "a");
    assert_eq!(value(&mut consumer).await, "b");
    expect_event(&mut events, "assigned").await;
    let waited = timeout(TEST_TIMEOUT, consumer.next()).await;
    assert!(waited.is_err(), "there are two records");
    assert!(events.try_recv().is_err());
}

/// A node learns of a new topic after the coordinator has assigned it.
#[tokio::test(start_paused = true)]
async fn member_reads_partition_once_brokers_know_it() {
    for (committed, first) in [(None, "a"), (Some(1), "b")] {
        let broker = Broker::start(1, |_| ProduceBehavior::Normal);
        let (mut consumer, _events) = member(&broker).await;
        if let Some(offset) = committed {
            let offset = GroupOffset::new(TOPIC, 0, Offset::new(offset));
            let admin = broker.client().admin();
            admin.alter_group_offsets("g", &[offset]).await.unwrap();
        }
        broker.set_behind(true);
        let waited = timeout(Duration::from_secs(60), consumer.next()).await;
        assert!(waited.is_err());
        broker.set_behind(false);
        let found = timeout(Duration::from_secs(10), value(&mut consumer)).await;
        assert_eq!(found.unwrap(), first);
    }
}

#[tokio::test(start_paused = true)]
async fn member_reads_added_partitions() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let (mut consumer, _events) = member(&broker).await;
    assert_eq!(value(&mut consumer).await, "a");
    assert_eq!(value(&mut consumer).await, "b");
    broker.add_partition();
    let producer = broker.client().producer(ProducerConfig::default()).await;
    let record = Record::new(TOPIC).partition(1).value(b"c");
    producer.unwrap().send(record).await.unwrap();
    let found = timeout(Duration::from_secs(10), value(&mut consumer)).await;
    assert_eq!(found.unwrap(), "c");
}

#[tokio::test(start_paused = true)]
async fn handler_that_never_awaits_does_not_starve_the_heartbeats() {
    for (millis, records) in [(5, 4000), (500, 200)] {
        let broker = Broker::start(1, |_| ProduceBehavior::Normal);
        let producer = broker
            .client()
            .producer(ProducerConfig::default())
            .await
            .unwrap();
        for _ in 0..records {
            drop(producer.enqueue(Record::new(TOPIC)).await.unwrap());
        }
        producer.close().await.unwrap();
        let (mut consumer, mut events) = member(&broker).await;
        for offset in 0..records {
            assert_eq!(consumer.recv().await.unwrap().unwrap().offset.get(), offset);
            // The first poll moves the clock, and no other task runs.
            tokio::time::advance(Duration::from_millis(millis)).now_or_never();
        }
        consumer.close().await.unwrap();
        expect_event(&mut events, "assigned").await;
        assert!(events.try_recv().is_err());
    }
}
