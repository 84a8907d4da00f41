//! Tests of `Producer` against a fake broker that breaks connections, delays responses and rejects
//! batches.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_client::{
    Acks, Client, ClientConfig, DeliveryFuture, ErrorKind, ErrorReason, Outcome, Producer,
    ProducerConfig, Record,
};
use tokio::time::Instant;

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const RECORDS: usize = 500;

fn small_batches() -> ProducerConfig {
    ProducerConfig {
        batch_bytes: 1024,
        ..ProducerConfig::default()
    }
}

pub(crate) async fn producer(broker: &Arc<Broker>, config: ProducerConfig) -> Producer {
    broker.client().producer(config).await.unwrap()
}

/// Returns numbered values of 100 bytes.
pub(crate) fn values(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{n:0>100}")).collect()
}

pub(crate) async fn send_all(producer: &Producer, values: &[String]) -> Vec<DeliveryFuture> {
    let mut deliveries = Vec::new();
    for value in values {
        let record = Record::new(TOPIC).partition(0).value(value.as_bytes());
        deliveries.push(producer.enqueue(record).await.unwrap());
    }
    deliveries
}

/// Sends records while the script causes faults. Checks that each is acknowledged and stored once,
/// in order.
async fn check_exactly_once(
    script: impl FnMut(u64) -> ProduceBehavior + Send + 'static,
) -> Arc<Broker> {
    let broker = Broker::start(1, script);
    let producer = producer(&broker, small_batches()).await;
    let values = values(RECORDS);
    let deliveries = send_all(&producer, &values).await;
    producer.close().await.unwrap();
    for (n, delivery) in deliveries.into_iter().enumerate() {
        let stored = delivery.await.unwrap();
        if let Some(offset) = stored.offset {
            assert_eq!(offset.get(), n as u64);
        }
    }
    assert_eq!(broker.values(0), values);
    broker
}

#[tokio::test(start_paused = true)]
async fn records_arrive_in_order_with_their_offsets() {
    check_exactly_once(|_| ProduceBehavior::Normal).await;
}

#[tokio::test(start_paused = true)]
async fn lost_connections_keep_records_exactly_once() {
    check_exactly_once(|n| match n % 7 {
        2 => ProduceBehavior::DisconnectAfterAppend,
        5 => ProduceBehavior::DisconnectBeforeAppend,
        _ => ProduceBehavior::Normal,
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn transient_errors_are_retried_in_order() {
    check_exactly_once(|n| match n % 5 {
        1 => ProduceBehavior::Refused(ErrorReason::Overloaded, true),
        3 => ProduceBehavior::Refused(ErrorReason::NotLeader, true),
        _ => ProduceBehavior::Normal,
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn random_faults_keep_records_exactly_once() {
    for seed in 1..20_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        check_exactly_once(move |_| {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            match state % 12 {
                0 => ProduceBehavior::DisconnectAfterAppend,
                1 => ProduceBehavior::DisconnectBeforeAppend,
                2 => ProduceBehavior::Refused(ErrorReason::Overloaded, true),
                3 => ProduceBehavior::Delayed(Duration::from_millis(state % 400)),
                4 => ProduceBehavior::Refused(ErrorReason::ShuttingDown, true),
                _ => ProduceBehavior::Normal,
            }
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn duplicate_on_first_send_is_reported_as_not_stored() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    // Both producers have the same id, as if another cluster had assigned one of them.
    let stale = producer(&broker, small_batches()).await;
    broker.forget_producer_ids();
    let fresh = producer(&broker, small_batches()).await;
    let (old, new) = (values(30), values(60).split_off(30));
    for delivery in send_all(&stale, &old).await {
        delivery.await.unwrap();
    }
    let mut stored = old;
    let mut failures = 0;
    for value in &new {
        let record = Record::new(TOPIC).partition(0).value(value.as_bytes());
        match fresh.send(record).await {
            Ok(_) => stored.push(value.clone()),
            Err(error) => {
                assert!(error.is(ErrorReason::DuplicateSequence));
                assert!(error.is_retryable() && error.outcome() == Outcome::Definite);
                failures += 1;
            }
        }
    }
    assert_eq!(
        failures, 1,
        "the producer continues with another producer id"
    );
    assert_eq!(broker.values(0), stored, "acknowledged records are stored");
}

#[tokio::test(start_paused = true)]
async fn unresponsive_broker_is_reconnected() {
    let started = Instant::now();
    check_exactly_once(|n| match n {
        0..3 => ProduceBehavior::Ignored,
        _ => ProduceBehavior::Normal,
    })
    .await;
    assert!(started.elapsed() < Duration::from_secs(60));
}

#[tokio::test(start_paused = true)]
async fn records_survive_broker_outage() {
    let broker = Broker::start(1, |n| match n {
        4 => ProduceBehavior::DisconnectAfterAppend,
        _ => ProduceBehavior::Normal,
    });
    let producer = producer(&broker, small_batches()).await;
    let values = values(RECORDS);
    let first = send_all(&producer, &values[..100]).await;
    broker.set_down(true);
    let second = send_all(&producer, &values[100..]).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    broker.set_down(false);
    producer.flush().await.unwrap();
    for delivery in first.into_iter().chain(second) {
        delivery.await.unwrap();
    }
    assert_eq!(broker.values(0), values);
}

#[tokio::test(start_paused = true)]
async fn rejected_batch_fails_alone_without_reordering_others() {
    let broker = Broker::start(1, |n| match n {
        3 => ProduceBehavior::Refused(ErrorReason::InvalidBatch, false),
        _ => ProduceBehavior::Normal,
    });
    let producer = producer(&broker, small_batches()).await;
    let values = values(RECORDS);
    let deliveries = send_all(&producer, &values).await;
    assert!(producer.close().await.is_err());
    let mut stored = Vec::new();
    for (value, delivery) in values.iter().zip(deliveries) {
        match delivery.await {
            Ok(_) => stored.push(value.clone()),
            Err(error) => {
                assert!(error.is(ErrorReason::InvalidBatch));
                assert_eq!(error.outcome(), Outcome::Definite);
            }
        }
    }
    assert!(stored.len() < RECORDS && stored.len() > RECORDS - 20);
    assert_eq!(broker.values(0), stored);
}

#[tokio::test(start_paused = true)]
async fn expired_record_is_indefinite_and_blocks_no_others() {
    let broker = Broker::start(1, |n| match n {
        0 => ProduceBehavior::Ignored,
        _ => ProduceBehavior::Normal,
    });
    let config = ProducerConfig {
        delivery_timeout: Duration::from_secs(5),
        linger: Duration::ZERO,
        ..small_batches()
    };
    let producer = producer(&broker, config).await;
    let values = values(20);
    let lost = send_all(&producer, &values[..1]).await.remove(0);
    let error = lost.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert_eq!(error.outcome(), Outcome::Indefinite);
    for delivery in send_all(&producer, &values[1..]).await {
        delivery.await.unwrap();
    }
    assert_eq!(broker.values(0), &values[1..]);
}

#[tokio::test(start_paused = true)]
async fn rejected_retry_leaves_first_attempt_indefinite() {
    for (refused, retryable) in [
        (ErrorReason::NotLeader, true),
        (ErrorReason::UnknownTopic, false),
        (ErrorReason::TopicForbidden, false),
        (ErrorReason::Unauthenticated, false),
    ] {
        let broker = Broker::start(1, move |n| match n {
            0 => ProduceBehavior::DisconnectAfterAppend,
            _ => ProduceBehavior::Refused(refused, retryable),
        });
        let config = ProducerConfig {
            delivery_timeout: Duration::from_secs(5),
            ..small_batches()
        };
        let producer = producer(&broker, config).await;
        let values = values(1);
        let delivery = send_all(&producer, &values).await.remove(0);
        assert_eq!(delivery.await.unwrap_err().outcome(), Outcome::Indefinite);
        assert_eq!(broker.values(0), values, "the record is stored");
    }
}

#[tokio::test(start_paused = true)]
async fn unsent_records_expire_with_definite_outcome() {
    let broker = Broker::start(1, |_| ProduceBehavior::DisconnectBeforeAppend);
    let config = ProducerConfig {
        delivery_timeout: Duration::from_secs(5),
        ..small_batches()
    };
    let producer = producer(&broker, config).await;
    let deliveries = send_all(&producer, &values(200)).await;
    let outcomes = futures::future::join_all(deliveries).await;
    let outcomes: Vec<_> = outcomes
        .into_iter()
        .map(|outcome| outcome.unwrap_err().outcome())
        .collect();
    assert_eq!(outcomes.first(), Some(&Outcome::Indefinite));
    assert_eq!(outcomes.last(), Some(&Outcome::Definite));
    assert!(broker.values(0).is_empty());
}

#[tokio::test(start_paused = true)]
async fn memory_is_bounded_by_the_buffer() {
    let broker = Broker::start(1, |_| ProduceBehavior::Delayed(Duration::from_millis(500)));
    let config = ProducerConfig {
        buffer_bytes: 8 << 10,
        ..small_batches()
    };
    let producer = producer(&broker, config).await;
    let values = values(200);
    let started = Instant::now();
    let mut deliveries = Vec::new();
    let mut waited = false;
    for value in &values {
        let before = Instant::now();
        let record = Record::new(TOPIC).partition(0).value(value.as_bytes());
        deliveries.push(producer.enqueue(record).await.unwrap());
        waited |= before.elapsed() > Duration::from_millis(100);
        let unsettled = deliveries.len() - broker.values(0).len();
        assert!(
            unsettled <= (8 << 10) / 100,
            "{unsettled} records are buffered"
        );
    }
    assert!(waited, "send waits for buffer space");
    producer.close().await.unwrap();
    assert_eq!(broker.values(0), values);
    assert!(started.elapsed() > Duration::from_secs(1));
    let large = vec![0; 9 << 10];
    let record = Record::new(TOPIC).partition(0).value(&large);
    assert!(
        producer.send(record).await.is_err(),
        "the record never fits"
    );
}

#[tokio::test(start_paused = true)]
async fn max_in_flight_limits_unanswered_batches() {
    let broker = Broker::start(1, |_| ProduceBehavior::Ignored);
    let config = ProducerConfig {
        max_in_flight: 3,
        ..small_batches()
    };
    let producer = producer(&broker, config).await;
    let deliveries = send_all(&producer, &values(RECORDS)).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(broker.requests(), 3);
    drop(deliveries);
}

#[tokio::test(start_paused = true)]
async fn linger_fills_batches_and_flush_skips_it() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let config = ProducerConfig {
        linger: Duration::from_secs(10),
        ..ProducerConfig::default()
    };
    let producer = producer(&broker, config).await;
    let started = Instant::now();
    let first = send_all(&producer, &values(10)).await;
    for delivery in first {
        delivery.await.unwrap();
    }
    assert!(started.elapsed() >= Duration::from_secs(10));
    assert_eq!(broker.requests(), 1, "ten records, one batch");
    let started = Instant::now();
    let second = send_all(&producer, &values(10)).await;
    producer.flush().await.unwrap();
    for delivery in second {
        delivery.await.unwrap();
    }
    assert!(started.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn full_buffer_is_sent_without_linger() {
    let broker = Broker::start(4, |_| ProduceBehavior::Normal);
    let config = ProducerConfig {
        linger: Duration::from_secs(10),
        batch_bytes: 8 << 10,
        buffer_bytes: 8 << 10,
        ..ProducerConfig::default()
    };
    let producer = producer(&broker, config).await;
    let started = Instant::now();
    for (number, value) in (0..).zip(values(200)) {
        let record = Record::new(TOPIC).partition(number % 4);
        drop(
            producer
                .enqueue(record.value(value.as_bytes()))
                .await
                .unwrap(),
        );
    }
    assert!(started.elapsed() < Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn timeouts_may_be_unlimited() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let client = ClientConfig {
        request_timeout: Duration::MAX,
        ..ClientConfig::new("fake:9093")
    };
    let config = ProducerConfig {
        delivery_timeout: Duration::MAX,
        request_timeout: Duration::MAX,
        ..small_batches()
    };
    let producer = broker.client_with(client).producer(config).await.unwrap();
    for delivery in send_all(&producer, &values(20)).await {
        delivery.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn closed_producer_rejects_records_and_dropped_one_sends_them() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = producer(&broker, small_batches()).await;
    let values = values(100);
    let deliveries = send_all(&producer, &values).await;
    drop(producer);
    for delivery in deliveries {
        delivery.await.unwrap();
    }
    assert_eq!(broker.values(0), values);

    let producer = self::producer(&broker, small_batches()).await;
    producer.close().await.unwrap();
    producer.close().await.unwrap();
    let late = producer.send(Record::new(TOPIC).value(b"late")).await;
    assert_eq!(late.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn send_returns_once_the_record_is_stored() {
    let broker = Broker::start(1, |_| ProduceBehavior::Delayed(Duration::from_millis(300)));
    let producer = producer(&broker, small_batches()).await;
    for (offset, value) in (0..).zip(["a", "b"]) {
        let record = Record::new(TOPIC).value(value.as_bytes());
        let stored = producer.send(record).await.unwrap();
        assert_eq!(stored.offset.map(|offset| offset.get()), Some(offset));
        assert_eq!(broker.values(0).last().unwrap(), value);
    }
}

/// Captures the log of this thread until the guard is dropped.
pub(crate) fn capture_logs() -> (Arc<Mutex<Vec<u8>>>, impl Sized) {
    struct Lines(Arc<Mutex<Vec<u8>>>);
    impl std::io::Write for Lines {
        fn write(&mut self, text: &[u8]) -> std::io::Result<usize> {
            self.0.lock().write(text)
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let lines = Arc::default();
    let writer = Arc::clone(&lines);
    let subscriber = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_writer(move || Lines(Arc::clone(&writer)))
        .finish();
    // With a single subscriber, tracing caches for each call site whether the first thread that
    // reaches it has a subscriber. Other tests have none. A second subscriber prevents that.
    let second = tracing::Dispatch::new(tracing_subscriber::registry());
    (
        lines,
        (tracing::subscriber::set_default(subscriber), second),
    )
}

#[test]
fn dropped_producer_logs_and_fails_unacknowledged_records() {
    let (lines, _guard) = capture_logs();
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().start_paused(true).build().unwrap()
    };
    let first = runtime();
    let (producer, deliveries) = first.block_on(async {
        let broker = Broker::start(1, |_| ProduceBehavior::Ignored);
        let producer = producer(&broker, small_batches()).await;
        let deliveries = send_all(&producer, &values(50)).await;
        drop(producer.clone());
        tokio::time::sleep(Duration::from_secs(1)).await;
        (producer, deliveries)
    });
    assert!(lines.lock().is_empty(), "a clone still exists");
    drop(first);
    let text =
        |lines: &Mutex<Vec<u8>>| String::from_utf8(std::mem::take(&mut lines.lock())).unwrap();
    assert!(text(&lines).contains("records=50"));
    // Records that can no longer be sent fail instead of waiting.
    let second = runtime();
    second.block_on(async {
        for delivery in deliveries {
            assert_eq!(delivery.await.unwrap_err().kind(), ErrorKind::Closed);
        }
        let late = producer.send(Record::new(TOPIC).value(b"late")).await;
        assert_eq!(late.unwrap_err().kind(), ErrorKind::Closed);

        let broker = Broker::start(1, |_| ProduceBehavior::Normal);
        let producer = self::producer(&broker, small_batches()).await;
        let deliveries = send_all(&producer, &values(7)).await;
        drop(producer);
        futures::future::try_join_all(deliveries).await.unwrap();
        let logged = text(&lines);
        assert!(logged.contains("records=7"), "{logged}");
        let producer = self::producer(&broker, small_batches()).await;
        producer.send(Record::new(TOPIC).value(b"v")).await.unwrap();
        drop(producer);
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(text(&lines), "");
    });
}

#[tokio::test(start_paused = true)]
async fn acks_none_sends_without_waiting() {
    let broker = Broker::start(3, |_| ProduceBehavior::Normal);
    let config = ProducerConfig {
        acks: Acks::None,
        ..small_batches()
    };
    let producer = producer(&broker, config).await;
    for value in values(100) {
        let record = Record::new(TOPIC).value(value.as_bytes());
        drop(producer.enqueue(record).await.unwrap());
    }
    producer.close().await.unwrap();
    let stored: usize = (0..3).map(|p| broker.values(p).len()).sum();
    assert_eq!(stored, 100);
}

#[tokio::test(start_paused = true)]
async fn an_unknown_topic_fails_at_once() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = producer(&broker, small_batches()).await;
    assert!(
        producer
            .send(Record::new("absent").value(b"v"))
            .await
            .is_err()
    );
}

#[tokio::test(start_paused = true)]
async fn temporarily_unknown_topic_loses_only_rejected_records() {
    let broker = Broker::start(1, |n| match n {
        20 => ProduceBehavior::Refused(ErrorReason::UnknownTopic, false),
        _ => ProduceBehavior::Normal,
    });
    let producer = producer(&broker, small_batches()).await;
    let mut stored = Vec::new();
    for value in values(RECORDS) {
        let record = Record::new(TOPIC).partition(0).value(value.as_bytes());
        match producer.send(record).await {
            Ok(at) => {
                assert_eq!(at.offset.map(|o| o.get()), Some(stored.len() as u64));
                stored.push(value);
            }
            Err(error) => assert!(error.is(ErrorReason::UnknownTopic)),
        }
    }
    assert_eq!(stored.len(), RECORDS - 1);
    assert_eq!(broker.values(0), stored, "acknowledged records are stored");
}

#[tokio::test(start_paused = true)]
async fn backlog_is_not_overtaken_after_a_topic_was_temporarily_unknown() {
    let broker = Broker::start(1, |n| match n {
        0 => ProduceBehavior::Refused(ErrorReason::UnknownTopic, false),
        _ => ProduceBehavior::Delayed(Duration::from_millis(10)),
    });
    let producer = producer(&broker, small_batches()).await;
    let values = values(2 * RECORDS);
    let (backlog, later) = values.split_at(RECORDS);
    let mut deliveries = send_all(&producer, backlog).await;
    let refused = deliveries.remove(0).await.unwrap_err();
    assert!(refused.is(ErrorReason::UnknownTopic));
    send_all(&producer, later).await;
    // The other records of the refused batch have failed too.
    let unreported = producer.close().await.unwrap_err();
    assert!(unreported.is(ErrorReason::UnknownTopic));
    let stored = broker.values(0);
    assert!(stored.len() > 2 * RECORDS - 10, "{}", stored.len());
    assert_eq!(stored, values[values.len() - stored.len()..]);
}

#[tokio::test(start_paused = true)]
async fn throttled_producer_waits_and_loses_nothing() {
    const WAIT: Duration = Duration::from_secs(3);
    let arrivals: Arc<Mutex<Vec<Instant>>> = Arc::default();
    let seen = Arc::clone(&arrivals);
    let broker = Broker::start(2, move |_| {
        seen.lock().push(Instant::now());
        ProduceBehavior::Throttled(WAIT)
    });
    let producer = producer(&broker, small_batches()).await;
    let values = values(150);
    let mut deliveries = send_all(&producer, &values).await;
    let other = Record::new(TOPIC).partition(1).value(b"other");
    deliveries.push(producer.enqueue(other).await.unwrap());
    producer.close().await.unwrap();
    for delivery in deliveries {
        delivery.await.unwrap();
    }
    assert_eq!(broker.values(0), values);
    assert_eq!(broker.values(1), ["other"]);
    // Batches that were in flight before the first throttled response arrive early. After that, one
    // batch of each partition is sent at a time.
    let arrivals = arrivals.lock();
    let is_early = |at: &&Instant| at.duration_since(arrivals[0]) < WAIT;
    let early = arrivals.iter().take_while(is_early).count();
    assert!(arrivals.len() > early + 5, "{early}");
    for pair in arrivals[early - 1..].windows(2) {
        let gap = pair[1].duration_since(pair[0]);
        assert!(gap.is_zero() || gap >= WAIT, "{gap:?}");
    }
}

#[tokio::test]
async fn invalid_client_id_is_rejected() {
    for client_id in ["two words", "line\n", "\u{e9}", &"x".repeat(256)] {
        let config = ClientConfig {
            client_id: client_id.to_owned(),
            ..ClientConfig::new("fake:9093")
        };
        let refused = Client::connect(config).await.unwrap_err();
        assert_eq!(refused.outcome(), Outcome::Definite);
        assert!(refused.to_string().contains("client id"), "{refused}");
    }
}
