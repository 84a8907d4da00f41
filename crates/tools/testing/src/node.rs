//! One node, with its ports and its temporary directory.

use std::{io, time::Duration};

use quipu_broker::{Addresses, BrokerConfig, NodeFailure, api::BrokerApi};
use quipu_model::NodeId;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;
use tokio::task::spawn_blocking;

use crate::{
    error::{Error, Result},
    port::ReservedPort,
    running::Running,
};

/// A node fills each file of its write-ahead log with zeros before it uses the file.
const WAL_FILE_BYTES: u64 = 4 << 20;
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
    pub(crate) config: BrokerConfig,
    // The order matters: the broker must end before its directory is removed.
    running: Option<Running>,
    _ports: [ReservedPort; 2],
    _directory: TempDir,
}

impl TestNode {
    /// Starts a node that forms a cluster of its own, unless `change` says otherwise.
    ///
    /// # Errors
    /// Returns an error if the node does not start.
    pub async fn start(change: impl FnOnce(&mut BrokerConfig)) -> Result<Self> {
        let mut node = Self::new(NodeId::new(1))?;
        change(&mut node.config);
        node.restart().await?;
        Ok(node)
    }

    /// Creates a node that does not run yet.
    pub(crate) fn new(id: NodeId) -> Result<Self> {
        raise_limit_of_open_files();
        let lacks = |what: &str, error: io::Error| {
            Error::new(format_args!("node {id} did not get {what}: {error}"))
        };
        let directory = TempDir::with_prefix("quipu-test-");
        let directory = directory.map_err(|error| lacks("a temporary directory", error))?;
        let port = || ReservedPort::new().map_err(|error| lacks("a port", error));
        let (grpc, http) = (port()?, port()?);
        let data = directory.path().join("data");
        let mut config = BrokerConfig::new(id, data, grpc.address, http.address);
        config.shutdown_grace = SHUTDOWN_GRACE;
        config.store.wal_file_bytes = WAL_FILE_BYTES;
        config.store.checkpoint_bytes = 4 * WAL_FILE_BYTES;
        Ok(Self {
            config,
            running: None,
            _ports: [grpc, http],
            _directory: directory,
        })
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
        let config = self.config.clone();
        self.running = Some(blocking(|| Running::start(config)).await?);
        Ok(())
    }

    /// Shuts the node down, and removes its data.
    ///
    /// # Errors
    /// Returns an error if the node does not stop or its disk has failed.
    pub async fn shutdown(mut self) -> Result<()> {
        self.end(Running::stop).await
    }

    pub(crate) async fn kill(&mut self) -> Result<()> {
        self.end(Running::kill).await
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    async fn end(&mut self, end: fn(Running) -> Result<()>) -> Result<()> {
        match self.running.take() {
            Some(running) => blocking(move || end(running)).await,
            None => Ok(()),
        }
    }
}

async fn blocking<T: Send + 'static>(
    call: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(call).await.map_err(Error::new)?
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
