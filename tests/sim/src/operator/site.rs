//! The network of the machines, and the brokers that run on them.

use std::{collections::BTreeMap, net::Ipv4Addr, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_broker::{
    BrokerError,
    api::{Origin, Session},
};
use quipu_model::NodeId;
use tokio::time::timeout;
use tonic::service::Routes;

use crate::{
    brokers::{calls::Servers, node::Broker},
    clock::NodeClock,
    cluster::Cluster,
    invariants::Invariants,
    mutants::Mutant,
    network::Network,
    rng::Rng,
    trace::Trace,
    workloads::Brokers,
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The place of a machine in the network, and the host of its address. The node on the machine can
/// have any other id.
pub(super) type Place = NodeId;

#[derive(Debug)]
pub(super) struct Site {
    /// Has the bucket. Its own nodes do not run.
    pub(super) cluster: Cluster,
    pub(super) network: Network,
    pub(super) invariants: Invariants,
    pub(super) trace: Trace,
    pub(super) mutant: Option<Mutant>,
    pub(super) clock: Arc<NodeClock>,
    pub(super) rng: Mutex<Rng>,
    pub(super) brokers: Mutex<BTreeMap<Place, Arc<Broker>>>,
    /// The bytes per second at which a node sends older records.
    pub(super) catch_up_rate: u64,
    pub(super) checkpoint_bytes: u64,
    /// Whether each node that starts behaves as if it had thousands of replicas.
    pub(super) is_crowded: Mutex<bool>,
}

impl Servers for Site {
    fn routes(&self, at: Place) -> Option<Routes> {
        let broker = self.broker(at).filter(|_| !self.network.is_closed(at))?;
        Some(broker.routes.clone())
    }
}

impl Brokers for Site {
    fn any_session(&self, rng: &mut Rng) -> Option<(Place, Session)> {
        let serving = Some(self.serving()).filter(|it| !it.is_empty())?;
        let at = *rng.pick(&serving);
        Some((at, self.session(at).ok()?))
    }

    fn copies_quickly(&self) -> bool {
        self.catch_up_rate > 1 << 20
    }
}

impl Site {
    pub(super) fn random(&self) -> u64 {
        self.rng.lock().next()
    }

    pub(super) fn broker(&self, at: Place) -> Option<Arc<Broker>> {
        self.brokers.lock().get(&at).cloned()
    }

    /// Returns the machines that answer clients.
    pub(super) fn serving(&self) -> Vec<Place> {
        let brokers = self.brokers.lock();
        brokers
            .iter()
            .filter(|it| it.1.parts.api().is_ready())
            .map(|it| *it.0)
            .collect()
    }

    pub(super) fn session(&self, at: Place) -> Result<Session, String> {
        let api = self.broker(at).ok_or("the machine is down")?.parts.api();
        let origin = Origin::plaintext(Ipv4Addr::LOCALHOST.into());
        let caller = api.authenticator(origin).without_credentials();
        Ok(api.session(caller.map_err(|it| it.message)?, "operator"))
    }

    /// Runs a request on a machine.
    pub(super) async fn on<T, F>(
        &self,
        at: Place,
        request: impl FnOnce(Session) -> F,
    ) -> Result<T, String>
    where
        F: Future<Output = Result<T, BrokerError>>,
    {
        let boot = self.network.boot(at);
        let result = timeout(REQUEST_TIMEOUT, request(self.session(at)?)).await;
        if self.network.boot(at) != boot {
            return Err("the machine has stopped".to_owned());
        }
        result
            .map_err(|_| "the request timed out")?
            .map_err(|it| it.message)
    }

    /// Runs a request on a random machine that answers clients.
    pub(super) async fn on_any<T, F>(&self, request: impl FnOnce(Session) -> F) -> Result<T, String>
    where
        F: Future<Output = Result<T, BrokerError>>,
    {
        let serving = self.serving();
        if serving.is_empty() {
            return Err("no machine answers".to_owned());
        }
        let at = *self.rng.lock().pick(&serving);
        self.on(at, request).await
    }
}
