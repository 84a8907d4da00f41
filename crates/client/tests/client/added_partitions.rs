//! Tests of a running producer whose topic gets more partitions.

use std::time::Duration;

use quipu_client::{ProducerConfig, Record, partition_for_key};
use tokio::time::sleep;

use crate::fake::{Broker, ProduceBehavior, TOPIC};

#[tokio::test(start_paused = true)]
async fn keys_reach_added_partitions_and_sequences_continue() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    let mut keys = (0..).map(|number: u32| number.to_string());
    let key = keys
        .find(|key| partition_for_key(key.as_bytes(), 2) == 1)
        .unwrap();
    let keyed = || Record::new(TOPIC).key(&key).value("keyed");
    assert_eq!(producer.send(keyed()).await.unwrap().partition, 0);

    broker.add_partition();
    sleep(Duration::from_secs(30)).await;
    let to_first = || Record::new(TOPIC).partition(0).value("first");
    producer.send(to_first()).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(producer.send(keyed()).await.unwrap().partition, 1);
    producer.send(to_first()).await.unwrap();
    assert_eq!(broker.values(0), ["keyed", "first", "first"]);
}

#[tokio::test(start_paused = true)]
async fn added_partition_can_be_named_at_once() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    let record = || Record::new(TOPIC).partition(1).value("a");
    producer.send(record()).await.unwrap_err();
    broker.add_partition();
    sleep(Duration::from_millis(1)).await;
    producer.send(record()).await.unwrap();
    assert_eq!(broker.values(1), ["a"]);
}
