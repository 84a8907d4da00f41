//! Tests Raft groups whose replicas communicate over links.

use std::{collections::HashMap, time::Duration};

use quipu_model::{NodeId, Offset};
use quipu_replication::{Acks, CopyRequest, CopyResponse, Partition, Request, Response, Transport};
use quipu_storage::{Manifest, RetentionPolicy};

use super::{NOW, Node, TEST_TIMEOUT, batch, key, listen};

struct Cluster {
    nodes: Vec<Node>,
    partitions: Vec<Partition>,
}

impl Cluster {
    async fn start() -> Self {
        let mut nodes = Vec::new();
        for node in 1..=3 {
            nodes.push(Node::start(node).await);
        }
        let voters: Vec<NodeId> = nodes.iter().map(|node| node.id).collect();
        let addresses = nodes.iter().map(|node| (node.id, node.address.to_string()));
        let addresses: HashMap<_, _> = addresses.collect();
        let mut partitions = Vec::new();
        for node in &nodes {
            node.links.set_peers(addresses.clone());
            partitions.push(node.start_replica(&voters).await);
        }
        Self { nodes, partitions }
    }

    /// Waits for a leader other than node `except` and returns its index.
    async fn leader(&self, except: Option<NodeId>) -> usize {
        let leads = async {
            loop {
                for (n, partition) in self.partitions.iter().enumerate() {
                    let soon = Duration::from_millis(20);
                    if Some(self.nodes[n].id) != except && partition.wait_leader(soon).await.is_ok()
                    {
                        return n;
                    }
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, leads).await.unwrap()
    }

    async fn append(&self, except: Option<NodeId>, bytes: usize) {
        loop {
            let leader = &self.partitions[self.leader(except).await];
            match leader.append(batch(bytes), Acks::All, TEST_TIMEOUT).await {
                Ok(_) => return,
                Err(error) => assert!(error.is_retryable(), "{error}"),
            }
        }
    }

    /// Disconnects a node from all others, in both directions.
    async fn cut(&self, node: usize) {
        let cut = &self.nodes[node];
        cut.stop.cancel();
        cut.links.set_peers(HashMap::new());
        for other in self.nodes.iter().filter(|other| other.id != cut.id) {
            other.host.wait_for_connection(cut.id.get(), false).await;
        }
    }

    async fn reconnect(&mut self, node: usize) {
        let addresses = self.nodes.iter();
        let addresses = addresses.map(|node| (node.id, node.address.to_string()));
        let addresses = addresses.collect();
        let cut = &mut self.nodes[node];
        cut.links.set_peers(addresses);
        (_, cut.stop) = listen(&cut.host, Some(cut.address)).await;
    }

    async fn wait_for_all(&self, end: u64) {
        for partition in &self.partitions {
            let mut mark = partition.high_watermark();
            let reached = mark.wait_for(|mark| mark.get() >= end);
            tokio::time::timeout(TEST_TIMEOUT, reached)
                .await
                .unwrap()
                .unwrap();
        }
    }

    async fn end(self) {
        let first = bytes_of(&self.partitions[0]).await;
        for partition in &self.partitions[1..] {
            assert!(bytes_of(partition).await == first, "replicas differ");
        }
        for node in &self.nodes {
            node.stop().await;
        }
    }
}

async fn bytes_of(partition: &Partition) -> Vec<u8> {
    let (mut next, mut all) = (partition.start_offset(), Vec::new());
    loop {
        let read = partition.read(next, 1 << 20).await.unwrap();
        if read.bytes.is_empty() {
            return all;
        }
        all.extend_from_slice(&read.bytes);
        next = read.next_offset;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_converge_after_a_network_partition() {
    let mut cluster = Cluster::start().await;
    for bytes in [1, 100, 5_000, 1 << 20, 5 << 20, 3] {
        cluster.append(None, bytes).await;
    }
    cluster.wait_for_all(6).await;
    let old = cluster.leader(None).await;
    cluster.cut(old).await;
    let cut = cluster.nodes[old].id;
    for _ in 0..4 {
        cluster.append(Some(cut), 1 << 20).await;
    }
    cluster.reconnect(old).await;
    cluster.wait_for_all(10).await;
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_behind_log_start_skips_trimmed_records() {
    let mut cluster = Cluster::start().await;
    cluster.append(None, 10).await;
    let leader = cluster.leader(None).await;
    let behind = (leader + 1) % 3;
    cluster.cut(behind).await;
    let cut = cluster.nodes[behind].id;
    for _ in 1..40 {
        cluster.append(Some(cut), 8 << 10).await;
    }
    let leader = cluster.leader(Some(cut)).await;
    let policy = RetentionPolicy {
        max_records: Some(10),
        ..RetentionPolicy::default()
    };
    let start = cluster.partitions[leader].enforce_retention(policy, NOW);
    let start = start.await.unwrap();
    assert!(start > Offset::new(20), "{start}");
    let log = cluster.nodes[leader].store.partition(key()).unwrap();
    let purged = async {
        while log.state().last_purged.is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, purged).await.unwrap();
    cluster.reconnect(behind).await;
    cluster.append(None, 10).await;
    cluster.wait_for_all(41).await;
    let follower = &cluster.partitions[behind];
    let trimmed = async {
        while follower.start_offset() != start {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, trimmed).await.unwrap();
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_serves_committed_batches() {
    let cluster = Cluster::start().await;
    for bytes in [1, 100, 3 << 20, 5_000, 200_000, 900_000] {
        cluster.append(None, bytes).await;
    }
    cluster.wait_for_all(6).await;
    let links = &cluster.nodes[0].links;
    let copy = async |to: usize, from: u64, up_to: u64| {
        let request = CopyRequest {
            from: Offset::new(from),
            up_to: Offset::new(up_to),
            max_bytes: 1 << 20,
            uncommitted: false,
            is_new: false,
        };
        let target = cluster.nodes[to].id;
        // The link may not be connected yet.
        loop {
            match links
                .call(target, key(), Request::Copy(request), TEST_TIMEOUT)
                .await
            {
                Ok(copied) => return CopyResponse::try_from(copied).unwrap(),
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    let whole = bytes_of(&cluster.partitions[0]).await;
    for source in [1, 2] {
        let (mut next, mut all) = (0, Vec::new());
        while next < 6 {
            let CopyResponse::Batches { bytes, next_offset } = copy(source, next, 6).await else {
                panic!("node {source} should send batches");
            };
            all.extend_from_slice(&bytes);
            next = next_offset.get();
        }
        assert!(all == whole, "the copied bytes differ from the log");
    }
    let held = CopyResponse::OutOfRange {
        start: Offset::ZERO,
        end: Offset::new(6),
    };
    assert_eq!(copy(1, 5, 7).await, held);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_serves_snapshots() {
    let cluster = Cluster::start().await;
    for bytes in [100, 200_000] {
        cluster.append(None, bytes).await;
    }
    cluster.wait_for_all(2).await;
    let links = &cluster.nodes[0].links;
    for source in [1, 2] {
        let target = cluster.nodes[source].id;
        let all = loop {
            // The link may not be connected yet. A replica may also report an entry as committed
            // shortly before it has applied it.
            match links
                .call(target, key(), Request::FetchSnapshot, TEST_TIMEOUT)
                .await
            {
                Ok(Response::FetchSnapshot(all)) if all.next_offset == Offset::new(2) => break all,
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        };
        let manifest = Manifest::decode(all.manifest).unwrap();
        assert_eq!(
            (all.last, manifest.end_offset),
            (Some(manifest.last), Offset::new(2))
        );
        assert!(all.leader.committed, "{:?}", all.leader);
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn far_behind_follower_copies_segments() {
    let mut cluster = Cluster::start().await;
    cluster.append(None, 10).await;
    let leader = cluster.leader(None).await;
    let behind = (leader + 1) % 3;
    cluster.cut(behind).await;
    let cut = cluster.nodes[behind].id;
    for _ in 1..100 {
        cluster.append(Some(cut), 8 << 10).await;
    }
    let leader = cluster.leader(Some(cut)).await;
    let store = &cluster.nodes[leader].store;
    store.checkpoint().unwrap();
    let log = store.partition(key()).unwrap();
    let purged = async {
        while log.state().last_purged.is_none() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, purged).await.unwrap();
    cluster.reconnect(behind).await;
    cluster.append(None, 10).await;
    cluster.wait_for_all(101).await;
    let log = cluster.nodes[behind].store.partition(key()).unwrap();
    let state = log.state();
    assert!(
        state.last_purged.is_some(),
        "the node received all entries instead of a snapshot"
    );
    assert_eq!(state.start_offset, Offset::ZERO);
    cluster.end().await;
}
