//! Tests of producers and consumers whose leader stops responding.

mod transactions;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::StreamExt;
use quipu_client::{
    Assignment, Client, ConsumerConfig, DeliveryFuture, EndOffset, ErrorReason, Outcome, Producer,
    ProducerConfig, Record, StartOffset,
};
use tokio::time::Instant;

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const OTHER: &str = "other:9093";

async fn producer(client: &Client) -> Producer {
    let config = ProducerConfig {
        batch_bytes: 1024,
        ..ProducerConfig::default()
    };
    client.producer(config).await.unwrap()
}

fn values(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{n:0>100}")).collect()
}

async fn send_all(producer: &Producer, values: &[String]) -> Vec<DeliveryFuture> {
    let mut deliveries = Vec::new();
    for value in values {
        let record = Record::new(TOPIC).partition(0).value(value.as_bytes());
        deliveries.push(producer.enqueue(record).await.unwrap());
    }
    deliveries
}

/// Starts a second broker, which becomes the leader when a test calls `set_leader`.
fn follower(leader: &Arc<Broker>) -> Arc<Broker> {
    leader.add_broker(OTHER, |_| ProduceBehavior::Normal)
}

#[tokio::test(start_paused = true)]
async fn producer_switches_to_new_leader_within_a_second() {
    for stored in [true, false] {
        let ended = Arc::new(AtomicBool::new(false));
        let has_ended = Arc::clone(&ended);
        // The old leader may or may not have stored the last batches that it received.
        let mut stores = if stored { 2 } else { 0 };
        let old = Broker::start(1, move |_| {
            if !has_ended.load(Ordering::Relaxed) {
                return ProduceBehavior::Normal;
            }
            stores -= 1;
            if stores >= 0 {
                ProduceBehavior::AppendWithoutResponse
            } else {
                ProduceBehavior::Ignored
            }
        });
        let new = follower(&old);
        let producer = producer(&Broker::client_for([&old, &new])).await;
        let values = values(300);
        let first = send_all(&producer, &values[..90]).await;
        for delivery in first {
            delivery.await.unwrap();
        }
        ended.store(true, Ordering::Relaxed);
        old.stop_responding();
        let mut waiting = send_all(&producer, &values[90..]).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert_eq!(new.requests(), 0, "only the old leader is known");

        new.set_leader(OTHER, 2);
        let elected = Instant::now();
        waiting.remove(0).await.unwrap();
        assert!(elected.elapsed() < Duration::from_secs(1));
        for delivery in waiting {
            delivery.await.unwrap();
        }
        assert_eq!(new.values(0), values);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_leader_is_kept() {
    let mut requests = Vec::new();
    for seconds in [0, 20] {
        let leader = Broker::start(1, move |n| match n {
            3 => ProduceBehavior::Delayed(Duration::from_secs(seconds)),
            _ => ProduceBehavior::Normal,
        });
        let other = leader.add_broker(OTHER, |_| {
            ProduceBehavior::Refused(ErrorReason::NotLeader, true)
        });
        // This broker knows only an earlier leader.
        other.set_leader(OTHER, 0);
        let producer = producer(&Broker::client_for([&leader, &other])).await;
        let values = values(100);
        for delivery in send_all(&producer, &values).await {
            delivery.await.unwrap();
        }
        assert_eq!(other.requests(), 0);
        assert_eq!(leader.values(0), values);
        requests.push(leader.requests());
    }
    assert_eq!(requests[0], requests[1], "no record was sent twice");
}

#[tokio::test(start_paused = true)]
async fn recovered_leader_is_kept_after_leader_search() {
    let old = Broker::start(1, |n| match n {
        0 => ProduceBehavior::Delayed(Duration::from_secs(2)),
        _ => ProduceBehavior::Normal,
    });
    let other = follower(&old);
    let producer = producer(&Broker::client_for([&old, &other])).await;
    let first = send_all(&producer, &values(1)).await.remove(0);
    first.await.unwrap();
    // The result of the search that started during the silence must not be used any more.
    other.set_leader(OTHER, 2);
    tokio::time::sleep(Duration::from_secs(5)).await;
    for delivery in send_all(&producer, &values(20)).await {
        delivery.await.unwrap();
    }
    assert_eq!(other.requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn consumer_switches_leader_if_stream_never_opens() {
    let old = Broker::start(1, |_| ProduceBehavior::Normal);
    let new = follower(&old);
    let client = Broker::client_for([&old, &new]);
    let producer = producer(&client).await;
    let values = values(20);
    for delivery in send_all(&producer, &values).await {
        delivery.await.unwrap();
    }
    old.stop_responding();
    let mut consumer = client.consumer(ConsumerConfig::default());
    let all = Assignment::new(TOPIC, 0, StartOffset::Earliest).until(EndOffset::Latest);
    consumer.assign([all]).await.unwrap();
    let elected = Instant::now() + Duration::from_secs(2);
    let announce_leader = async {
        tokio::time::sleep_until(elected).await;
        new.set_leader(OTHER, 2);
    };
    let (first, ()) = tokio::join!(consumer.next(), announce_leader);
    first.unwrap().unwrap();
    assert!(elected.elapsed() < Duration::from_secs(1));
    for value in &values[1..] {
        let record = consumer.next().await.unwrap().unwrap();
        assert_eq!(record.value.unwrap(), value.as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn late_batch_is_fenced_after_it_expired() {
    let broker = Broker::start(1, |n| match n {
        1 => ProduceBehavior::AppendLate,
        _ => ProduceBehavior::Normal,
    });
    let config = ProducerConfig {
        delivery_timeout: Duration::from_secs(5),
        linger: Duration::ZERO,
        ..ProducerConfig::default()
    };
    let producer = broker.client().producer(config).await.unwrap();
    let values = values(10);
    send_all(&producer, &values[..1])
        .await
        .remove(0)
        .await
        .unwrap();
    let lost = send_all(&producer, &values[1..2]).await.remove(0).await;
    assert_eq!(lost.unwrap_err().outcome(), Outcome::Indefinite);
    for delivery in send_all(&producer, &values[2..]).await {
        delivery.await.unwrap();
    }
    assert_eq!(
        broker.append_late_requests(),
        [Some(ErrorReason::ProducerFenced)]
    );
    let mut stored = values;
    stored.remove(1);
    assert_eq!(broker.values(0), stored);
}

#[tokio::test(start_paused = true)]
async fn new_topic_is_found_although_one_broker_does_not_know_it() {
    let behind = Broker::start(1, |_| ProduceBehavior::Normal);
    let leader = follower(&behind);
    leader.set_leader(OTHER, 1);
    behind.set_behind(true);
    let client = Broker::client_for([&behind, &leader]);
    client.admin().describe_topic(TOPIC).await.unwrap();
    let client = Broker::client_for([&behind, &leader]);
    let values = values(1);
    for delivery in send_all(&producer(&client).await, &values).await {
        delivery.await.unwrap();
    }
    assert_eq!(leader.values(0), values);
    let asked_at = Instant::now();
    for missing in [
        client.admin().describe_topic("missing").await.map(drop),
        producer(&client)
            .await
            .send(Record::new("missing"))
            .await
            .map(drop),
    ] {
        assert!(missing.unwrap_err().is(ErrorReason::UnknownTopic));
    }
    assert!(asked_at.elapsed() < Duration::from_millis(50));
}

#[tokio::test(start_paused = true)]
async fn other_replicas_are_read_at_once_if_no_broker_names_a_leader() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    broker.set_leader("", 1);
    let asked_at = Instant::now();
    let mut consumer = broker.client().consumer(ConsumerConfig::default());
    let all = Assignment::new(TOPIC, 0, StartOffset::Earliest);
    consumer.assign([all]).await.unwrap();
    assert!(asked_at.elapsed() < Duration::from_millis(50));
}
