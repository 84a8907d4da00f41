//! The links to all other nodes.

use std::{
    collections::{HashMap, hash_map::Entry},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, future::BoxFuture, future::ready, stream::BoxStream};
use parking_lot::Mutex;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_proto::peer::v1::{self, answer, request::Kind};
use quipu_replication::{
    AppendRequest, AppendResponseStream, Request, Response, Transport, TransportError,
    TransportFuture,
};
use quipu_runtime::TaskOwner;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Host,
    append::append,
    connection::Network,
    convert::{from_answer, to_group, to_request},
    cost,
    dial::{LinkClass, Peer},
    link::FlushPolicy,
};
use crate::connector::Connector;

#[derive(Debug, Default)]
struct State {
    host: Option<Arc<dyn Host>>,
    /// The addresses of the other nodes. Once `host` is set, `linked` contains the same nodes.
    addresses: HashMap<NodeId, String>,
    linked: HashMap<NodeId, Arc<Peer>>,
}

/// The links to all other nodes. They are the transport of this node's replicas.
#[derive(Debug)]
pub struct PeerLinks {
    node: NodeId,
    max_link_bytes: usize,
    network: Arc<dyn Network>,
    state: Mutex<State>,
    stop: CancellationToken,
    link_tasks: TaskTracker,
    owner: TaskOwner,
}

impl PeerLinks {
    /// Creates the links of node `node`, without any other node yet. `max_link_bytes` limits the
    /// unanswered requests on each link.
    pub fn new(node: NodeId, max_link_bytes: usize, connector: Connector) -> Arc<Self> {
        Self::over(Arc::new(connector), node, max_link_bytes)
    }

    /// Like [`Self::new`], on any network.
    pub fn over(network: Arc<dyn Network>, node: NodeId, max_link_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            node,
            max_link_bytes,
            network,
            state: Mutex::default(),
            stop: CancellationToken::new(),
            link_tasks: TaskTracker::new(),
            owner: TaskOwner::default(),
        })
    }

    /// Returns the owner of the tasks that maintain the links.
    pub fn tasks(&self) -> &TaskOwner {
        &self.owner
    }

    /// Starts to connect to the other nodes.
    pub fn start(&self, host: Arc<dyn Host>) {
        let mut state = self.state.lock();
        state.host = Some(host);
        self.link(&mut state);
    }

    /// Sets the other nodes and their addresses (`host:port`). Closes links to nodes that are not
    /// in `peers`, and reconnects to nodes whose address changed. `peers` may contain this node.
    pub fn set_peers(&self, mut peers: HashMap<NodeId, String>) {
        peers.remove(&self.node);
        let mut state = self.state.lock();
        state.addresses = peers;
        self.link(&mut state);
    }

    fn link(&self, state: &mut State) {
        let Some(host) = state.host.as_ref().filter(|_| !self.stop.is_cancelled()) else {
            return;
        };
        let addresses = &state.addresses;
        state.linked.retain(|node, peer| {
            let stays = addresses.get(node) == Some(&peer.address);
            if !stays {
                peer.close();
            }
            stays
        });
        for (node, address) in addresses {
            if let Entry::Vacant(place) = state.linked.entry(*node) {
                let stop = self.stop.child_token();
                let host = Arc::clone(host);
                let peer = Peer::new(
                    *node,
                    address.clone(),
                    stop,
                    host,
                    self.max_link_bytes,
                    Arc::clone(&self.network),
                );
                for class in peer.classes() {
                    let maintaining = Box::pin(Arc::clone(&peer).maintain_link(class));
                    self.link_tasks
                        .spawn(self.owner.own("link to a node", maintaining));
                }
                place.insert(peer);
            }
        }
    }

    /// Announces to all connected nodes that this node leads these groups. Nodes that connect later
    /// receive [`Host::led_groups`].
    pub fn announce(&self, led_groups: Vec<(PartitionKey, LeaderEpoch)>) {
        let state = self.state.lock();
        for peer in state.linked.values() {
            if let Ok(link) = peer.link(LinkClass::Control) {
                link.announce(&led_groups);
            }
        }
    }

    /// Announces to all connected nodes whether the disk of this node is full. Nodes that connect
    /// later receive [`Host::is_disk_full`].
    pub fn announce_disk_full(&self, full: bool) {
        let state = self.state.lock();
        for peer in state.linked.values() {
            if let Ok(link) = peer.link(LinkClass::Control) {
                link.announce_disk_full(full);
            }
        }
    }

    /// Exchanges hellos with all other nodes again, because the identity of this node has changed.
    pub fn exchange_hellos(&self) {
        for peer in self.state.lock().linked.values() {
            self.link_tasks.spawn(Arc::clone(peer).exchange_hellos());
        }
    }

    /// Closes all links permanently.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        self.link_tasks.close();
        self.link_tasks.wait().await;
        // The host may own these links, so drop it to break the reference cycle.
        *self.state.lock() = State::default();
    }

    fn peer(&self, node: NodeId) -> Result<Arc<Peer>, TransportError> {
        let peer = self.state.lock().linked.get(&node).cloned();
        peer.ok_or_else(|| {
            let reason = "its address is not known".to_owned();
            TransportError { node, reason }
        })
    }
}

async fn call_peer(
    peer: &Peer,
    class: LinkClass,
    key: PartitionKey,
    kind: Kind,
) -> Result<answer::Kind, String> {
    let link = peer.link(class)?;
    let request = v1::Request {
        group: Some(to_group(key)),
        last: true,
        kind: Some(kind),
        ..v1::Request::default()
    };
    let cost = cost(&request);
    // Hold the permit until the response arrives. If the caller drops this future, the permit is
    // released after the call is cancelled.
    let permit = link.capacity.reserve(cost).await?;
    let mut call = link.call()?;
    call.send(request, cost, Arc::clone(&permit), FlushPolicy::Immediate);
    call.answer().await
}

impl Drop for PeerLinks {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl PeerLinks {
    /// Fails without a link, before any entries are read from the log.
    fn linked_peer(&self, node: NodeId) -> Result<Arc<Peer>, TransportError> {
        let peer = self.peer(node)?;
        let linked = peer.link(LinkClass::Control);
        linked.map_err(|reason| TransportError { node, reason })?;
        Ok(peer)
    }
}

impl Transport for PeerLinks {
    fn append(
        &self,
        target: NodeId,
        key: PartitionKey,
        requests: BoxStream<'static, AppendRequest>,
        timeout: Duration,
    ) -> TransportFuture<'_, AppendResponseStream> {
        let begin = |peer| append(peer, key, requests, timeout, FlushPolicy::Linger);
        ready(self.linked_peer(target).map(begin)).boxed()
    }

    fn append_urgently(
        &self,
        target: NodeId,
        key: PartitionKey,
        requests: BoxStream<'static, AppendRequest>,
        timeout: Duration,
    ) -> TransportFuture<'_, AppendResponseStream> {
        let begin = |peer| append(peer, key, requests, timeout, FlushPolicy::Immediate);
        ready(self.linked_peer(target).map(begin)).boxed()
    }

    fn pace_catch_up(&self, target: NodeId, bytes: usize, slowdown: f64) -> BoxFuture<'static, ()> {
        let host = self.state.lock().host.clone();
        let peer = self.peer(target).ok();
        Box::pin(async move {
            if let Some(host) = host {
                let permit = host.catch_up_throttle().acquire().await;
                let of_target = peer.map_or(1.0, |it| it.slowdown());
                permit.consume(bytes, slowdown.max(of_target));
            }
        })
    }

    fn has_answered(&self, node: NodeId, within: Duration) -> bool {
        let last = self.peer(node).ok().and_then(|it| it.last_message_at());
        last.is_some_and(|at| at.elapsed() < within)
    }

    fn call(
        &self,
        target: NodeId,
        key: PartitionKey,
        request: Request,
        timeout: Duration,
    ) -> TransportFuture<'_, Response> {
        let class = match request {
            Request::Copy(_) => LinkClass::CatchUp,
            _ => LinkClass::Control,
        };
        let kind = to_request(request);
        let peer = self.peer(target);
        async move {
            let peer = peer?;
            let mut calling = pin!(call_peer(&peer, class, key, kind));
            // On a narrow link, a copy can wait for minutes behind those of other partitions.
            let is_in_line = || {
                class == LinkClass::CatchUp
                    && peer.link(class).is_ok_and(|it| it.has_results(timeout))
            };
            let answer = loop {
                match tokio::time::timeout(timeout, &mut calling).await {
                    Ok(answer) => break answer,
                    Err(_) if is_in_line() => {}
                    Err(_) => break Err(format!("no answer within {timeout:?}")),
                }
            };
            let response = answer.and_then(from_answer);
            response.map_err(|reason| TransportError {
                node: target,
                reason,
            })
        }
        .boxed()
    }
}
