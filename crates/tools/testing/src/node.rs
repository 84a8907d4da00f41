//! A node in the process of the test.

use std::{net::SocketAddr, time::Duration};

use quipu_broker::{Addresses, BrokerConfig, Membership, NodeAddress, NodeFailure, api::BrokerApi};
use quipu_model::NodeId;
use quipu_testing_light::{Node, Result, Site, blocking};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::running::Running;

const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// Each node keeps dozens of files open, and tests run in parallel. The usual limits are 1,024 on
/// Linux and 256 on macOS, which grants this many to every process.
const MIN_OPEN_FILES: u64 = 10_240;

/// A node for the tests of Quipu itself, which change its configuration or add a protocol.
///
/// Dropping it kills the node and removes its data.
#[derive(Debug)]
#[non_exhaustive]
pub struct TestNode {
    config: BrokerConfig,
    // The order matters: the broker must end before its directory is removed.
    running: Option<Running>,
    _site: Site,
}

impl TestNode {
    /// Starts a node that forms a cluster of its own, unless `change` says otherwise.
    ///
    /// # Errors
    /// Returns an error if the node does not start.
    pub async fn start(change: impl FnOnce(&mut BrokerConfig)) -> Result<Self> {
        let mut node = Self::new(Site::new(1)?, &[]);
        node.config.shutdown_grace = SHUTDOWN_GRACE;
        change(&mut node.config);
        node.restart().await?;
        Ok(node)
    }

    /// Returns the configuration.
    pub fn config(&self) -> &BrokerConfig {
        &self.config
    }

    /// Returns the addresses of the listeners. They stay the same after a restart.
    pub fn addresses(&self) -> Addresses {
        Addresses {
            grpc: self.config.grpc_listen,
            http: self.config.http_listen,
        }
    }

    /// Calls [`Broker::attach`](quipu_broker::Broker::attach).
    ///
    /// # Panics
    /// Panics if the last restart has failed.
    pub fn attach<S>(&mut self, serve: impl FnOnce(BrokerApi) -> S)
    where
        S: Future<Output = ()> + Send + 'static,
    {
        let running = self.running.as_mut().expect("the node runs");
        running.attach(serve);
    }

    /// Calls [`Broker::failed`](quipu_broker::Broker::failed).
    ///
    /// # Panics
    /// Panics if the last restart has failed.
    pub async fn failed(&self) -> NodeFailure {
        let running = self.running.as_ref().expect("the node runs");
        running.failed().await
    }

    /// Shuts the node down if it runs, and starts it with the same data.
    ///
    /// # Errors
    /// Returns an error if the node does not stop or does not start.
    pub async fn restart(&mut self) -> Result<()> {
        self.end(Running::stop).await?;
        self.launch().await
    }

    /// Shuts the node down, and removes its data.
    ///
    /// # Errors
    /// Returns an error if the node does not stop or its disk has failed.
    pub async fn shutdown(mut self) -> Result<()> {
        self.end(Running::stop).await
    }

    async fn end(&mut self, end: fn(Running) -> Result<()>) -> Result<()> {
        match self.running.take() {
            Some(running) => blocking(move || end(running)).await,
            None => Ok(()),
        }
    }
}

impl Node for TestNode {
    fn new(site: Site, voters: &[(u64, SocketAddr)]) -> Self {
        raise_limit_of_open_files();
        let id = NodeId::new(site.id());
        let mut config = BrokerConfig::new(id, site.data_dir(), site.grpc(), site.http());
        if !voters.is_empty() {
            let voters = voters.iter().map(|(id, address)| NodeAddress {
                id: NodeId::new(*id),
                address: address.to_string(),
            });
            config.membership = Membership::Voters(voters.collect());
        }
        // The nodes of a cluster are only killed, and then have no requests to wait for.
        config.shutdown_grace = Duration::ZERO;
        config.fit_to_tests();
        Self {
            config,
            running: None,
            _site: site,
        }
    }

    async fn launch(&mut self) -> Result<()> {
        let config = self.config.clone();
        self.running = Some(blocking(|| Running::start(config)).await?);
        Ok(())
    }

    async fn kill(&mut self) -> Result<()> {
        self.end(Running::kill).await
    }

    fn is_running(&self) -> bool {
        self.running.is_some()
    }
}

/// If this fails, a node that reaches the limit names it in its error.
fn raise_limit_of_open_files() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = MIN_OPEN_FILES.min(limit.maximum.unwrap_or(u64::MAX));
    if limit.current.is_some_and(|current| current < wanted) {
        let current = Some(wanted);
        let _ = setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    }
}
