//! The links of one process. Like the real ones, they lead only to the addresses that the broker
//! has named, begin with hellos, and announce each leadership once.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_broker::assembly::Links;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_storage::io::Clock;
use quipu_transport::peer::{Host, NodeIdentity, Rejection};
use tokio::{
    task::AbortHandle,
    time::{sleep, timeout},
};

use super::site::{Place, Site};
use crate::{brokers::node::node_at, mutants::Mutant, network::Link};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The time in which pings detect a machine that has become silent.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);
const TIME_INTERVAL: Duration = Duration::from_secs(10);
const MIN_RECONNECT_BACKOFF: Duration = Duration::from_millis(50);
const MAX_RECONNECT_BACKOFF: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct MachineLinks {
    this: Weak<Self>,
    site: Arc<Site>,
    own: Link,
    /// The nodes whose addresses are in the settings.
    configured: BTreeSet<NodeId>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` before the start and after the shutdown.
    host: Option<Arc<dyn Host>>,
    peers: BTreeMap<NodeId, (Place, AbortHandle)>,
    open: BTreeMap<NodeId, Arc<Open>>,
}

/// A link whose hellos both sides have accepted.
#[derive(Debug)]
pub(super) struct Open {
    pub(super) link: Link,
    pub(super) other: Arc<dyn Host>,
    boot: u64,
}

impl Open {
    /// Returns whether both processes still run.
    pub(super) fn is_alive(&self) -> bool {
        self.link.is_sender_up() && self.link.network.boot(self.link.to) == Some(self.boot)
    }
}

#[derive(PartialEq, Eq)]
enum DialError {
    NoProcess,
    Other,
}

impl Links for MachineLinks {
    fn set_peers(&self, peers: HashMap<NodeId, String>) {
        let Some((this, host)) = self.running() else {
            return;
        };
        let own = host.identity().node;
        let peers = peers
            .iter()
            .filter(|it| *it.0 != own && !self.forgets(*it.0));
        let wanted: BTreeMap<_, _> = peers
            .filter_map(|(node, address)| Some((*node, node_at(address)?)))
            .collect();
        let State { peers, open, .. } = &mut *self.state.lock();
        for (node, (_, task)) in peers.extract_if(.., |node, it| wanted.get(node) != Some(&it.0)) {
            task.abort();
            if open.remove(&node).is_some() {
                host.on_connection_changed(node, false);
            }
        }
        for (node, at) in wanted {
            peers.entry(node).or_insert_with(|| {
                let maintaining = Arc::clone(&this).maintain(Arc::clone(&host), node, at);
                (at, tokio::spawn(maintaining).abort_handle())
            });
        }
    }

    fn announce(&self, led: Vec<(PartitionKey, LeaderEpoch)>) {
        let Some((_, host)) = self.running() else {
            return;
        };
        for open in self.state.lock().open.values() {
            self.send_leaders(&*host, open, led.clone());
        }
    }

    /// No disk becomes full.
    fn announce_disk_full(&self, _: bool) {}

    fn exchange_hellos(&self) {
        let Some((this, host)) = self.running() else {
            return;
        };
        for (&node, &(at, _)) in &self.state.lock().peers {
            let (this, host) = (Arc::clone(&this), Arc::clone(&host));
            tokio::spawn(async move { this.dial(&*host, node, at).await });
        }
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        self.set_peers(HashMap::new());
        self.state.lock().host = None;
        Box::pin(async {})
    }
}

impl MachineLinks {
    pub(super) fn new(site: Arc<Site>, own: Link, configured: BTreeSet<NodeId>) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            site,
            own,
            configured,
            state: Mutex::default(),
        })
    }

    pub(super) fn start(&self, host: Arc<dyn Host>) {
        self.state.lock().host = Some(host);
    }

    /// Returns the link to a node. The result is valid until that link closes.
    pub(super) fn to(&self, node: NodeId) -> Option<(Link, Weak<Open>)> {
        let state = self.state.lock();
        state
            .open
            .get(&node)
            .map(|it| (it.link.clone(), Arc::downgrade(it)))
    }

    fn running(&self) -> Option<(Arc<Self>, Arc<dyn Host>)> {
        self.this.upgrade().zip(self.state.lock().host.clone())
    }

    fn forgets(&self, node: NodeId) -> bool {
        self.site.mutant == Some(Mutant::ForgetsAddresses)
            && !self.configured.contains(&node)
            && !self.site.session(self.own.from).is_ok_and(|session| {
                let nodes = session.cluster().describe().nodes;
                nodes.iter().any(|it| it.address.id == node)
            })
    }

    fn send_leaders(
        &self,
        host: &dyn Host,
        open: &Arc<Open>,
        mut led: Vec<(PartitionKey, LeaderEpoch)>,
    ) {
        let (from, link, open) = (
            host.identity().node,
            open.link.clone(),
            Arc::downgrade(open),
        );
        let site = Arc::clone(&self.site);
        tokio::spawn(async move {
            link.transmit_request().await;
            if site.mutant == Some(Mutant::DropsEarlyAnnouncements)
                && let Ok(session) = site.session(link.to)
            {
                let topics = session.topics().list().unwrap_or_default();
                led.retain(|(key, _)| topics.iter().any(|it| it.id == key.topic));
            }
            if let Some(open) = open.upgrade().filter(|it| it.is_alive()) {
                open.other.on_leaders_announced(from, led);
            }
        });
    }

    async fn maintain(self: Arc<Self>, host: Arc<dyn Host>, node: NodeId, at: Place) {
        let (mut backoff, mut was_alive, mut is_reported) = (MIN_RECONNECT_BACKOFF, false, false);
        while self.own.is_sender_up() {
            match self.dial(&*host, node, at).await {
                Ok(open) => {
                    self.state.lock().open.insert(node, Arc::clone(&open));
                    host.on_connection_changed(node, true);
                    self.send_leaders(&*host, &open, host.led_groups());
                    tokio::select! {
                    _ = open.other.wait_for_removal(host.identity().node) => {}
                    () = self.wait_until_broken(&*host, node, &open) => {}
                    }
                    self.state.lock().open.remove(&node);
                    (backoff, was_alive, is_reported) = (MIN_RECONNECT_BACKOFF, true, false);
                }
                Err(error) => {
                    if error == DialError::NoProcess && std::mem::take(&mut was_alive) {
                        host.on_process_exited(node);
                    }
                }
            }
            if !std::mem::replace(&mut is_reported, true) {
                host.on_connection_changed(node, false);
            }
            sleep(backoff - self.site.network.millis(backoff.as_millis() as u64 / 2)).await;
            backoff = MAX_RECONNECT_BACKOFF.min(backoff * 2);
        }
    }

    async fn wait_until_broken(&self, host: &dyn Host, node: NodeId, open: &Open) {
        let (link, mut changed) = (&open.link, self.site.changed.subscribe());
        while open.is_alive()
            && link.network.are_connected(link.from, link.to)
            && !self.site.is_closed(link.to)
        {
            host.clock()
                .note(node, self.site.clock.now(), host.clock().monotonic());
            let _ = timeout(TIME_INTERVAL, changed.changed()).await;
        }
        // A machine that still has power and a network resets the connection.
        let _ = timeout(SILENCE_TIMEOUT, link.transmit_response()).await;
    }

    async fn dial(&self, host: &dyn Host, node: NodeId, to: Place) -> Result<Arc<Open>, DialError> {
        let link = Link {
            to,
            ..self.own.clone()
        };
        let sent = timeout(CONNECT_TIMEOUT, link.transmit_request()).await;
        if sent.is_err() || self.site.is_closed(to) || !link.is_sender_up() {
            return Err(DialError::Other);
        }
        let boot = link.network.boot(to).ok_or(DialError::NoProcess)?;
        let other = link.network.host(to).ok_or(DialError::Other)?;
        let own = host.identity();
        if let Some(cluster) = own.cluster_id
            && self.site.mutant != Some(Mutant::IgnoresSurvivors)
        {
            other.on_sought(own.node, cluster, node);
        }
        let answer = accept(&*other, own, node).await;
        let open = Open { link, other, boot };
        let received = timeout(CONNECT_TIMEOUT, open.link.transmit_response()).await;
        if received.is_err() || !open.is_alive() {
            return Err(DialError::Other);
        }
        if let Err(rejection) = answer {
            host.on_rejected(node, &rejection);
            return Err(DialError::Other);
        }
        let verified = host.verify_peer(open.other.identity()).await;
        verified
            .map(|()| Arc::new(open))
            .map_err(|_| DialError::Other)
    }
}

/// Checks a hello that is meant for node `target`.
async fn accept(host: &dyn Host, peer: NodeIdentity, target: NodeId) -> Result<(), Rejection> {
    let own = host.identity();
    if own.node != target {
        return Err(format!("this is node {}, not node {target}", own.node).into());
    }
    if own
        .cluster_id
        .zip(peer.cluster_id)
        .is_some_and(|(own, other)| own != other)
    {
        return Err(format!("node {} belongs to another cluster", peer.node).into());
    }
    host.verify_peer(peer).await
}
