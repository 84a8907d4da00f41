//! Tests of `Worker` against a fake broker.

mod breaker;

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_client::{
    DedupHandler, Envelope, ErrorReason, Failure, Handler, ProcessingOrder, ProducerConfig, Record,
    Work, Worker, WorkerConfig, borrow_headers,
};
use quipu_model::headers;
use tokio::time::{Instant, sleep, timeout};

use crate::fake::{Broker, ProduceBehavior, TOPIC};

const GROUP: &str = "g";
/// Virtual time, longer than any step of a test needs.
const TEST_TIMEOUT: Duration = Duration::from_secs(3600);

/// For each attempt: the value, the number of the attempt, and the time since the start.
type HandledRecords = Arc<Mutex<Vec<(String, u32, Duration)>>>;

fn config() -> WorkerConfig {
    WorkerConfig::new(GROUP, TOPIC)
}

async fn start(broker: &Arc<Broker>, config: WorkerConfig, handler: impl Handler) -> Worker {
    let worker = Worker::start(&broker.client(), config, handler).await;
    worker.unwrap()
}

/// Sends records with these keys and values. An empty string means no key.
async fn send(broker: &Arc<Broker>, records: &[(&str, &str)]) {
    let config = ProducerConfig {
        batch_bytes: 1024,
        ..ProducerConfig::default()
    };
    let producer = broker.client().producer(config).await.unwrap();
    for (key, value) in records {
        let mut record = Record::new(TOPIC).partition(0).value(value.as_bytes());
        if !key.is_empty() {
            record = record.key(key.as_bytes());
        }
        drop(producer.enqueue(record).await.unwrap());
    }
    producer.close().await.unwrap();
}

async fn wait_until(what: &str, is: impl Fn() -> bool) {
    let waited = timeout(TEST_TIMEOUT, async {
        while !is() {
            sleep(Duration::from_millis(10)).await;
        }
    });
    waited
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for {what}"));
}

fn value(work: &Work) -> String {
    String::from_utf8(work.record.value.clone().unwrap().to_vec()).unwrap()
}

/// Returns a handler that records each attempt and returns the result of `act`.
fn recording_handler(
    seen: &HandledRecords,
    act: impl Fn(&Work) -> Result<(), Failure> + Send + Sync + 'static,
) -> impl Handler {
    let (seen, act, began) = (Arc::clone(seen), Arc::new(act), Instant::now());
    move |work: Arc<Work>| {
        let (seen, act) = (Arc::clone(&seen), Arc::clone(&act));
        async move {
            seen.lock()
                .push((value(&work), work.attempt, began.elapsed()));
            act(&work)
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failed_record_is_retried_without_blocking_other_keys() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    send(&broker, &[("a", "bad"), ("a", "1"), ("b", "2"), ("", "3")]).await;
    let seen = HandledRecords::default();
    let handler = recording_handler(&seen, |work| match (value(work).as_str(), work.attempt) {
        ("bad", attempt) if attempt < 4 => Err(Failure::transient("not yet")),
        _ => Ok(()),
    });
    let worker = start(&broker, config(), handler).await;
    wait_until("all attempts", || seen.lock().len() == 7).await;
    let mut attempts = HashMap::new();
    for (value, attempt, at) in seen.lock().iter() {
        attempts.insert((value.clone(), *attempt), *at);
    }
    let at = |value: &str, attempt| attempts[&(value.to_owned(), attempt)];
    assert!(at("1", 1) >= at("bad", 4));
    for other in ["2", "3"] {
        let behind = at(other, 1) - at("bad", 1);
        assert!(behind < Duration::from_millis(500), "{other}: {behind:?}");
    }
    for (attempt, least) in [(1, 1), (2, 5), (3, 25)] {
        let waited = at("bad", attempt + 1) - at("bad", attempt);
        let least = Duration::from_secs(least);
        let around = least..least + Duration::from_millis(500);
        assert!(around.contains(&waited), "attempt {attempt}: {waited:?}");
    }
    worker.close().await.unwrap();
    assert_eq!(broker.queue().accepted, 4);
    assert!(broker.queue().dead.is_empty());
}

#[tokio::test(start_paused = true)]
async fn permanently_failed_record_becomes_dead_letter_with_cause() {
    let broker = Broker::start(2, |_| ProduceBehavior::Normal);
    send(&broker, &[("a", "weak"), ("b", "wrong")]).await;
    let seen = HandledRecords::default();
    let handler = recording_handler(&seen, |work| match value(work).as_str() {
        "weak" => Err(Failure::transient("no strength")),
        _ => Err(Failure::permanent("no sense")),
    });
    let config = WorkerConfig {
        retry_delays: vec![Duration::from_secs(1); 2],
        ..config()
    };
    let worker = start(&broker, config, handler).await;
    let dead = || broker.queue().dead.clone();
    wait_until("two dead letters", || dead().len() == 2).await;
    worker.close().await.unwrap();
    assert_eq!(dead(), [("no sense".into(), 1), ("no strength".into(), 3)]);
    assert_eq!(seen.lock().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn panic_or_timeout_counts_as_one_failure() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    send(&broker, &[("a", "panics"), ("b", "hangs"), ("a", "fine")]).await;
    let config = WorkerConfig {
        retry_delays: Vec::new(),
        attempt_timeout: Duration::from_secs(10),
        ..config()
    };
    let handler = |work: Arc<Work>| async move {
        match value(&work).as_str() {
            "panics" => panic!("of {}", 7),
            "hangs" => std::future::pending().await,
            _ => Ok(()),
        }
    };
    let worker = start(&broker, config, handler).await;
    wait_until("both dead letters", || broker.queue().dead.len() == 2).await;
    worker.close().await.unwrap();
    let causes = [
        "the handler panicked: of 7",
        "the handler took longer than 10s",
    ];
    assert_eq!(
        broker.queue().dead,
        causes.map(|cause| (cause.to_owned(), 1))
    );
    assert_eq!(broker.queue().accepted, 1);
}

/// Measures how many handlers run at the same time for each key, and in which order.
#[derive(Default)]
struct ConcurrencyMeter {
    now: HashMap<String, usize>,
    most: HashMap<String, usize>,
    order: HashMap<String, Vec<String>>,
}

async fn measure_concurrency(
    order: ProcessingOrder,
    keys: &[&str],
    concurrency: usize,
) -> ConcurrencyMeter {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let values: Vec<String> = (0..60).map(|n| n.to_string()).collect();
    let records = values.iter().zip(keys.iter().cycle());
    let records: Vec<_> = records.map(|(value, key)| (*key, value.as_str())).collect();
    send(&broker, &records).await;
    let meter = Arc::new(Mutex::new(ConcurrencyMeter::default()));
    let shared = Arc::clone(&meter);
    let handler = move |work: Arc<Work>| {
        let meter = Arc::clone(&shared);
        async move {
            let key = work.record.key.clone().unwrap_or_default();
            let key = String::from_utf8(key.to_vec()).unwrap();
            {
                let mut meter = meter.lock();
                let now = meter.now.entry(key.clone()).or_default();
                *now += 1;
                let now = *now;
                let most = meter.most.entry(key.clone()).or_default();
                *most = now.max(*most);
                meter
                    .order
                    .entry(key.clone())
                    .or_default()
                    .push(value(&work));
            }
            // Later records finish faster.
            let number: u64 = value(&work).parse().unwrap();
            sleep(Duration::from_millis(100 - number)).await;
            *meter.lock().now.get_mut(&key).unwrap() -= 1;
            Ok(())
        }
    };
    let config = WorkerConfig {
        order,
        concurrency,
        ..config()
    };
    let worker = start(&broker, config, handler).await;
    wait_until("all", || broker.queue().accepted == 60).await;
    worker.close().await.unwrap();
    Arc::try_unwrap(meter).ok().unwrap().into_inner()
}

#[tokio::test(start_paused = true)]
async fn records_with_same_key_are_processed_in_order() {
    let meter = measure_concurrency(ProcessingOrder::Key, &["a", "b", ""], 8).await;
    for key in ["a", "b"] {
        assert_eq!(meter.most[key], 1);
        let numbers = meter.order[key].iter().map(|n| n.parse::<u64>().unwrap());
        assert!(numbers.is_sorted(), "{key}");
    }
    assert!(meter.most[""] > 1, "records without a key have no order");
    let meter = measure_concurrency(ProcessingOrder::Partition, &[""], 8).await;
    assert_eq!(meter.most[""], 1);
    let meter = measure_concurrency(ProcessingOrder::Key, &[""], 8).await;
    assert_eq!(meter.most[""], 8, "the limit is respected");
    let meter = measure_concurrency(ProcessingOrder::None, &["a"], 8).await;
    assert_eq!(meter.most["a"], 8);
}

#[tokio::test(start_paused = true)]
async fn closed_worker_leaves_no_records_to_repeat() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let values: Vec<String> = (0..100).map(|n| n.to_string()).collect();
    let records: Vec<_> = values.iter().map(|value| ("", value.as_str())).collect();
    send(&broker, &records).await;
    let (begun, finished) = (Arc::new(AtomicUsize::new(0)), HandledRecords::default());
    let handler = || {
        let (begun, finished) = (Arc::clone(&begun), Arc::clone(&finished));
        move |work: Arc<Work>| {
            let (begun, finished) = (Arc::clone(&begun), Arc::clone(&finished));
            async move {
                begun.fetch_add(1, Ordering::Relaxed);
                sleep(Duration::from_secs(3)).await;
                finished
                    .lock()
                    .push((value(&work), work.attempt, Duration::ZERO));
                Ok(())
            }
        }
    };
    let config = || WorkerConfig {
        concurrency: 10,
        ..config()
    };
    let worker = start(&broker, config(), handler()).await;
    wait_until("the first", || begun.load(Ordering::Relaxed) == 10).await;
    worker.close().await.unwrap();
    assert_eq!(finished.lock().len(), 10);
    assert_eq!(broker.queue().accepted, 10);

    let worker = start(&broker, config(), handler()).await;
    wait_until("all", || broker.queue().accepted == 100).await;
    worker.close().await.unwrap();
    let mut values: Vec<u64> = finished
        .lock()
        .iter()
        .map(|(v, _, _)| v.parse().unwrap())
        .collect();
    assert_eq!(broker.queue().failures, 0);
    values.sort_unstable();
    assert_eq!(values, (0..100).collect::<Vec<_>>());
}

#[tokio::test(start_paused = true)]
async fn hanging_record_keeps_its_lock_and_blocks_no_other() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let values: Vec<String> = (0..5000).map(|n| n.to_string()).collect();
    let records: Vec<_> = values.iter().map(|value| ("", value.as_str())).collect();
    send(&broker, &records).await;
    let seen = HandledRecords::default();
    let notes = Arc::clone(&seen);
    let handler = move |work: Arc<Work>| {
        let notes = Arc::clone(&notes);
        async move {
            notes
                .lock()
                .push((value(&work), work.attempt, Duration::ZERO));
            match (value(&work).as_str(), work.attempt) {
                ("7", 1) => std::future::pending().await,
                _ => Ok(()),
            }
        }
    };
    let config = WorkerConfig {
        attempt_timeout: Duration::from_secs(100),
        ..config()
    };
    let worker = start(&broker, config, handler).await;
    sleep(Duration::from_secs(50)).await;
    assert_eq!(broker.queue().accepted, 4999);
    assert_eq!(broker.queue().failures, 0);
    wait_until("the rest", || broker.queue().accepted == 5000).await;
    wait_until("the one", || seen.lock().len() == 5001).await;
    worker.close().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn records_of_crashed_worker_return_after_lock_duration() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    send(&broker, &[("a", "1")]).await;
    let crashing = start(&broker, config(), |_: Arc<Work>| std::future::pending()).await;
    sleep(Duration::from_secs(30)).await;
    drop(crashing);
    let seen = HandledRecords::default();
    let _worker = start(&broker, config(), recording_handler(&seen, |_| Ok(()))).await;
    wait_until("the record", || seen.lock().len() == 1).await;
    let (_, attempt, at) = seen.lock()[0];
    assert_eq!(attempt, 2);
    assert!(at <= config().lock_duration + config().retry_delays[0]);
}

#[tokio::test(start_paused = true)]
async fn handler_does_not_see_the_queue_of_a_redrive() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = broker.client().producer(ProducerConfig::default()).await;
    let marks = [
        headers::REDRIVEN,
        headers::REDRIVEN_FOR,
        headers::REDRIVEN_TO,
    ]
    .map(|name| (name, None));
    producer
        .unwrap()
        .send(Record::new(TOPIC).headers(&marks))
        .await
        .unwrap();
    let handler = move |work: Arc<Work>| async move {
        // A handler may copy these headers to a new record in the same topic.
        assert_eq!(borrow_headers(&work.record.headers), marks[..1]);
        Ok(())
    };
    let _worker = start(&broker, config(), handler).await;
    wait_until("the record", || broker.queue().accepted == 1).await;
}

#[tokio::test(start_paused = true)]
async fn stopped_worker_returns_its_error_from_each_call() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let mut worker = start(&broker, config(), |_: Arc<Work>| async { Ok(()) }).await;
    broker.queue().settings = None;
    for _ in 0..2 {
        assert!(
            worker
                .wait()
                .await
                .unwrap_err()
                .is(ErrorReason::UnknownGroup)
        );
    }
    assert!(
        worker
            .close()
            .await
            .unwrap_err()
            .is(ErrorReason::UnknownGroup)
    );
}

#[tokio::test(start_paused = true)]
async fn close_ends_soon_after_drain_timeout_even_during_an_outage() {
    for is_outage in [false, true] {
        let broker = Broker::start(1, |_| ProduceBehavior::Normal);
        send(&broker, &[("a", "hangs")]).await;
        let worker = start(&broker, config(), |_: Arc<Work>| std::future::pending()).await;
        sleep(Duration::from_secs(1)).await;
        if is_outage {
            broker.stop_responding();
        }
        let limit = config().drain_timeout + Duration::from_secs(11);
        let closed = timeout(limit, worker.close()).await.unwrap();
        assert_eq!(closed.is_err(), is_outage);
        assert_eq!(broker.queue().locked(), usize::from(is_outage));
    }
}

#[tokio::test(start_paused = true)]
async fn duplicate_message_is_handled_once_unless_it_failed() {
    let broker = Broker::start(1, |_| ProduceBehavior::Normal);
    let producer = broker.client().producer(ProducerConfig::default()).await;
    let producer = producer.unwrap();
    let messages = [
        ("1", "s"),
        ("2", "s"),
        ("1", "s"),
        ("2", "s"),
        ("1", "other"),
    ];
    for (number, (id, source)) in messages.into_iter().enumerate() {
        let envelope = Envelope {
            id: id.to_owned(),
            ..Envelope::new("t", source)
        };
        let headers = envelope.to_headers().unwrap();
        let headers = borrow_headers(&headers);
        let value = format!("{number} is {source}/{id}");
        let record = Record::new(TOPIC).partition(0).key(b"k").headers(&headers);
        drop(
            producer
                .enqueue(record.value(value.as_bytes()))
                .await
                .unwrap(),
        );
    }
    producer.close().await.unwrap();
    let seen = HandledRecords::default();
    let handler = recording_handler(&seen, |work| match (value(work).as_str(), work.attempt) {
        ("1 is s/2", 1) => Err(Failure::transient("not yet")),
        _ => Ok(()),
    });
    let worker = start(&broker, config(), DedupHandler::by_envelope(1000, handler)).await;
    sleep(Duration::from_secs(10)).await;
    worker.close().await.unwrap();
    let seen: Vec<_> = seen
        .lock()
        .iter()
        .map(|(value, _, _)| value.clone())
        .collect();
    assert_eq!(seen, ["0 is s/1", "1 is s/2", "1 is s/2", "4 is other/1"]);
    assert_eq!(broker.queue().accepted, 5);
}
