//! Notifies replicas of unreachable nodes and of round trips, as the broker's connections do.

use std::{collections::BTreeMap, time::Duration};

use quipu_model::NodeId;
use quipu_replication::PeerReport;
use tokio::time::Instant;

use crate::{cluster::Cluster, mutants::Mutant, trace::note};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time without a connection after which a node counts as lost.
const PEER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The state of a node's connection to another node.
#[derive(Clone, Copy, Debug)]
struct Link {
    /// The start numbers of both nodes.
    boots: (u64, Option<u64>),
    last_heard: Instant,
    lost: bool,
}

/// Notifies every running node when it loses another node.
pub(crate) async fn watch(cluster: Cluster) {
    let mut links = BTreeMap::<(NodeId, NodeId), Link>::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for node in &cluster.nodes {
            let Some(boot) = cluster.network.boot(*node) else {
                continue;
            };
            for other in cluster.nodes.iter().filter(|other| *other != node) {
                let boots = (boot, cluster.network.boot(*other));
                let now = Instant::now();
                let link = links.entry((*node, *other)).or_insert(Link {
                    boots,
                    last_heard: now,
                    lost: false,
                });
                if link.boots.0 != boot {
                    (link.last_heard, link.lost) = (now, false);
                }
                let ended = link.boots.1.is_some() && link.boots.1 != boots.1;
                link.boots = boots;
                if cluster.network.are_connected(*node, *other) {
                    link.last_heard = now;
                    if std::mem::take(&mut link.lost)
                        && let Some(up) = cluster.up(*node)
                    {
                        up.replicator.node_found(*other);
                    }
                    ping(&cluster, *node, *other);
                }
                if (ended || now - link.last_heard > PEER_TIMEOUT) && !link.lost {
                    link.lost = true;
                    report_lost_node(&cluster, *node, *other);
                }
            }
        }
    }
}

/// Lets a node measure its round trip to another one, and learn of that node's disk.
fn ping(cluster: &Cluster, node: NodeId, other: NodeId) {
    let (Some(timing), Some(theirs)) = (cluster.timing(node), cluster.timing(other)) else {
        return;
    };
    if cluster.mutant == Some(Mutant::FixedTimes) {
        return;
    }
    let (network, round_trip) = (cluster.network.clone(), cluster.network.round_trip());
    let report = PeerReport {
        disk: theirs.delays().disk,
        cannot_reach_back: false,
    };
    if round_trip.is_zero() {
        return timing.record_ping(other, round_trip, report);
    }
    tokio::spawn(async move {
        tokio::time::sleep(round_trip).await;
        if network.are_connected(node, other) {
            timing.record_ping(other, round_trip, report);
        }
    });
}

fn report_lost_node(cluster: &Cluster, node: NodeId, lost: NodeId) {
    if cluster.mutant == Some(Mutant::HidesLostNodes) {
        return;
    }
    if let Some(up) = cluster.up(node) {
        note!(cluster.trace, "node {node} lost node {lost}");
        up.replicator.node_lost(lost);
    }
}
