//! Tests of groups with several replicas in one process, on the paused clock.

mod bucket;
mod catch_up;
mod comparisons;
mod copy_corruption;
mod elections;
mod failover;
mod faults;
mod keys;
mod long_copies;
mod members;
mod old_copy;
mod overload;
mod quiescence;
mod rejoin;
mod repair;
mod replication;
mod rounds;
mod shutdown;
mod sleep;
mod transactions;
mod workers;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::ready, stream::BoxStream};
use parking_lot::Mutex;
use quipu_model::{NodeId, Offset, PartitionKey, TopicConfig};
use quipu_storage::{Store, io::FaultyDisk};

use self::workers::PacedThreads;
use super::{TEST_TIMEOUT, at, idempotent_batch, key, open_damaged};
use crate::{
    Acks, AppendRequest, AppendResponseStream, CopyResponse, Leadership, Partition, Replicator,
    Request, Response, StartMode, Transport, TransportError, TransportFuture,
};

/// Delivers messages within the process, except to and from nodes that are cut off.
#[derive(Debug, Default)]
struct TestNetwork {
    partitions: Mutex<HashMap<(NodeId, PartitionKey), Partition>>,
    cut: Mutex<HashSet<NodeId>>,
    sent: AtomicU64,
    /// The number of requests in append streams that only report a commit.
    commit_notices: AtomicU64,
    /// The number of append streams to each node. Each heartbeat is one.
    streams: Mutex<HashMap<NodeId, u64>>,
    /// The number of requests in append streams that carry entries.
    with_entries: AtomicU64,
    /// The number of bytes that were copied.
    copied: AtomicU64,
    /// The number of copy responses that may still arrive, if it is limited.
    copies_left: Mutex<Option<u64>>,
    /// Replaces the small size to which the answers of copies are limited.
    max_copy_bytes: Mutex<Option<u32>>,
    /// The time that each request for the copy of a backlog takes.
    copy_delay: Mutex<Duration>,
    /// Whether nodes that are cut off seem to answer other groups. They are then reachable again.
    is_only_slow: std::sync::atomic::AtomicBool,
    /// Whether all entries and heartbeats are lost.
    drops_appends: std::sync::atomic::AtomicBool,
    challenges: AtomicU64,
}

#[derive(Debug)]
struct TestTransport {
    from: NodeId,
    network: Arc<TestNetwork>,
}

impl TestTransport {
    fn reach(&self, node: NodeId, key: PartitionKey) -> Result<Partition, TransportError> {
        self.network.sent.fetch_add(1, Ordering::Relaxed);
        let cut = self.network.cut.lock();
        let partition = self.network.partitions.lock().get(&(node, key)).cloned();
        match partition {
            Some(partition) if !cut.contains(&node) && !cut.contains(&self.from) => Ok(partition),
            _ => Err(unreachable(node, "cut off")),
        }
    }
}

fn unreachable(node: NodeId, reason: &str) -> TransportError {
    let reason = reason.to_owned();
    TransportError { node, reason }
}

impl Transport for TestTransport {
    fn append(
        &self,
        target: NodeId,
        key: PartitionKey,
        requests: BoxStream<'static, AppendRequest>,
        _: Duration,
    ) -> TransportFuture<'_, AppendResponseStream> {
        let reached = self.reach(target, key);
        *self.network.streams.lock().entry(target).or_default() += 1;
        let whole = |network: &Arc<TestNetwork>, from| {
            let network = Arc::clone(network);
            move || {
                network.sent.fetch_add(1, Ordering::Relaxed);
                let cut = network.cut.lock();
                !cut.contains(&target)
                    && !cut.contains(&from)
                    && !network.drops_appends.load(Ordering::Relaxed)
            }
        };
        let (there, back) = (
            whole(&self.network, self.from),
            whole(&self.network, self.from),
        );
        let network = Arc::clone(&self.network);
        let requests = requests.enumerate().map(move |(number, request)| {
            let is_notice = number > 0 && request.entries.is_empty();
            network
                .commit_notices
                .fetch_add(is_notice.into(), Ordering::Relaxed);
            let has_entries = u64::from(!request.entries.is_empty());
            network
                .with_entries
                .fetch_add(has_entries, Ordering::Relaxed);
            request
        });
        async move {
            // The responses own the requests. See `Transport::append`.
            let (sender, received) = futures::channel::mpsc::channel(1);
            let sending = requests
                .take_while(move |_| ready(there()))
                .map(Ok)
                .forward(sender);
            let sending = sending.then(|_| std::future::pending::<()>());
            let answers = reached?
                .receive_appends(received.boxed())
                .take_until(sending)
                .map(move |answer| {
                    let answer = answer.map_err(|error| unreachable(target, &error.to_string()));
                    if back() {
                        answer
                    } else {
                        Err(unreachable(target, "cut off"))
                    }
                });
            Ok(answers.boxed())
        }
        .boxed()
    }

    fn has_answered(&self, _: NodeId, _: Duration) -> bool {
        let is_only_slow = self.network.is_only_slow.load(Ordering::Relaxed);
        if is_only_slow {
            self.network.cut.lock().clear();
        }
        is_only_slow
    }

    fn call(
        &self,
        target: NodeId,
        key: PartitionKey,
        mut request: Request,
        timeout: Duration,
    ) -> TransportFuture<'_, Response> {
        let is_challenge = matches!(request, Request::Challenge(_));
        self.network
            .challenges
            .fetch_add(is_challenge.into(), Ordering::Relaxed);
        let (mut may_arrive, mut delay) = (true, Duration::ZERO);
        if let Request::Copy(copy) = &mut request {
            copy.max_bytes = self.network.max_copy_bytes.lock().unwrap_or(2000);
            if !copy.is_new {
                delay = *self.network.copy_delay.lock();
            }
            if let Some(left) = self.network.copies_left.lock().as_mut() {
                may_arrive = *left > 0;
                *left = left.saturating_sub(1);
            }
        }
        let reached = self.reach(target, key);
        async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let answer = tokio::time::timeout(timeout, reached?.receive(request))
                .await
                .map_err(|_| unreachable(target, "timed out"))?
                .map_err(|error| unreachable(target, &error.to_string()))?;
            if !may_arrive {
                return Err(unreachable(target, "cut off"));
            }
            if let Response::Copy(CopyResponse::Batches { bytes, .. }) = &answer {
                let len = bytes.len() as u64;
                self.network.copied.fetch_add(len, Ordering::Relaxed);
            }
            Ok(answer)
        }
        .boxed()
    }
}

struct Member {
    disk: Arc<FaultyDisk>,
    workers: Arc<PacedThreads>,
    store: Arc<Store>,
    replicator: Replicator,
    partition: Partition,
}

struct Cluster {
    network: Arc<TestNetwork>,
    members: BTreeMap<NodeId, Member>,
    /// The time without traffic after which the group quiesces.
    idle_timeout: Duration,
    /// The number of bytes that a follower may lack before it copies segments.
    catch_up_threshold_bytes: u64,
    sleep_after: Duration,
    max_instances: usize,
}

fn node(id: u64) -> NodeId {
    NodeId::new(id)
}

impl Cluster {
    /// Starts three voters, on nodes 1 to 3.
    async fn start() -> Self {
        Self::start_with_idle_timeout(TEST_TIMEOUT).await
    }

    async fn start_with_idle_timeout(idle_timeout: Duration) -> Self {
        Self::start_with_options(idle_timeout, u64::MAX).await
    }

    async fn start_with_options(idle_timeout: Duration, catch_up_threshold_bytes: u64) -> Self {
        Self::start_voters(&[1, 2, 3], idle_timeout, catch_up_threshold_bytes).await
    }

    async fn with_voters(initial_voters: &[u64]) -> Self {
        Self::start_voters(initial_voters, TEST_TIMEOUT, u64::MAX).await
    }

    async fn start_voters(
        initial_voters: &[u64],
        idle_timeout: Duration,
        catch_up_threshold_bytes: u64,
    ) -> Self {
        let mut cluster = Self {
            network: Arc::default(),
            members: BTreeMap::new(),
            idle_timeout,
            catch_up_threshold_bytes,
            sleep_after: Duration::MAX,
            max_instances: usize::MAX,
        };
        cluster.bootstrap(initial_voters).await;
        cluster
    }

    async fn bootstrap(&mut self, initial_voters: &[u64]) {
        let initial_voters: Vec<NodeId> = initial_voters.iter().copied().map(node).collect();
        for voter in &initial_voters {
            self.add(*voter, StartMode::Bootstrap(&initial_voters))
                .await;
        }
    }

    /// Starts a replica on a node that has none.
    async fn add(&mut self, node: NodeId, start_mode: StartMode<'_>) -> Partition {
        let disk = Arc::new(FaultyDisk::new(node.get()));
        self.run(node, disk, start_mode).await
    }

    async fn run(
        &mut self,
        node: NodeId,
        disk: Arc<FaultyDisk>,
        start_mode: StartMode<'_>,
    ) -> Partition {
        let workers = PacedThreads::new();
        let (store, _) = open_damaged(disk.clone(), workers.clone());
        let transport = TestTransport {
            from: node,
            network: Arc::clone(&self.network),
        };
        let replicator = Replicator::new(node, Arc::clone(&store), Arc::new(transport))
            .quiesce_after(self.idle_timeout)
            .sleep_after(self.sleep_after)
            .max_instances(self.max_instances)
            .catch_up_threshold_bytes(self.catch_up_threshold_bytes);
        let config = TopicConfig {
            segment_bytes: 4096,
            ..TopicConfig::default()
        };
        let partition = replicator.start(key(), start_mode, config).await.unwrap();
        let reached = partition.clone();
        let mut partitions = self.network.partitions.lock();
        partitions.insert((node, key()), reached);
        drop(partitions);
        let member = Member {
            disk,
            workers,
            store,
            replicator,
            partition: partition.clone(),
        };
        self.members.insert(node, member);
        partition
    }

    /// Simulates a power failure of a node and restarts it.
    async fn crash(&mut self, crashing: NodeId) {
        self.cut_off(crashing);
        let member = self.members.remove(&crashing).unwrap();
        let disk = Arc::new(member.disk.fork(crashing.get()));
        disk.crash();
        member.partition.shutdown().await;
        member.store.close().unwrap();
        let initial_voters = [1, 2, 3].map(node);
        self.run(crashing, disk, StartMode::Bootstrap(&initial_voters))
            .await;
        self.network.cut.lock().remove(&crashing);
    }

    fn partition(&self, node: NodeId) -> &Partition {
        &self.members[&node].partition
    }

    fn cut_off(&self, node: NodeId) {
        self.network.cut.lock().insert(node);
    }

    fn heal(&self) {
        self.network.cut.lock().clear();
    }

    /// Returns the leader among the nodes that are not cut off.
    async fn leader(&self) -> (NodeId, &Partition) {
        loop {
            for (&node, member) in &self.members {
                let reachable = !self.network.cut.lock().contains(&node);
                let soon = Duration::from_millis(20);
                if reachable && member.partition.wait_leader(soon).await.is_ok() {
                    return (node, &member.partition);
                }
            }
        }
    }

    /// Returns the nodes among 1 to 3 that do not lead.
    async fn followers(&self) -> [NodeId; 2] {
        let (leader, _) = self.leader().await;
        let mut others = [1, 2, 3].map(node).into_iter().filter(|n| *n != leader);
        [others.next().unwrap(), others.next().unwrap()]
    }

    /// Appends through the current leader, and retries until the batch is acknowledged.
    async fn append(&self, sequence: i32) -> Option<Offset> {
        loop {
            let (_, leader) = self.leader().await;
            let batch = idempotent_batch(5, 0, sequence, 2);
            let short = Duration::from_secs(5);
            match leader.append(batch, Acks::All, short).await {
                Ok(appended) => return appended.base_offset,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
            // The clock stands still while a task can run.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Appends batches of two records each, with the sequences from `from` up to `to`.
    async fn fill(&self, from: u64, to: u64) {
        for sequence in (from..to).step_by(2) {
            assert_eq!(self.append(sequence as i32).await, at(sequence));
        }
    }

    /// Waits until these nodes have committed all records below `end`, and compares their bytes.
    async fn assert_replicas_equal(&self, nodes: &[u64], from: u64, end: u64) {
        let mut first = None;
        for &id in nodes {
            let partition = self.partition(node(id));
            let mut mark = partition.high_watermark();
            let reached = mark.wait_for(|mark| mark.get() >= end);
            tokio::time::timeout(TEST_TIMEOUT, reached)
                .await
                .unwrap()
                .unwrap();
            let bytes = bytes_from(partition, from).await;
            assert!(*first.get_or_insert(bytes.clone()) == bytes, "{id} differs");
        }
    }

    async fn stop(self) {
        for member in self.members.values() {
            member.partition.shutdown().await;
        }
        for member in self.members.values() {
            member.store.close().unwrap();
        }
    }
}

/// Waits until a replica reports a leadership that satisfies `like`.
async fn wait_for_leadership(
    partition: &Partition,
    like: impl Fn(&Leadership) -> bool,
) -> Leadership {
    let mut leadership = partition.leadership();
    let led = tokio::time::timeout(TEST_TIMEOUT, leadership.wait_for(like)).await;
    led.unwrap().unwrap()
}

async fn bytes_from(partition: &Partition, from: u64) -> Vec<u8> {
    let mut next = Offset::new(from);
    let mut all = Vec::new();
    loop {
        let read = partition.read(next, 1 << 20).await.unwrap();
        if read.bytes.is_empty() {
            return all;
        }
        all.extend_from_slice(&read.bytes);
        next = read.next_offset;
    }
}
