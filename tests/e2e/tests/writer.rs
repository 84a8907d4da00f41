//! Tests the writer of a running node, with a front whose appends can fail.
//!
//! As unit tests, they would make the compiler generate the code of the whole broker twice.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use parking_lot::Mutex;
use quipu_broker::{Broker, BrokerConfig};
use quipu_metadata::{BrokerError, NewTopic, Outcome, Reason};
use quipu_model::{
    NodeId, Offset, PartitionId, PartitionKey, RecordBatch, TimestampMs, batch::Record,
};
use quipu_node::{Awaited, Lanes, LeaderCall, PeerChannel, PeerReply, Stored, WriteSource, Writer};
use quipu_queues::Queues;
use tempfile::TempDir;
use tokio::time::{self, Instant};

/// The memory for batches. Failing lanes keep half as much.
const BATCH_MEMORY: usize = 1 << 20;

struct Probe {
    queues: Arc<Queues>,
    writer: Arc<Writer>,
    lanes: Lanes<Self>,
    leaderless: Mutex<Option<PartitionKey>>,
    loses_reply: AtomicBool,
    /// The bytes of the batches that exist, and their maximum.
    built: (AtomicUsize, AtomicUsize),
}

struct Append<'a>(&'a Probe, RecordBatch);

impl Drop for Append<'_> {
    fn drop(&mut self) {
        self.0.built.0.fetch_sub(self.1.bytes().len(), Relaxed);
    }
}

impl LeaderCall for Append<'_> {
    type Reply = Offset;

    async fn perform(&self, key: PartitionKey) -> Result<Offset, BrokerError> {
        let Self(probe, batch) = self;
        if *probe.leaderless.lock() == Some(key) {
            return Err(BrokerError::new(Reason::NotLeader, "no leader"));
        }
        let call = probe.queues.append(batch.clone());
        let offset = call.perform(key).await?;
        match probe.loses_reply.swap(false, Relaxed) {
            true => Err(BrokerError::indefinite(Reason::TimedOut, "no reply")),
            false => Ok(offset),
        }
    }

    async fn send(&self, _: PartitionKey, _: PeerChannel) -> PeerReply<Offset> {
        unreachable!("the cluster has one node")
    }
}

impl WriteSource for Probe {
    type Write = Awaited<Record, Offset>;
    type Position = Offset;
    const TIMEOUT: Duration = Duration::from_secs(30);

    fn lanes(&self) -> &Lanes<Self> {
        &self.lanes
    }

    fn append(&self, batch: RecordBatch) -> impl LeaderCall<Reply = Offset> + Send {
        let bytes = batch.bytes().len();
        self.built
            .1
            .fetch_max(self.built.0.fetch_add(bytes, Relaxed) + bytes, Relaxed);
        Append(self, batch)
    }

    fn end(self: &Arc<Self>, write: Self::Write, stored: Stored<Offset>) {
        write.end(stored);
    }
}

impl Probe {
    async fn start() -> (Arc<Self>, Broker, TempDir) {
        let (directory, any) = (tempfile::tempdir().unwrap(), "127.0.0.1:0".parse().unwrap());
        let mut config = BrokerConfig::new(NodeId::new(1), directory.path().join("data"), any, any);
        config.fit_to_tests();
        let starting = Broker::start(config, |api, _| api.stopping().boxed());
        let broker = starting.await.unwrap();
        let queues = Arc::clone(broker.queues());
        let writer = Arc::new(Writer::new(Arc::clone(&queues.node), 8 * BATCH_MEMORY));
        let probe = Self {
            queues,
            lanes: Lanes::new(&writer),
            writer,
            leaderless: Mutex::default(),
            loses_reply: AtomicBool::new(false),
            built: Default::default(),
        };
        (Arc::new(probe), broker, directory)
    }

    async fn create(&self, partitions: u32, settings: &[(&str, &str)]) -> Vec<PartitionKey> {
        let new = NewTopic {
            name: "t".to_owned(),
            partitions: Some(partitions),
            replication_factor: None,
            placement: Vec::new(),
            settings: HashMap::from_iter(settings.iter().map(|it| (it.0.into(), it.1.into()))),
        };
        let topic = self
            .queues
            .node
            .create_topic(new.into(), None)
            .await
            .unwrap();
        (0..partitions)
            .map(|it| topic.key(PartitionId::new(it)))
            .collect()
    }

    fn write(
        self: &Arc<Self>,
        key: PartitionKey,
        name: Option<&'static str>,
        bytes: usize,
    ) -> BoxFuture<'static, Result<u64, BrokerError>> {
        let (write, stored) = Awaited::new(Record {
            offset: Offset::ZERO,
            timestamp: TimestampMs::new(1),
            key: name.map(Into::into),
            value: Some(vec![0; bytes].into()),
            headers: Vec::new(),
        });
        self.submit(key, write);
        stored
            .map(|it| it.map(|(base, index)| base.get() + u64::from(index)))
            .boxed()
    }
}

#[tokio::test]
async fn a_partition_without_a_leader_delays_no_other_and_keeps_its_order() {
    let (probe, broker, _directory) = Probe::start().await;
    let keys = probe.create(2, &[]).await;
    *probe.leaderless.lock() = Some(keys[0]);
    let mut waiting = join_all([0; 2].map(|_| probe.write(keys[0], None, 200_000)));
    // This write needs all memory for batches.
    assert_eq!(probe.write(keys[1], None, 1_000_000).await.unwrap(), 0);
    assert!((&mut waiting).now_or_never().is_none());
    *probe.leaderless.lock() = None;
    assert_eq!(Vec::from_iter(waiting.await.into_iter().flatten()), [0, 1]);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn writes_fail_at_their_deadline_or_when_they_exceed_the_share_of_their_partition() {
    let (probe, broker, _directory) = Probe::start().await;
    let key = probe.create(1, &[]).await[0];
    probe.write(key, None, 1).await.unwrap();
    *probe.leaderless.lock() = Some(key);
    time::pause();
    let arrived = Instant::now();
    // Each write has its own batch, and the share of the partition holds three.
    let writes = [0; 5].map(|_| probe.write(key, None, 150_000));
    let ended =
        writes.map(|it| it.map(|it| (it.unwrap_err().outcome, arrived.elapsed().as_secs())));
    let expected = [30, 30, 30, 3, 3].map(|seconds| (Outcome::Definite, seconds));
    assert_eq!(join_all(ended).await, expected);
    time::resume();
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn batches_are_built_only_within_their_memory() {
    let (probe, broker, _directory) = Probe::start().await;
    let keys = probe.create(8, &[]).await;
    let stored = join_all(keys.iter().map(|key| probe.write(*key, None, 400_000))).await;
    assert!(stored.iter().all(Result::is_ok), "{stored:?}");
    assert!((400_000..=BATCH_MEMORY).contains(&probe.built.1.load(Relaxed)));
    assert_eq!(probe.writer.memory.used(), 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_late_write_does_not_reach_the_successor_of_its_topic() {
    let (probe, broker, _directory) = Probe::start().await;
    let (old, node) = (probe.create(1, &[]).await[0], &probe.queues.node);
    *probe.leaderless.lock() = Some(old);
    let waiting = probe.write(old, None, 1);
    node.controller()
        .unwrap()
        .delete_topic("t", None)
        .await
        .unwrap();
    let new = probe.create(1, &[]).await[0];
    *probe.leaderless.lock() = None;
    for late in [waiting, probe.write(old, None, 1)] {
        assert_eq!(late.await.unwrap_err().reason, Reason::UnknownTopic);
    }
    // The leader checks the id too, because the sender may not know of the deletion.
    assert_eq!(
        node.find_by_id(old).unwrap_err().reason,
        Reason::UnknownTopic
    );
    assert_eq!(probe.write(new, None, 1).await.unwrap(), 0);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn a_batch_whose_reply_is_lost_is_stored_once() {
    let (probe, broker, _directory) = Probe::start().await;
    let key = probe.create(1, &[]).await[0];
    probe.loses_reply.store(true, Relaxed);
    let stored = join_all([0; 2].map(|_| probe.write(key, None, 1))).await;
    assert_eq!(Vec::from_iter(stored.into_iter().flatten()), [0, 1]);
    assert!(!probe.loses_reply.load(Relaxed));
    assert_eq!(probe.write(key, None, 1).await.unwrap(), 2);
    broker.shutdown().await.unwrap();
}

#[tokio::test]
async fn an_invalid_record_fails_only_its_own_write() {
    let (probe, broker, _directory) = Probe::start().await;
    let key = probe.create(1, &[("cleanup.policy", "compact")]).await[0];
    let stored = join_all([Some("a"), None, Some("b")].map(|it| probe.write(key, it, 1))).await;
    let stored = Vec::from_iter(stored.into_iter().map(|it| it.map_err(|it| it.reason)));
    assert_eq!(stored, [Ok(0), Err(Reason::InvalidBatch), Ok(1)]);
    broker.shutdown().await.unwrap();
}
