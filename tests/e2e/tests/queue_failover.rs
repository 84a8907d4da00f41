//! Tests workers and schedules on three nodes while leaders fail.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use futures::future::try_join_all;
use quipu_client::{
    Assignment, Client, Consumer, ConsumerConfig, NewMessage, NewTopic, Queue, Record, Scheduler,
    StartOffset, TimestampMs, Work, Worker, WorkerConfig, borrow_headers,
};
use quipu_tests::{Cluster, scratch};
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};

/// The maximum waiting time. It allows for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const TOPIC: &str = "jobs";

async fn create_topic(cluster: &mut Cluster) -> Client {
    let client = Client::connect(cluster.node(1).unwrap().grpc())
        .await
        .unwrap();
    client
        .admin()
        .create_topic(NewTopic::new(TOPIC).partitions(1))
        .await
        .unwrap();
    client
}

async fn leader(client: &Client, topic: &str) -> u64 {
    let elected = async {
        loop {
            let described = client.admin().describe_topic(topic).await.unwrap();
            if let Some(leader) = &described.partitions[0].leader {
                return leader.id;
            }
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(WAIT_TIMEOUT, elected).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_keeps_order_and_loses_nothing_when_its_leader_is_killed() {
    let directory = scratch().unwrap();
    let mut cluster = Cluster::start(directory.path().to_owned()).unwrap();
    let client = create_topic(&mut cluster).await;
    let queue = Queue::new(&client, TOPIC);
    let messages = (0..600).map(|n| NewMessage::new("job").key((n % 20).to_string()));
    try_join_all(messages.map(|it| queue.send(it)))
        .await
        .unwrap();

    // The worker loses both the leader and the node of its stream.
    let leader = cluster.take(leader(&client, TOPIC).await).unwrap();
    let client = Client::connect(leader.grpc()).await.unwrap();
    // Handlers wait for the test, so that some of them run during the failure.
    let (note, mut noted) = mpsc::channel(1);
    let handler = move |work: Arc<Work>| {
        let note = note.clone();
        async move { Ok(note.send(work.record.clone()).await?) }
    };
    let worker = Worker::start(&client, WorkerConfig::new(TOPIC, TOPIC), handler)
        .await
        .unwrap();
    let (mut leader, mut done, mut last) = (Some(leader), BTreeSet::new(), BTreeMap::new());
    while done.len() < 600 {
        let record = timeout(WAIT_TIMEOUT, noted.recv()).await.unwrap().unwrap();
        done.insert(record.offset);
        assert!(last.insert(record.key.unwrap().to_vec(), record.offset) <= Some(record.offset));
        if let Some(leader) = leader.take_if(|_| done.len() == 200) {
            leader.kill().unwrap();
        }
    }
    worker.close().await.unwrap();
    let length = queue.describe().await.unwrap().length.unwrap();
    assert_eq!((length.waiting, length.locked, length.delayed), (0, 0, 0));
}

const HEADERS: [(&str, Option<&[u8]>); 1] = [("mine", Some(b"x"))];

/// Schedules a record whose value is its due time, and returns that time.
async fn schedule(client: &Client, due: i64) -> i64 {
    let record = Record::new(TOPIC).value(due.to_string()).headers(&HEADERS);
    Scheduler::new(client)
        .send_at(record, TimestampMs::new(due))
        .await
        .unwrap();
    due
}

/// Checks that the next record is unchanged and not early, and returns its due time.
async fn next_published(consumer: &mut Consumer) -> i64 {
    let record = timeout(WAIT_TIMEOUT, consumer.recv())
        .await
        .unwrap()
        .unwrap()
        .unwrap();
    assert_eq!(borrow_headers(&record.headers), HEADERS);
    let due = str::from_utf8(&record.value.unwrap())
        .unwrap()
        .parse()
        .unwrap();
    assert!(record.timestamp.get() >= due);
    due
}

#[tokio::test(flavor = "multi_thread")]
async fn schedules_are_published_exactly_once_when_each_node_is_killed() {
    let directory = scratch().unwrap();
    let mut cluster = Cluster::start(directory.path().to_owned()).unwrap();
    let client = create_topic(&mut cluster).await;
    let mut consumer = client.consumer(ConsumerConfig::default());
    consumer
        .assign([Assignment::new(TOPIC, 0, StartOffset::Earliest)])
        .await
        .unwrap();
    // This includes the leaders of the topic and of its schedules.
    for node in 1..=Cluster::INITIAL_NODES {
        let now = UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
        let scheduling = (0..100).map(|n| schedule(&client, now + 1000 + 20 * n));
        let expected = futures::future::join_all(scheduling).await;
        let mut published = vec![next_published(&mut consumer).await];
        cluster.take(node).unwrap().kill().unwrap();
        while published.len() < expected.len() {
            published.push(next_published(&mut consumer).await);
        }
        published.sort_unstable();
        assert_eq!(published, expected);
        cluster.start_node(node).unwrap();
        cluster
            .client_ok(&["cluster", "status", "--wait", "120"], b"")
            .unwrap();
    }
    // A late duplicate would arrive before this record.
    assert_eq!(
        schedule(&client, 1_000_000_000_000).await,
        next_published(&mut consumer).await
    );
}
