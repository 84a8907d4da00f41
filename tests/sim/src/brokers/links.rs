//! Replaces the links between nodes: their hellos, their announcements and their heartbeats. The
//! messages of Raft take the transport of the other simulations.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_broker::assembly::Links;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_storage::io::Clock;
use quipu_transport::peer::Host;
use tokio::time::{Instant, sleep};

use crate::{cluster::Cluster, liveness, network::Link, trace::note};

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
const PEER_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Debug, Default)]
pub(super) struct SimLinks {
    peers: Mutex<BTreeSet<NodeId>>,
}

/// Each heartbeat carries all announcements, and no data directory is replaced.
impl Links for SimLinks {
    fn set_peers(&self, peers: HashMap<NodeId, String>) {
        *self.peers.lock() = peers.into_keys().collect();
    }

    fn announce(&self, _: Vec<(PartitionKey, LeaderEpoch)>) {}

    fn announce_disk_full(&self, _: bool) {}

    fn exchange_hellos(&self) {}

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        self.peers.lock().clear();
        Box::pin(async {})
    }
}

/// An open link: the boot of the other node, and the time of its last heartbeat.
type Open = (u64, Instant);

impl SimLinks {
    /// Runs until this boot of the node ends.
    pub(super) async fn maintain(
        self: Arc<Self>,
        cluster: Cluster,
        own: Link,
        host: Arc<dyn Host>,
    ) {
        let (network, node) = (&cluster.network, own.from);
        let mut open = BTreeMap::<NodeId, Open>::new();
        while own.is_sender_up() {
            let (led, is_full) = (host.led_groups(), host.is_disk_full());
            let peers = self.peers.lock().clone();
            for peer in peers {
                let boot = network.boot(peer);
                let is_lost =
                    |(known, at): &Open| Some(*known) != boot || at.elapsed() > PEER_TIMEOUT;
                if open.get(&peer).is_some_and(is_lost) {
                    note!(cluster.trace, "node {node} lost node {peer}");
                    open.remove(&peer);
                    host.on_connection_changed(peer, false);
                }
                let other = network
                    .host(peer)
                    .filter(|_| network.are_connected(node, peer));
                let Some((other, boot)) = other.zip(boot) else {
                    continue;
                };
                if !open.contains_key(&peer) {
                    if !exchange_hellos(&*host, &*other, peer).await {
                        continue;
                    }
                    host.on_connection_changed(peer, true);
                }
                open.insert(peer, (boot, Instant::now()));
                liveness::ping(&cluster, node, peer);
                other.on_leaders_announced(node, led.clone());
                other.on_disk_full_announced(node, is_full);
                if let Some(time) = cluster.own_time(peer) {
                    host.clock().note(peer, time, host.clock().monotonic());
                }
            }
            sleep(HEARTBEAT_INTERVAL).await;
        }
    }
}

async fn exchange_hellos(own: &dyn Host, other: &dyn Host, peer: NodeId) -> bool {
    if let Err(rejection) = other.verify_peer(own.identity()).await {
        own.on_rejected(peer, &rejection);
        return false;
    }
    own.verify_peer(other.identity()).await.is_ok()
}
