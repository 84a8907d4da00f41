//! Tests of `Queue` and `Receiver` against a fake broker.

use std::{collections::HashSet, sync::Arc, time::Duration};

use futures::future::try_join_all;
use quipu_client::{
    ErrorKind, ErrorReason, Message, NewMessage, Queue, QueueConfig, Receiver, ReceiverConfig,
    Record, Scheduler,
};
use tokio::time::{sleep, timeout};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const SECOND: Duration = Duration::from_secs(1);

/// Creates a queue with two partitions and this many messages.
async fn filled(count: usize) -> (Arc<Broker>, Queue) {
    let broker = Broker::start(2, |_| ProduceBehavior::Normal);
    let queue = Queue::new(&broker.client(), TOPIC);
    queue.create(QueueConfig::default()).await.unwrap();
    send(&queue, count, 1).await;
    (broker, queue)
}

async fn send(queue: &Queue, count: usize, bytes: usize) {
    let messages = (0..count).map(|n| NewMessage::new(vec![b'x'; bytes]).key(n.to_string()));
    try_join_all(messages.map(|it| queue.send(it)))
        .await
        .unwrap();
}

fn prefetch(prefetch: usize) -> ReceiverConfig {
    ReceiverConfig {
        prefetch,
        ..ReceiverConfig::default()
    }
}

async fn available(receiver: &mut Receiver) -> Vec<Message> {
    let mut messages = Vec::new();
    while let Ok(message) = timeout(5 * SECOND, receiver.recv()).await {
        messages.push(message.unwrap());
    }
    messages
}

#[tokio::test(start_paused = true)]
async fn id_selects_partition_of_message_without_key() {
    let (_broker, queue) = filled(0).await;
    let mut partitions = HashSet::new();
    for id in 0..20 {
        let message = NewMessage::new("x").id(id.to_string());
        let first = queue.send(message.clone()).await.unwrap().partition;
        assert_eq!(queue.send(message).await.unwrap().partition, first);
        partitions.insert(first);
    }
    assert_eq!(partitions.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn invalid_messages_are_rejected() {
    let (broker, queue) = filled(0).await;
    let scheduler = Scheduler::new(&broker.client());
    let large = Record::new(TOPIC).value(vec![0; 1 << 20]);
    for result in [
        queue
            .send(NewMessage::new("x").priority(10))
            .await
            .map(drop),
        scheduler
            .send_after(Record::new(TOPIC).partition(0), SECOND)
            .await,
        scheduler.send_after(large, SECOND).await,
    ] {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::InvalidArgument);
    }
}

#[tokio::test(start_paused = true)]
async fn prefetch_limits_locks_and_close_requeues() {
    let (broker, queue) = filled(20).await;
    let mut receiver = queue.receiver(prefetch(5)).await.unwrap();
    receiver.recv().await.unwrap().accept().await.unwrap();
    sleep(SECOND).await;
    assert_eq!(broker.queue().locked(), 5);
    receiver.close().await.unwrap();
    let state = broker.queue();
    assert_eq!((state.accepted, state.locked(), state.failures), (1, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn memory_stays_bounded_when_messages_grow() {
    let (broker, queue) = filled(1).await;
    let config = ReceiverConfig {
        buffer_bytes: 100_000,
        ..prefetch(1000)
    };
    let mut receiver = queue.receiver(config).await.unwrap();
    receiver.recv().await.unwrap().accept().await.unwrap();
    send(&queue, 50, 10_000).await;
    for _ in 0..5 {
        let messages = available(&mut receiver).await;
        assert_eq!((messages.len(), broker.queue().locked()), (10, 10));
        try_join_all(messages.into_iter().map(Message::accept))
            .await
            .unwrap();
    }
    assert_eq!(broker.queue().failures, 0);
}

#[tokio::test(start_paused = true)]
async fn settlements_share_requests_of_limited_size() {
    let (broker, queue) = filled(3000).await;
    let mut receiver = queue.receiver(prefetch(3000)).await.unwrap();
    let messages = available(&mut receiver).await.into_iter();
    try_join_all(messages.map(|it| it.reject("€".repeat(2000))))
        .await
        .unwrap();
    assert_eq!(broker.queue().settle_requests, 4);
    assert!(broker.queue().dead == vec![("€".repeat(341), 1); 3000]);
}

#[tokio::test(start_paused = true)]
async fn settlement_waits_for_a_leader_without_delaying_other_partitions() {
    let (broker, queue) = filled(10).await;
    let mut receiver = queue.receiver(prefetch(10)).await.unwrap();
    broker.queue().leaderless = Some(0);
    let messages = available(&mut receiver).await.into_iter();
    let accepting = try_join_all(messages.map(Message::accept));
    sleep(5 * SECOND).await;
    let available = broker.records(TOPIC, 1).len();
    assert_eq!(broker.queue().accepted, available);
    broker.queue().leaderless = None;
    accepting.await.unwrap();
    assert_eq!(broker.queue().accepted, 10);
}

#[tokio::test(start_paused = true)]
async fn lock_expires_unless_it_is_extended() {
    let (_broker, queue) = filled(2).await;
    let mut receiver = queue.receiver(prefetch(2)).await.unwrap();
    let [extended, expired] = available(&mut receiver).await.try_into().unwrap();
    extended.extend(100 * SECOND).await.unwrap();
    sleep(60 * SECOND).await;
    assert!(
        expired
            .requeue()
            .await
            .unwrap_err()
            .is(ErrorReason::NotLocked)
    );
    extended.accept().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn receiver_avoids_brokers_that_are_silent_behind_or_broken() {
    let (last, queue) = filled(1).await;
    let [silent, behind, broken] =
        ["a:1", "b:1", "c:1"].map(|it| last.add_broker(it, |_| ProduceBehavior::Normal));
    silent.stop_responding();
    behind.set_behind(true);
    let client = Broker::client_for([&silent, &behind, &broken, &last]);
    let mut receiver = Queue::new(&client, TOPIC)
        .receiver(prefetch(2))
        .await
        .unwrap();
    let before = receiver.recv().await.unwrap();
    broken.break_lookups(u32::MAX);
    send(&queue, 1, 1).await;
    let after = receiver.recv().await.unwrap();
    try_join_all([before.accept(), after.accept()])
        .await
        .unwrap();
    assert_eq!(last.queue().failures, 0);
}
