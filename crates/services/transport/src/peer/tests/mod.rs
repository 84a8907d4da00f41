//! Tests of the links between nodes over real sockets.

mod cluster;
mod distance;
mod links;
mod protocol_violations;
mod queue;
mod stale_requests;
mod wire;

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    num::NonZeroU64,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::{BoxFuture, ready};
use parking_lot::Mutex;
use quipu_model::{
    LeaderEpoch, NodeId, PartitionId, PartitionKey, RecordBatch, TimestampMs, TopicConfig, TopicId,
    batch::{BatchBuilder, Compression},
};
use quipu_replication::{Partition, Replicator, StartMode, Timing};
use quipu_storage::{
    Revision, Revisions, Store, StoreConfig, UnrecoveredStore,
    io::{FaultyDisk, ManualClock},
};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{Host, MAX_LINK_BYTES, NodeIdentity, PeerLinks, Rejection, Throttle, service};
use crate::{clock::ClusterClock, connector::Connector};

/// Longer than any step of these tests takes.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const NOW: TimestampMs = TimestampMs::new(1_700_000_000_000);
const CLUSTER: Uuid = Uuid::from_bytes([9; 16]);

fn key() -> PartitionKey {
    PartitionKey {
        topic: TopicId::from_bytes([7; 16]),
        partition: PartitionId::new(3),
    }
}

/// Returns a batch with one record of `bytes` bytes.
fn batch(bytes: usize) -> RecordBatch {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.append(NOW, None, Some(&vec![5; bytes]), &[]);
    builder.build().unwrap()
}

type LedGroups = Vec<(PartitionKey, LeaderEpoch)>;

/// A host that records the notifications of its links.
#[derive(Debug)]
pub(crate) struct TestHost {
    identity: Mutex<NodeIdentity>,
    clock: ClusterClock,
    timing: Timing,
    known: Mutex<HashMap<NodeId, [u8; 16]>>,
    /// The newest revision of each node's directory that this one remembers.
    remembered: watch::Sender<HashMap<NodeId, Revision>>,
    partition: Mutex<Option<Partition>>,
    catch_up_throttle: Throttle,
    leads: AtomicBool,
    pub(crate) connected: watch::Sender<HashMap<NodeId, bool>>,
    exited_nodes: watch::Sender<Vec<NodeId>>,
    announced_leaders: watch::Sender<Vec<(NodeId, LedGroups)>>,
    disk_full: AtomicBool,
    /// The nodes that announced a full disk.
    full: watch::Sender<HashSet<NodeId>>,
    removed: watch::Sender<HashSet<NodeId>>,
    /// The nodes that rejected this one, with their reasons.
    rejections: watch::Sender<Vec<(NodeId, Rejection)>>,
}

/// Returns the revisions with these ids, the first of which has the number 1.
fn revisions(ids: &[u64]) -> Option<Arc<Revisions>> {
    Revisions::new(ids.len() as u64, ids.to_vec()).map(Arc::new)
}

impl TestHost {
    pub(crate) fn new(node: u64) -> Arc<Self> {
        Self::at(node, NOW)
    }

    /// Creates a host whose clock shows `now`.
    fn at(node: u64, now: TimestampMs) -> Arc<Self> {
        let identity = NodeIdentity {
            node: NodeId::new(node),
            directory_id: [node as u8; 16],
            cluster_id: Some(CLUSTER),
            revisions: revisions(&[1]),
            forming_with: Vec::new(),
            feature_level: Some(13),
        };
        Arc::new(Self {
            identity: Mutex::new(identity),
            clock: ClusterClock::new(Arc::new(ManualClock::new(now))),
            timing: Timing::default(),
            known: Mutex::default(),
            remembered: watch::Sender::default(),
            partition: Mutex::default(),
            catch_up_throttle: Throttle::new(NonZeroU64::MAX),
            leads: AtomicBool::new(false),
            connected: watch::Sender::default(),
            exited_nodes: watch::Sender::default(),
            announced_leaders: watch::Sender::default(),
            disk_full: AtomicBool::new(false),
            full: watch::Sender::default(),
            removed: watch::Sender::default(),
            rejections: watch::Sender::default(),
        })
    }

    fn check(&self, peer: &NodeIdentity) -> Result<(), Rejection> {
        let node = peer.node;
        if self.removed.borrow().contains(&node) {
            return Err(format!("node {node} was removed").into());
        }
        if *self.known.lock().entry(node).or_insert(peer.directory_id) != peer.directory_id {
            return Err(format!("node {node} has another data directory").into());
        }
        let Some(revisions) = &peer.revisions else {
            return Ok(());
        };
        let remembered = self.remembered.borrow().get(&node).copied();
        if let Some(missing) = remembered.filter(|revision| !revisions.includes(*revision)) {
            return Err(Rejection {
                reason: format!("node {node} has an older copy"),
                missing_revision: Some(missing),
            });
        }
        self.remembered
            .send_modify(|remembered| remembered.extend([(node, revisions.newest())]));
        Ok(())
    }

    /// Waits until a node rejects this one, and returns the reason.
    async fn wait_for_rejection(&self) -> (NodeId, Rejection) {
        let mut rejections = self.rejections.subscribe();
        let rejected = rejections.wait_for(|rejections| !rejections.is_empty());
        let rejected = tokio::time::timeout(TEST_TIMEOUT, rejected).await;
        rejected.unwrap().unwrap()[0].clone()
    }

    async fn wait_for_connection(&self, node: u64, connected: bool) {
        let mut seen = self.connected.subscribe();
        let node = NodeId::new(node);
        let seen = seen.wait_for(|seen| seen.get(&node).copied().unwrap_or(false) == connected);
        tokio::time::timeout(TEST_TIMEOUT, seen)
            .await
            .unwrap()
            .unwrap();
    }
}

impl Host for TestHost {
    fn identity(&self) -> NodeIdentity {
        self.identity.lock().clone()
    }
    fn clock(&self) -> &ClusterClock {
        &self.clock
    }
    fn timing(&self) -> &Timing {
        &self.timing
    }
    fn on_ping(&self, node: NodeId) -> bool {
        self.connected.borrow().get(&node) == Some(&true)
    }
    fn verify_peer(&self, peer: NodeIdentity) -> BoxFuture<'static, Result<(), Rejection>> {
        Box::pin(ready(self.check(&peer)))
    }
    fn partition(&self, wanted: PartitionKey) -> Option<Partition> {
        self.partition.lock().clone().filter(|_| wanted == key())
    }
    fn catch_up_throttle(&self) -> &Throttle {
        &self.catch_up_throttle
    }
    fn led_groups(&self) -> Vec<(PartitionKey, LeaderEpoch)> {
        let leads = self.leads.load(Ordering::Relaxed);
        leads
            .then_some((key(), LeaderEpoch::new(1)))
            .into_iter()
            .collect()
    }
    fn is_disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Relaxed)
    }

    fn on_disk_full_announced(&self, from: NodeId, full: bool) {
        self.full.send_modify(|nodes| {
            nodes.retain(|node| *node != from);
            nodes.extend(full.then_some(from));
        });
    }

    fn on_leaders_announced(&self, from: NodeId, led_groups: Vec<(PartitionKey, LeaderEpoch)>) {
        self.announced_leaders
            .send_modify(|announced_leaders| announced_leaders.push((from, led_groups)));
    }
    fn on_connection_changed(&self, node: NodeId, connected: bool) {
        self.connected.send_modify(|seen| {
            assert_ne!(
                seen.insert(node, connected),
                Some(connected),
                "notified twice"
            );
        });
    }

    fn on_process_exited(&self, node: NodeId) {
        self.exited_nodes
            .send_modify(|exited_nodes| exited_nodes.push(node));
    }

    fn wait_for_removal(&self, node: NodeId) -> BoxFuture<'static, String> {
        let mut removed = self.removed.subscribe();
        Box::pin(async move {
            removed
                .wait_for(|removed| removed.contains(&node))
                .await
                .unwrap();
            format!("node {node} was removed")
        })
    }

    fn on_sought(&self, _: NodeId, _: Uuid, _: NodeId) {}

    fn on_rejected(&self, by: NodeId, rejection: &Rejection) {
        self.rejections
            .send_modify(|rejections| rejections.push((by, rejection.clone())));
    }
}

/// Accepts the links of other nodes.
async fn listen(host: &Arc<TestHost>, at: Option<SocketAddr>) -> (SocketAddr, CancellationToken) {
    // Some tests stop the listener and start it again at the same address.
    let at = at.unwrap_or_else(|| quipu_tests::free_address().unwrap());
    let listener = TcpListener::bind(at).await.unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let service = service(Arc::clone(host) as _, stop.clone(), MAX_LINK_BYTES);
    let incoming = futures::stream::unfold(listener, |listener| async {
        let accepted = listener.accept().await.map(|(stream, _)| stream);
        Some((accepted, listener))
    });
    let server = tonic::transport::Server::builder()
        .max_frame_size(1 << 20)
        .add_service(service)
        .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
    tokio::spawn(server);
    (address, stop)
}

/// A node with links and replicas, but without the rest of a broker.
struct Node {
    id: NodeId,
    host: Arc<TestHost>,
    links: Arc<PeerLinks>,
    store: Arc<Store>,
    address: SocketAddr,
    stop: CancellationToken,
}

impl Node {
    async fn start(node: u64) -> Self {
        let clock = Arc::new(ManualClock::new(NOW));
        let config = StoreConfig {
            wal_file_bytes: 8 << 20,
            checkpoint_bytes: 32 << 20,
            wal_max_bytes: 128 << 20,
            ..StoreConfig::default()
        };
        let disk = Arc::new(FaultyDisk::new(node));
        let opened = UnrecoveredStore::open(disk, clock, config).unwrap();
        let (store, _) = opened.recover().unwrap();
        let host = TestHost::new(node);
        let (address, stop) = listen(&host, None).await;
        Self {
            id: NodeId::new(node),
            links: PeerLinks::new(NodeId::new(node), MAX_LINK_BYTES, Connector::new(None)),
            store: Arc::new(store),
            host,
            address,
            stop,
        }
    }

    async fn start_replica(&self, voters: &[NodeId]) -> Partition {
        let transport = Arc::clone(&self.links) as _;
        let replicator = Replicator::new(self.id, Arc::clone(&self.store), transport)
            .catch_up_threshold_bytes(128 << 10);
        let config = TopicConfig {
            segment_bytes: 64 << 10,
            ..TopicConfig::default()
        };
        let partition = replicator
            .start(key(), StartMode::Bootstrap(voters), config)
            .await
            .unwrap();
        *self.host.partition.lock() = Some(partition.clone());
        self.links.start(Arc::clone(&self.host) as _);
        partition
    }

    async fn stop(&self) {
        let partition = self.host.partition.lock().take();
        if let Some(partition) = partition {
            partition.shutdown().await;
        }
        self.links.shutdown().await;
        self.stop.cancel();
        self.store.close().unwrap();
    }
}
