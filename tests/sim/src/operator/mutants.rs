//! Passes the calls between a node and its real links on, unless a mutant changes them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, ready},
    stream::BoxStream,
};
use quipu_broker::ClusterClock;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_replication::{
    AppendRequest, AppendResponseStream, Partition, Request, Response, Timing, Transport,
    TransportError, TransportFuture,
};
use quipu_transport::peer::{Host, NodeIdentity, PeerLinks, Rejection, Throttle};
use uuid::Uuid;

use super::site::{Place, Site};
use crate::mutants::Mutant;

/// Also counts the messages of Raft, which the bytes of a link do not show.
#[derive(Debug)]
pub(super) struct MutantTransport {
    pub(super) site: Arc<Site>,
    pub(super) links: Arc<PeerLinks>,
}

impl Transport for MutantTransport {
    fn append(
        &self,
        target: NodeId,
        key: PartitionKey,
        requests: BoxStream<'static, AppendRequest>,
        within: Duration,
    ) -> TransportFuture<'_, AppendResponseStream> {
        let network = self.site.network.clone();
        let counted = requests.inspect(move |_| network.count_message());
        self.links.append(target, key, counted.boxed(), within)
    }

    fn pace_catch_up(&self, target: NodeId, bytes: usize, slowdown: f64) -> BoxFuture<'static, ()> {
        self.links.pace_catch_up(target, bytes, slowdown)
    }

    fn has_answered(&self, node: NodeId, within: Duration) -> bool {
        self.links.has_answered(node, within)
    }

    fn call(
        &self,
        node: NodeId,
        key: PartitionKey,
        request: Request,
        within: Duration,
    ) -> TransportFuture<'_, Response> {
        if self.site.mutant == Some(Mutant::LeavesOldCopy) && matches!(request, Request::Abstain(_))
        {
            let reason = "the request is dropped".to_owned();
            return ready(Err(TransportError { node, reason })).boxed();
        }
        self.site.network.count_message();
        self.links.call(node, key, request, within)
    }
}

#[derive(Debug)]
pub(super) struct MutantHost {
    pub(super) site: Arc<Site>,
    pub(super) place: Place,
    pub(super) real: Arc<dyn Host>,
    /// The nodes whose addresses are in the settings. `None` for the links of other nodes.
    pub(super) configured: Option<BTreeSet<NodeId>>,
}

impl MutantHost {
    fn is(&self, mutant: Mutant) -> bool {
        self.site.mutant == Some(mutant)
    }

    fn has_forgotten(&self, node: NodeId) -> bool {
        self.is(Mutant::ForgetsAddresses)
            && self
                .configured
                .as_ref()
                .is_some_and(|it| !it.contains(&node))
            && !self.site.session(self.place).is_ok_and(|session| {
                let nodes = session.cluster().describe().nodes;
                nodes.iter().any(|it| it.address.id == node)
            })
    }
}

impl Host for MutantHost {
    fn on_ping(&self, from: NodeId) -> bool {
        self.real.on_ping(from) || self.is(Mutant::KnowsOneDirection)
    }

    fn on_sought(&self, by: NodeId, cluster: Uuid, target: NodeId) {
        if !self.is(Mutant::IgnoresSurvivors) {
            self.real.on_sought(by, cluster, target);
        }
    }

    fn verify_peer(&self, peer: NodeIdentity) -> BoxFuture<'static, Result<(), Rejection>> {
        match self.has_forgotten(peer.node) {
            true => ready(Err("its address is not known".to_owned().into())).boxed(),
            false => self.real.verify_peer(peer),
        }
    }

    fn on_leaders_announced(&self, from: NodeId, mut led: Vec<(PartitionKey, LeaderEpoch)>) {
        if self.is(Mutant::DropsEarlyAnnouncements)
            && let Ok(session) = self.site.session(self.place)
        {
            let topics = session.topics().list().unwrap_or_default();
            led.retain(|(key, _)| topics.iter().any(|it| it.id == key.topic));
        }
        self.real.on_leaders_announced(from, led);
    }

    fn identity(&self) -> NodeIdentity {
        self.real.identity()
    }
    fn clock(&self) -> &ClusterClock {
        self.real.clock()
    }
    fn timing(&self) -> &Timing {
        self.real.timing()
    }
    fn partition(&self, key: PartitionKey) -> Option<Partition> {
        self.real.partition(key)
    }
    fn catch_up_throttle(&self) -> &Throttle {
        self.real.catch_up_throttle()
    }
    fn led_groups(&self) -> Vec<(PartitionKey, LeaderEpoch)> {
        self.real.led_groups()
    }
    fn is_disk_full(&self) -> bool {
        self.real.is_disk_full()
    }
    fn on_disk_full_announced(&self, from: NodeId, full: bool) {
        self.real.on_disk_full_announced(from, full);
    }
    fn on_connection_changed(&self, node: NodeId, connected: bool) {
        self.real.on_connection_changed(node, connected);
    }
    fn on_process_exited(&self, node: NodeId) {
        self.real.on_process_exited(node);
    }
    fn wait_for_removal(&self, node: NodeId) -> BoxFuture<'static, String> {
        self.real.wait_for_removal(node)
    }
    fn on_rejected(&self, by: NodeId, rejection: &Rejection) {
        self.real.on_rejected(by, rejection);
    }
}
