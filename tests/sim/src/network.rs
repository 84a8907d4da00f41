//! The simulated network: connections between nodes, delays and losses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use quipu_metadata::METADATA_KEY;
use quipu_model::{NodeId, PartitionKey};
use quipu_replication::{Partition, TransportError};
use quipu_transport::peer::Host;
use tokio::{sync::watch, time::Instant};

use crate::rng::Rng;

/// The interval at which messages of a stalled node are retried.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The number of slow messages per thousand.
const SLOW_PER_MILLE: u64 = 10;
/// The delay of a lost message. It exceeds the timeout of every call.
const FOREVER: Duration = Duration::from_secs(24 * 60 * 60);
/// The time after which a connection sends lost bytes again, and that after which it gives up.
const RETRANSMISSION_INTERVAL: Duration = Duration::from_millis(200);
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_secs(60);

/// The network of all nodes. Clones share its state.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    state: Arc<Mutex<State>>,
    /// Changes when a process ends.
    exits: watch::Sender<()>,
}

#[derive(Debug)]
struct State {
    rng: Rng,
    up: BTreeMap<NodeId, ReachableNode>,
    /// The directions in which all messages are lost, as (from, to).
    blocked: BTreeSet<(NodeId, NodeId)>,
    /// The nodes whose messages are held back until they are resumed.
    stalled: BTreeSet<NodeId>,
    /// The node whose port drops all packets. The connections that it has opened work.
    closed: Option<NodeId>,
    /// The nodes that receive nothing from the group of the cluster metadata.
    lagging: BTreeSet<NodeId>,
    /// The number of lost messages per thousand.
    lost: u64,
    /// The maximum additional delay of each message.
    delay_ms: u64,
    /// The time that each message between nodes takes in addition.
    latency: Duration,
    /// The number of replicas that have been started so far.
    served: u64,
    /// The number of messages between nodes so far.
    messages: u64,
}

#[derive(Clone, Debug)]
struct ReachableNode {
    boot: u64,
    /// A whole broker, which finds its partitions itself.
    host: Option<Arc<dyn Host>>,
    /// The running replicas. Each has a unique number.
    partitions: BTreeMap<PartitionKey, (u64, Partition)>,
}

impl Network {
    pub(crate) fn new(rng: Rng) -> Self {
        let state = State {
            rng,
            up: BTreeMap::new(),
            blocked: BTreeSet::new(),
            stalled: BTreeSet::new(),
            closed: None,
            lagging: BTreeSet::new(),
            lost: 0,
            delay_ms: 0,
            latency: Duration::ZERO,
            served: 0,
            messages: 0,
        };
        Self {
            state: Arc::new(Mutex::new(state)),
            exits: watch::Sender::new(()),
        }
    }

    /// Connects a node after its `boot`-th start.
    pub(crate) fn join(&self, node: NodeId, boot: u64) {
        let partitions = BTreeMap::new();
        self.state.lock().up.insert(
            node,
            ReachableNode {
                boot,
                host: None,
                partitions,
            },
        );
    }

    pub(crate) fn serve(&self, node: NodeId, partition: Partition) {
        let mut state = self.state.lock();
        state.served += 1;
        let number = state.served;
        if let Some(up) = state.up.get_mut(&node) {
            up.partitions.insert(partition.key(), (number, partition));
        }
    }

    /// Removes a replica from the network.
    pub(crate) fn stop_serving(&self, node: NodeId, key: PartitionKey) {
        if let Some(up) = self.state.lock().up.get_mut(&node) {
            up.partitions.remove(&key);
        }
    }

    pub(crate) fn leave(&self, node: NodeId) {
        self.state.lock().up.remove(&node);
        self.exits.send_replace(());
    }

    /// Waits until a start of a node has ended.
    pub(crate) async fn wait_for_exit(&self, node: NodeId, boot: u64) {
        let mut exits = self.exits.subscribe();
        while self.boot(node) == Some(boot) && exits.changed().await.is_ok() {}
    }

    pub(crate) fn close_port(&self, of: Option<NodeId>) {
        self.state.lock().closed = of;
    }

    pub(crate) fn is_closed(&self, node: NodeId) -> bool {
        self.state.lock().closed == Some(node)
    }

    /// Returns a node's replica if it is running.
    pub(crate) fn partition(&self, node: NodeId, key: PartitionKey) -> Option<Partition> {
        match self.host(node) {
            Some(host) => host.partition(key),
            None => Some(self.served(node, key)?.1),
        }
    }

    /// Makes all partitions of a broker reachable.
    pub(crate) fn serve_all(&self, node: NodeId, host: Arc<dyn Host>) {
        if let Some(up) = self.state.lock().up.get_mut(&node) {
            up.host = Some(host);
        }
    }

    pub(crate) fn host(&self, node: NodeId) -> Option<Arc<dyn Host>> {
        self.state.lock().up.get(&node)?.host.clone()
    }

    /// Returns a node's replica with its unique number.
    pub(crate) fn served(&self, node: NodeId, key: PartitionKey) -> Option<(u64, Partition)> {
        let state = self.state.lock();
        state.up.get(&node)?.partitions.get(&key).cloned()
    }

    /// Returns the start number of a running node.
    pub(crate) fn boot(&self, node: NodeId) -> Option<u64> {
        self.state.lock().up.get(&node).map(|up| up.boot)
    }

    pub(crate) fn block(&self, from: NodeId, to: NodeId) {
        self.state.lock().blocked.insert((from, to));
    }

    pub(crate) fn unblock(&self, from: NodeId, to: NodeId) {
        self.state.lock().blocked.remove(&(from, to));
    }

    pub(crate) fn stall(&self, node: NodeId) {
        self.state.lock().stalled.insert(node);
    }

    pub(crate) fn resume(&self, node: NodeId) {
        self.state.lock().stalled.remove(&node);
    }

    /// Keeps the cluster metadata away from these nodes, and from no others.
    pub(crate) fn withhold_metadata(&self, nodes: &[NodeId]) {
        self.state.lock().lagging = nodes.iter().copied().collect();
    }

    pub(crate) fn lose(&self, per_mille: u64) {
        self.state.lock().lost = per_mille;
    }

    pub(crate) fn delay(&self, millis: u64) {
        self.state.lock().delay_ms = millis;
    }

    pub(crate) fn set_latency(&self, latency: Duration) {
        self.state.lock().latency = latency;
    }

    /// Returns the time that a ping takes.
    pub(crate) fn round_trip(&self) -> Duration {
        let mut state = self.state.lock();
        let more = state.delay_ms;
        match more {
            0 => 2 * state.latency,
            _ => 2 * state.latency + state.rng.millis(0..more) + state.rng.millis(0..more),
        }
    }

    /// Ends all network faults.
    pub(crate) fn heal(&self) {
        let mut state = self.state.lock();
        state.blocked.clear();
        state.stalled.clear();
        (state.lost, state.delay_ms, state.latency) = (0, 0, Duration::ZERO);
    }

    pub(crate) fn per_mille(&self, odds: u64) -> bool {
        self.state.lock().rng.per_mille(odds)
    }

    pub(crate) fn millis(&self, up_to: u64) -> Duration {
        self.state.lock().rng.millis(0..up_to)
    }

    /// Returns the delay of a message, or `None` if it is lost.
    fn send(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let lost = state.lost;
        if state.rng.per_mille(lost) {
            return None;
        }
        let mut takes = state.rng.micros(100..2000);
        if state.rng.per_mille(SLOW_PER_MILLE) {
            takes += state.rng.millis(0..400);
        }
        let more = state.delay_ms;
        Some(takes + state.rng.millis(0..more + 1))
    }

    /// Returns the number of messages between nodes so far, without the pings of links.
    pub(crate) fn messages(&self) -> u64 {
        self.state.lock().messages
    }

    pub(crate) fn count_message(&self) {
        self.state.lock().messages += 1;
    }

    /// Waits until a packet of a connection to `server` has arrived, and repeats it if it is lost.
    /// Returns `false` if the connection has timed out.
    pub(crate) async fn deliver(&self, from: NodeId, to: NodeId, server: NodeId) -> bool {
        let began = Instant::now();
        while began.elapsed() < RETRANSMISSION_TIMEOUT {
            if let Some(takes) = self.send() {
                let latency = self.state.lock().latency;
                self.travel(from, to, takes + latency).await;
                if !self.is_blocked(from, to) && !self.is_closed(server) {
                    return true;
                }
            }
            tokio::time::sleep(RETRANSMISSION_INTERVAL).await;
        }
        false
    }

    async fn travel(&self, from: NodeId, to: NodeId, takes: Duration) {
        tokio::time::sleep(takes).await;
        while self.is_stalled(from) || self.is_stalled(to) {
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
        }
    }

    /// Waits until a message has arrived. If it is lost, waits longer than any timeout.
    pub(crate) async fn transmit(&self, from: NodeId, to: NodeId) {
        let latency = self.state.lock().latency;
        self.transmit_in(from, to, self.send().map(|it| it + latency))
            .await;
    }

    async fn transmit_in(&self, from: NodeId, to: NodeId, takes: Option<Duration>) {
        self.count_message();
        let Some(takes) = takes.filter(|_| !self.is_blocked(from, to)) else {
            return tokio::time::sleep(FOREVER).await;
        };
        self.travel(from, to, takes).await;
        if self.is_blocked(from, to) {
            tokio::time::sleep(FOREVER).await;
        }
    }

    /// Waits until a client's message has arrived. These messages can be lost as well.
    pub(crate) async fn transmit_from_client(&self, to: NodeId) {
        let Some(takes) = self.send() else {
            return tokio::time::sleep(FOREVER).await;
        };
        tokio::time::sleep(takes).await;
        while self.is_stalled(to) {
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
        }
    }

    fn is_blocked(&self, from: NodeId, to: NodeId) -> bool {
        self.state.lock().blocked.contains(&(from, to))
    }

    /// Returns whether both nodes are running and can exchange messages.
    pub(crate) fn are_connected(&self, one: NodeId, other: NodeId) -> bool {
        let state = self.state.lock();
        let blocked = |from, to| state.blocked.contains(&(from, to));
        [one, other]
            .iter()
            .all(|node| state.up.contains_key(node) && !state.stalled.contains(node))
            && !blocked(one, other)
            && !blocked(other, one)
    }

    /// Returns whether a node is connected to a majority of all nodes, including itself.
    pub(crate) fn reaches_majority(&self, node: NodeId, all: &[NodeId]) -> bool {
        let reached = all.iter().filter(|other| self.are_connected(node, **other));
        reached.count() * 2 > all.len()
    }

    fn is_stalled(&self, node: NodeId) -> bool {
        self.state.lock().stalled.contains(&node)
    }
}

/// A connection from a node to another one. It is valid until the sender crashes.
#[derive(Clone, Debug)]
pub(crate) struct Link {
    pub(crate) network: Network,
    pub(crate) from: NodeId,
    pub(crate) boot: u64,
    pub(crate) to: NodeId,
}

impl Link {
    pub(crate) fn is_sender_up(&self) -> bool {
        self.network.boot(self.from) == Some(self.boot)
    }

    /// Waits until a stream can begin. The streams of real nodes share an open connection, so a
    /// slow link does not lengthen this.
    pub(crate) async fn open(&self) {
        let takes = || Some(self.network.millis(2));
        self.network.transmit_in(self.from, self.to, takes()).await;
        self.network.transmit_in(self.to, self.from, takes()).await;
    }

    pub(crate) async fn transmit_request(&self) {
        self.network.transmit(self.from, self.to).await;
    }

    pub(crate) async fn transmit_response(&self) {
        self.network.transmit(self.to, self.from).await;
    }

    /// Returns the replica on the target node.
    pub(crate) fn reach(&self, key: PartitionKey) -> Result<Partition, TransportError> {
        // A broker closes the links of a node that is removed from its cluster.
        let removal = self
            .network
            .host(self.to)
            .map(|it| it.wait_for_removal(self.from));
        if let Some(reason) = removal.and_then(futures::FutureExt::now_or_never) {
            return Err(self.lost(&reason));
        }
        if !self.is_sender_up() {
            return Err(self.lost("the sender has stopped"));
        }
        if key == METADATA_KEY && self.network.state.lock().lagging.contains(&self.to) {
            return Err(self.lost("the metadata is withheld"));
        }
        let partition = self.network.partition(self.to, key);
        partition.ok_or_else(|| self.lost("the node is down"))
    }

    pub(crate) fn lost(&self, reason: &str) -> TransportError {
        TransportError {
            node: self.to,
            reason: reason.to_owned(),
        }
    }
}
