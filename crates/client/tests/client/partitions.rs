//! Tests the streams of a member's partitions, and the choice of their positions.

use std::{
    error::Error,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt, TryStreamExt, future::BoxFuture};
use parking_lot::Mutex;
use quipu_client::{
    GroupConsumer, Offset, PartitionStream, ProducerConfig, RebalanceListener, Record, StartOffset,
    TopicPartition,
};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    commits::{committed, filled_broker, idle, member, receive},
    fake::TOPIC,
};

/// Handles the records for some seconds, each in the time that `delay` gives its partition.
async fn handle(
    consumer: &mut GroupConsumer,
    seconds: u64,
    delay: impl Fn(u32) -> u64,
    handled: &Mutex<Vec<(u32, u64)>>,
) {
    let delay = &delay;
    let each = |mut stream: PartitionStream| async move {
        while let Some((record, token)) = stream.next().await {
            sleep(Duration::from_secs(delay(stream.partition()))).await;
            handled.lock().push((record.partition, record.offset.get()));
            token.finish();
        }
        Ok(())
    };
    let all = consumer.partitions().try_for_each_concurrent(None, each);
    let ended = timeout(Duration::from_secs(seconds), all).await;
    assert!(ended.is_err(), "{ended:?}");
}

fn offsets(handled: &Mutex<Vec<(u32, u64)>>, partition: u32) -> Vec<u64> {
    let handled = handled.lock();
    handled
        .iter()
        .filter(|it| it.0 == partition)
        .map(|it| it.1)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn slow_partition_delays_no_other_and_loses_no_record() {
    let broker = filled_broker(2).await;
    let producer = broker
        .client()
        .producer(ProducerConfig::default())
        .await
        .unwrap();
    let value = vec![0; 200_000];
    for number in 0..40 {
        let record = Record::new(TOPIC).partition(number % 2).value(&value);
        producer.send(record).await.unwrap();
    }
    let (mut consumer, handled) = (member(&broker, |_| {}), Mutex::default());
    handle(&mut consumer, 250, |it| [100, 1][it as usize], &handled).await;
    assert_eq!(committed(&broker).await, [2, 25]);
    // The third record was in its handler. The later ones were only waiting.
    assert_eq!(consumer.recv().await.unwrap().unwrap().offset.get(), 3);
    consumer.close().await.unwrap();
    assert_eq!(committed(&broker).await, [2, 25]);

    handle(&mut member(&broker, |_| {}), 100, |_| 1, &handled).await;
    for partition in [0, 1] {
        assert_eq!(offsets(&handled, partition), Vec::from_iter(0..25));
    }
}

#[tokio::test(start_paused = true)]
async fn moving_partition_is_handled_once_and_in_order() {
    let (broker, handled) = (filled_broker(2).await, Mutex::default());
    let (mut first, by_second) = (member(&broker, |_| {}), Mutex::default());
    let second = async {
        sleep(Duration::from_secs(25)).await;
        handle(&mut member(&broker, |_| {}), 200, |_| 20, &by_second).await;
    };
    tokio::join!(handle(&mut first, 200, |_| 20, &handled), second);
    assert!(!by_second.lock().is_empty());
    handled.lock().append(&mut by_second.lock());
    for partition in [0, 1] {
        assert_eq!(offsets(&handled, partition), [0, 1, 2, 3, 4]);
    }
}

#[tokio::test(start_paused = true)]
async fn token_finishes_a_record_that_is_gone() {
    let broker = filled_broker(1).await;
    let mut consumer = member(&broker, |_| {});
    let tracker = consumer.tracker();
    let tokens = (&mut consumer).take(3).map_ok(|it| tracker.token(&it));
    let [first, dropped, third] =
        <[_; 3]>::try_from(tokens.try_collect::<Vec<_>>().await.unwrap()).unwrap();
    first.finish();
    drop(dropped);
    third.finish();
    consumer.close().await.unwrap();
    assert_eq!(committed(&broker).await, [1]);
}

#[derive(Default)]
struct FailsOnce(AtomicBool);

impl RebalanceListener for FailsOnce {
    fn choose_start<'a>(
        &'a self,
        _: &'a TopicPartition,
    ) -> BoxFuture<'a, Result<Option<StartOffset>, Box<dyn Error + Send + Sync>>> {
        Box::pin(async {
            match self.0.swap(true, Ordering::Relaxed) {
                true => Ok(Some(StartOffset::Offset(Offset::new(3)))),
                false => Err("the database is down".into()),
            }
        })
    }
}

#[tokio::test(start_paused = true)]
async fn start_of_the_listener_overrides_the_commit_also_after_an_error() {
    let broker = filled_broker(1).await;
    let mut earlier = member(&broker, |_| {});
    receive(&mut earlier, 1).await;
    earlier.close().await.unwrap();
    let mut consumer = member(&broker, |it| {
        it.listener = Some(Arc::new(FailsOnce::default()))
    });
    assert_eq!(consumer.recv().await.unwrap().unwrap().offset.get(), 3);
}

/// Chooses this offset, or panics.
struct Chooses(Option<u64>);

impl RebalanceListener for Chooses {
    fn choose_start<'a>(
        &'a self,
        _: &'a TopicPartition,
    ) -> BoxFuture<'a, Result<Option<StartOffset>, Box<dyn Error + Send + Sync>>> {
        Box::pin(async { Ok(Some(StartOffset::Offset(Offset::new(self.0.unwrap())))) })
    }
}

struct PanicsWhenAssigned;

impl RebalanceListener for PanicsWhenAssigned {
    fn on_partitions_assigned(&self, _: &[TopicPartition]) {
        panic!("a mistake of the application");
    }
}

#[tokio::test(start_paused = true)]
async fn failure_of_the_listener_ends_the_member_with_an_error() {
    let listeners: [(Arc<dyn RebalanceListener>, _); 3] = [
        (Arc::new(Chooses(Some(6))), "past its end 5"),
        (Arc::new(Chooses(None)), "listener panicked"),
        (Arc::new(PanicsWhenAssigned), "listener panicked"),
    ];
    for (listener, cause) in listeners {
        let broker = filled_broker(1).await;
        let mut consumer = member(&broker, |it| it.listener = Some(listener));
        let first = timeout(Duration::from_secs(60), consumer.recv()).await;
        let error = first.unwrap().unwrap().unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        assert!(consumer.recv().await.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn seek_waits_for_the_first_assignment() {
    let broker = filled_broker(1).await;
    let mut consumer = member(&broker, |_| {});
    let start = StartOffset::Offset(Offset::new(4));
    consumer.seek(TOPIC, 0, start).await.unwrap();
    assert_eq!(consumer.recv().await.unwrap().unwrap().offset.get(), 4);
}

#[tokio::test(start_paused = true)]
async fn partition_that_has_moved_can_be_resumed_and_refuses_a_seek_at_once() {
    let broker = filled_broker(2).await;
    let mut first = member(&broker, |_| {});
    for partition in [0, 1] {
        first
            .seek(TOPIC, partition, StartOffset::Latest)
            .await
            .unwrap();
        first.pause(TOPIC, partition).unwrap();
    }
    let mut second = member(&broker, |_| {});
    let (_, record) = tokio::join!(idle(&mut first), second.recv());
    let (moved, began) = (record.unwrap().unwrap().partition, Instant::now());
    first.resume(TOPIC, moved).unwrap();
    first.resume("misspelled", moved).unwrap_err();
    let error = first
        .seek(TOPIC, moved, StartOffset::Earliest)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("has not assigned"), "{error}");
    assert_eq!(began.elapsed(), Duration::ZERO);
}
