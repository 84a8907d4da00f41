//! Tests workers with a real broker, and `quipu dlq` with the records that failed.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use quipu_client::{
    Client, Failure, GroupOffset, NewTopic, Offset, Producer, ProducerConfig, Queue, QueueConfig,
    Record, Work, Worker, WorkerConfig,
};
use quipu_tests::{Broker, Launch, scratch};
use serde_json::Value;
use tokio::time::{Instant, sleep};

/// The maximum waiting time. It allows for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const PARTITIONS: u32 = 4;

/// The number of times that each value was processed, and the order in which the numbers of each
/// key were processed.
#[derive(Default)]
struct Ledger {
    done: Mutex<BTreeMap<String, usize>>,
    by_key: Mutex<BTreeMap<String, Vec<u64>>>,
}

impl Ledger {
    fn note(&self, work: &Work) {
        let key = text(work.record.key.as_deref());
        let value = text(work.record.value.as_deref());
        if let Some(number) = value.strip_prefix("fine-") {
            let number = number.parse().unwrap();
            let mut by_key = self.by_key.lock().unwrap();
            by_key.entry(key).or_default().push(number);
        }
        *self.done.lock().unwrap().entry(value).or_default() += 1;
    }

    fn count(&self) -> usize {
        self.done.lock().unwrap().len()
    }
}

fn text(bytes: Option<&[u8]>) -> String {
    String::from_utf8(bytes.unwrap_or_default().to_vec()).unwrap()
}

async fn wait_until(what: &str, is: impl Fn() -> bool) {
    let began = Instant::now();
    while !is() {
        assert!(
            began.elapsed() < WAIT_TIMEOUT,
            "timed out waiting for {what}"
        );
        sleep(Duration::from_millis(10)).await;
    }
}

async fn orders(broker: &Broker) -> (Client, Producer) {
    let client = Client::connect(broker.grpc()).await.unwrap();
    let topic = NewTopic::new("orders").partitions(PARTITIONS);
    client.admin().create_topic(topic).await.unwrap();
    let producer = client.producer(ProducerConfig::default()).await.unwrap();
    (client, producer)
}

async fn send(producer: &Producer, key: &str, value: &str) {
    let record = Record::new("orders").key(key.as_bytes());
    let delivery = producer.enqueue(record.value(value.as_bytes())).await;
    drop(delivery.unwrap());
}

fn dead_letters(broker: &Broker, more: &[&str]) -> Vec<Value> {
    let list = ["dlq", "list", "orders", "--group", "g", "--json"];
    let printed = broker.client_ok(&[&list, more].concat(), b"").unwrap();
    let lines = printed.lines();
    lines
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn redrive(broker: &Broker, more: &[&str]) -> String {
    let redrive = ["dlq", "redrive", "orders", "--group", "g"];
    let printed = broker.client_ok(&[&redrive, more].concat(), b"").unwrap();
    printed.trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn poison_records_go_to_dlq_and_are_redriven() {
    let directory = scratch().unwrap();
    let broker = Launch::dev(&directory.path().join("data")).start().unwrap();
    let (client, producer) = orders(&broker).await;
    for number in 0..500 {
        let key = format!("k{}", number % 10);
        send(&producer, &key, &format!("fine-{number}")).await;
        match number % 50 {
            7 => send(&producer, &key, &format!("flaky-{number}")).await,
            8 => {
                send(
                    &producer,
                    &format!("p{number}"),
                    &format!("poison-{number}"),
                )
                .await
            }
            _ => {}
        }
    }
    producer.flush().await.unwrap();

    let (ledger, fixed) = (
        Arc::new(Ledger::default()),
        Arc::new(AtomicBool::new(false)),
    );
    let config = WorkerConfig {
        retry_delays: vec![Duration::from_millis(200), Duration::from_millis(500)],
        ..WorkerConfig::new("g", "orders")
    };
    let (notes, is_fixed) = (Arc::clone(&ledger), Arc::clone(&fixed));
    let worker = Worker::start(&client, config, move |work: Arc<Work>| {
        let (notes, is_fixed) = (Arc::clone(&notes), Arc::clone(&is_fixed));
        async move {
            let value = text(work.record.value.as_deref());
            if value.starts_with("flaky") && work.attempt < 3 {
                return Err(Failure::transient("not yet"));
            }
            if value.starts_with("poison") && !is_fixed.load(Ordering::Relaxed) {
                panic!("it cannot be parsed");
            }
            notes.note(&work);
            Ok(())
        }
    });
    let worker = worker.await.unwrap();
    wait_until("all valid records", || ledger.count() == 510).await;
    for (key, numbers) in &*ledger.by_key.lock().unwrap() {
        assert!(numbers.is_sorted(), "{key} is out of order: {numbers:?}");
    }
    // The dead-letter topic is created with the first dead letter.
    let has_topic = || {
        let described = broker.client(&["topic", "describe", "orders.g.dead"], b"");
        described.unwrap().status.success()
    };
    wait_until("a dead letter", has_topic).await;
    wait_until("ten dead letters", || {
        dead_letters(&broker, &[]).len() == 10
    })
    .await;

    let listed = dead_letters(&broker, &[]);
    let of = |key: &str| {
        let found = listed.iter().find(|letter| letter["key"] == key);
        found.unwrap().clone()
    };
    let letter = of("p58");
    assert_eq!(letter["value"], "poison-58");
    assert_eq!(letter["failure"]["attempts"], 3);
    assert_eq!(letter["failure"]["topic"], "orders");
    let cause = "the handler panicked: it cannot be parsed";
    assert_eq!(letter["failure"]["cause"], cause);
    let (partition, offset) = (&letter["partition"], &letter["offset"]);
    let (partition, offset) = (partition.to_string(), offset.to_string());
    let show = [
        "dlq",
        "show",
        "orders.g.dead",
        "--partition",
        &partition,
        "--offset",
        &offset,
    ];
    let shown = broker.client_ok(&show, b"").unwrap();
    for part in [cause, "poison-58", "sent back     false"] {
        assert!(shown.contains(part), "{shown}");
    }

    fixed.store(true, Ordering::Relaxed);
    assert_eq!(redrive(&broker, &["--key", "p58"]), "sent back: 1");
    wait_until("the one", || ledger.count() == 511).await;
    assert_eq!(dead_letters(&broker, &[]).len(), 9);
    assert_eq!(dead_letters(&broker, &["--all"]).len(), 10);
    assert_eq!(redrive(&broker, &["--key", "p58"]), "sent back: 0");
    assert_eq!(redrive(&broker, &[]), "sent back: 9");
    wait_until("the other dead letters", || ledger.count() == 520).await;
    assert_eq!(redrive(&broker, &[]), "sent back: 0");
    assert!(dead_letters(&broker, &[]).is_empty());
    worker.close().await.unwrap();
    let done = ledger.done.lock().unwrap();
    assert!(done.values().all(|times| *times == 1), "{done:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_that_come_and_go_process_each_record_once() {
    let directory = scratch().unwrap();
    let broker = Launch::dev(&directory.path().join("data")).start().unwrap();
    let (client, producer) = orders(&broker).await;
    for number in 0..3000 {
        send(
            &producer,
            &format!("k{}", number % 40),
            &format!("fine-{number}"),
        )
        .await;
    }
    producer.flush().await.unwrap();
    let ledger = Arc::new(Ledger::default());
    let start = || async {
        let notes = Arc::clone(&ledger);
        let config = WorkerConfig {
            concurrency: 8,
            ..WorkerConfig::new("g", "orders")
        };
        let worker = Worker::start(&client, config, move |work: Arc<Work>| {
            let notes = Arc::clone(&notes);
            async move {
                sleep(Duration::from_millis(10)).await;
                notes.note(&work);
                Ok(())
            }
        });
        worker.await.unwrap()
    };
    let first = start().await;
    wait_until("the first records", || ledger.count() > 300).await;
    let second = start().await;
    wait_until("some records of both", || ledger.count() > 1200).await;
    first.close().await.unwrap();
    wait_until("all", || ledger.count() == 3000).await;
    second.close().await.unwrap();
    let queue = Queue::with_group(&client, "orders", "g");
    assert_eq!(
        queue.describe().await.unwrap().length,
        Some(Default::default())
    );
    let done = ledger.done.lock().unwrap();
    let twice: Vec<_> = done.iter().filter(|(_, times)| **times > 1).collect();
    assert!(twice.is_empty(), "processed more than once: {twice:?}");
    for (key, numbers) in &*ledger.by_key.lock().unwrap() {
        assert!(numbers.is_sorted(), "{key} is out of order");
    }
}

/// Starts a worker that notes each record in the ledger.
async fn start_noting(client: &Client, config: WorkerConfig, ledger: &Arc<Ledger>) -> Worker {
    let ledger = Arc::clone(ledger);
    let handler = move |work: Arc<Work>| {
        ledger.note(&work);
        async { Ok(()) }
    };
    Worker::start(client, config, handler).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn new_queue_starts_at_committed_offsets_or_as_configured() {
    let directory = scratch().unwrap();
    let broker = Launch::dev(&directory.path().join("data")).start().unwrap();
    let (client, producer) = orders(&broker).await;
    let record = |value| Record::new("orders").partition(0).key("k").value(value);
    for value in ["fine-0", "fine-1"] {
        producer.send(record(value)).await.unwrap();
    }
    let committed = [GroupOffset::new("orders", 0, Offset::new(1))];
    client
        .admin()
        .alter_group_offsets("old", &committed)
        .await
        .unwrap();
    for (group, value, expected) in [
        ("old", "fine-2", vec![1, 2]),
        ("old", "fine-3", vec![3]),
        ("new", "fine-4", vec![4]),
    ] {
        let mut config = WorkerConfig::new(group, "orders");
        config
            .settings
            .insert("share.auto.offset.reset".into(), "latest".into());
        let ledger = Arc::default();
        let worker = start_noting(&client, config, &ledger).await;
        producer.send(record(value)).await.unwrap();
        wait_until("the records", || ledger.count() >= expected.len()).await;
        worker.close().await.unwrap();
        assert_eq!(ledger.by_key.lock().unwrap()["k"], expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_changes_settings_of_operator_only_on_request() {
    let directory = scratch().unwrap();
    let broker = Launch::dev(&directory.path().join("data")).start().unwrap();
    let client = Client::connect(broker.grpc()).await.unwrap();
    let (queue, limit) = (
        Queue::with_group(&client, "orders", "g"),
        "share.delivery.count.limit",
    );
    queue
        .create(QueueConfig::default().setting(limit, "9"))
        .await
        .unwrap();
    for (topic, overwrite_settings, expected) in [
        ("orders", false, "9"),
        ("other", false, "9"),
        ("orders", true, "1"),
    ] {
        let config = WorkerConfig {
            overwrite_settings,
            retry_delays: Vec::new(),
            ..WorkerConfig::new("g", topic)
        };
        start_noting(&client, config, &Arc::default())
            .await
            .close()
            .await
            .unwrap();
        assert_eq!(queue.describe().await.unwrap().settings[limit], expected);
    }
}
