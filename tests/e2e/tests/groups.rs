//! Tests consumer groups: no record is skipped, no partition has two owners, and other members are
//! hardly affected if one joins, leaves or fails. The nodes run in this process.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture};
use quipu_client::{
    Client, GroupConfig, NewTopic, Producer, ProducerConfig, RebalanceListener, Record,
    TopicPartition,
};
use quipu_testing::TestCluster;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

/// The maximum waiting time. It allows for a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The numbers of the processed records of a partition, and the time of the last one.
type Processed = (Vec<u64>, Option<Instant>);

/// The owners of the partitions and the processed records, as reported by the members.
#[derive(Default)]
struct Ledger {
    owners: Mutex<BTreeMap<(String, u32), usize>>,
    processed: Mutex<BTreeMap<u32, Processed>>,
    /// The number of times that each member lost partitions.
    revocations: Mutex<BTreeMap<usize, usize>>,
}

struct Listener {
    member: usize,
    ledger: Arc<Ledger>,
}

impl Listener {
    fn remove_owner(&self, partitions: &[TopicPartition]) {
        let mut owners = self.ledger.owners.lock().unwrap();
        for (topic, partition) in partitions {
            let owner = owners.remove(&(topic.to_string(), *partition));
            assert_eq!(owner, Some(self.member));
        }
        *self
            .ledger
            .revocations
            .lock()
            .unwrap()
            .entry(self.member)
            .or_default() += 1;
    }
}

impl RebalanceListener for Listener {
    fn on_partitions_assigned(&self, partitions: &[TopicPartition]) {
        let mut owners = self.ledger.owners.lock().unwrap();
        for (topic, partition) in partitions {
            let other = owners.insert((topic.to_string(), *partition), self.member);
            assert_eq!(
                other, None,
                "{topic}/{partition} also belongs to {}",
                self.member
            );
        }
    }

    fn on_partitions_revoked<'a>(&'a self, partitions: &'a [TopicPartition]) -> BoxFuture<'a, ()> {
        self.remove_owner(partitions);
        Box::pin(std::future::ready(()))
    }

    fn on_partitions_lost(&self, partitions: &[TopicPartition]) {
        self.remove_owner(partitions);
    }
}

/// Starts a member that processes records until it is aborted.
fn member(client: &Client, number: usize, ledger: &Arc<Ledger>) -> JoinHandle<()> {
    let listener = Listener {
        member: number,
        ledger: Arc::clone(ledger),
    };
    let mut consumer = client
        .group_consumer(GroupConfig {
            auto_commit_interval: Some(Duration::from_millis(100)),
            listener: Some(Arc::new(listener)),
            client_id: format!("member {number}"),
            ..GroupConfig::new("g", "orders")
        })
        .unwrap();
    let ledger = Arc::clone(ledger);
    tokio::spawn(async move {
        let tracker = consumer.tracker();
        while let Some(record) = consumer.next().await {
            let record = record.unwrap();
            let value = record.text().unwrap();
            let mut processed = ledger.processed.lock().unwrap();
            let (numbers, at) = processed.entry(record.partition).or_default();
            numbers.push(value.parse().unwrap());
            *at = Some(Instant::now());
            tracker.finish(&record);
        }
    })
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

async fn produce(producer: &Producer, partitions: u32, numbers: std::ops::Range<u64>) {
    for number in numbers {
        let value = number.to_string();
        for partition in 0..partitions {
            let record = Record::new("orders")
                .partition(partition)
                .value(value.as_bytes());
            drop(producer.enqueue(record).await.unwrap());
        }
        sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_coordinator_keeps_committed_offsets() {
    let mut cluster = TestCluster::start(3).await.unwrap();
    let client = cluster.client();
    let admin = client.admin();
    admin
        .create_topic(NewTopic::new("orders").partitions(6))
        .await
        .unwrap();
    let ledger = Arc::new(Ledger::default());
    let members: Vec<_> = (0..3)
        .map(|number| member(&client, number, &ledger))
        .collect();
    let producer = client.producer(ProducerConfig::default()).await.unwrap();
    let producing = tokio::spawn(async move {
        produce(&producer, 6, 0..2000).await;
        producer.close().await.unwrap();
    });
    wait_until("reading", || ledger.processed.lock().unwrap().len() == 6).await;
    let described = admin.describe_group("g").await.unwrap();
    let coordinator = described.coordinator.unwrap().id;
    let mut before = stored(&client).await;
    let killed_at = Instant::now();
    cluster.kill(coordinator).await.unwrap();

    // Wait until the group has committed a higher offset for every partition.
    let began = before.clone();
    let mut stored_after = None;
    let sum = 6 * 2000;
    // The producer's pace depends on the machine, so only a standstill is a failure.
    let mut moved_at = killed_at;
    loop {
        let now = stored(&client).await;
        for (partition, offset) in &before {
            assert!(
                now[partition] >= *offset,
                "partition {partition} went backwards"
            );
        }
        if now != before {
            (before, moved_at) = (now, Instant::now());
        }
        let all_further = began.iter().all(|(p, offset)| before[p] > *offset);
        if stored_after.is_none() && all_further {
            stored_after = Some(killed_at.elapsed());
        }
        if before.values().sum::<u64>() == sum {
            break;
        }
        assert!(moved_at.elapsed() < WAIT_TIMEOUT, "{before:?}");
        sleep(Duration::from_millis(50)).await;
    }
    producing.await.unwrap();
    for (partition, (numbers, _)) in &*ledger.processed.lock().unwrap() {
        let all: BTreeSet<u64> = numbers.iter().copied().collect();
        assert!(
            all.into_iter().eq(0..2000),
            "partition {partition} has gaps"
        );
    }
    let stored_after = stored_after.unwrap();
    println!(
        "offsets of all partitions were committed {stored_after:?} after the coordinator was killed"
    );
    for member in members {
        member.abort();
    }
}

async fn stored(client: &Client) -> BTreeMap<u32, u64> {
    let offsets = client.admin().list_group_offsets("g").await.unwrap();
    let mut stored: BTreeMap<u32, u64> = (0..6).map(|partition| (partition, 0)).collect();
    stored.extend(offsets.iter().map(|o| (o.partition, o.offset.get())));
    stored
}

#[tokio::test(flavor = "multi_thread")]
async fn join_and_leave_disturb_few_members() {
    let cluster = TestCluster::start(1).await.unwrap();
    let client = cluster.client();
    let admin = client.admin();
    admin
        .create_topic(NewTopic::new("orders").partitions(300))
        .await
        .unwrap();
    let ledger = Arc::new(Ledger::default());
    let members: Vec<_> = (0..100)
        .map(|number| member(&client, number, &ledger))
        .collect();
    let shares = || {
        let mut shares = BTreeMap::<usize, usize>::new();
        for owner in ledger.owners.lock().unwrap().values() {
            *shares.entry(*owner).or_default() += 1;
        }
        shares
    };
    let even = || shares().values().filter(|share| **share == 3).count() == 100;
    wait_until("an even distribution", even).await;
    ledger.revocations.lock().unwrap().clear();

    let began = Instant::now();
    let joined = member(&client, 100, &ledger);
    wait_until("the new member", || shares().get(&100) == Some(&2)).await;
    println!(
        "one of 101 members had its partitions {:?} after its start",
        began.elapsed()
    );
    let revocations: Vec<_> = ledger.revocations.lock().unwrap().keys().copied().collect();
    assert_eq!(
        revocations.len(),
        2,
        "only members that lose partitions receive a revocation: {revocations:?}"
    );

    // The aborted member leaves the group when its consumer is dropped.
    ledger.revocations.lock().unwrap().clear();
    let began = Instant::now();
    joined.abort();
    wait_until("other members to own its partitions", || {
        let shares = shares();
        !shares.contains_key(&100) && shares.values().sum::<usize>() == 300
    })
    .await;
    println!(
        "other members owned its partitions {:?} after it left",
        began.elapsed()
    );
    let revocations = ledger.revocations.lock().unwrap();
    assert!(
        revocations.keys().all(|member| *member == 100),
        "{revocations:?}"
    );
    for member in members {
        member.abort();
    }
}
