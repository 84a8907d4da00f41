//! Starts and controls the broker processes of a cluster.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    path::PathBuf,
    process::{Command, Output},
};

use anyhow::{Context, Result, ensure};

use crate::{Broker, Launch, free_address, quipu, run, slots::Slot};

/// The nodes of a cluster by id. Nodes 1 to 3 form the cluster, and the others join it.
#[derive(Debug)]
pub struct Cluster {
    directory: PathBuf,
    addresses: BTreeMap<u64, String>,
    running: BTreeMap<u64, Broker>,
    /// The last field, so that the nodes are killed before another cluster starts.
    _slot: Slot,
}

impl Cluster {
    /// The number of nodes that form the cluster.
    pub const INITIAL_NODES: u64 = 3;

    /// Configures the first three nodes without starting them. Waits while too many other
    /// clusters exist, so a test must drop one cluster before it prepares the next.
    ///
    /// # Errors
    /// Returns an error if no port is available.
    pub fn prepare(directory: PathBuf) -> Result<Self> {
        let addresses = (1..=Self::INITIAL_NODES).map(|_| Ok(free_address()?.to_string()));
        let addresses = addresses.collect::<Result<_>>()?;
        Ok(Self::prepare_at(directory, addresses))
    }

    /// Like [`prepare`](Self::prepare), with the gRPC addresses of the first three nodes.
    pub fn prepare_at(directory: PathBuf, addresses: Vec<String>) -> Self {
        Self {
            directory,
            addresses: (1..).zip(addresses).collect(),
            running: BTreeMap::new(),
            _slot: Slot::take(),
        }
    }

    /// Starts the first three nodes and waits until they are ready.
    ///
    /// # Errors
    /// Returns an error if a node exits instead.
    pub fn start(directory: PathBuf) -> Result<Self> {
        let mut cluster = Self::prepare(directory)?;
        for node in 1..=Self::INITIAL_NODES {
            cluster.spawn(node)?;
        }
        for broker in cluster.running.values_mut() {
            broker.wait_ready()?;
        }
        Ok(cluster)
    }

    /// Returns the gRPC address of each node.
    pub fn addresses(&self) -> &BTreeMap<u64, String> {
        &self.addresses
    }

    /// Returns a node's data directory.
    pub fn data(&self, node: u64) -> PathBuf {
        self.directory.join(format!("node-{node}"))
    }

    /// Returns the configuration of a node's process. It is the same for every start.
    ///
    /// # Errors
    /// Returns an error if no port is available.
    pub fn launch(&mut self, node: u64) -> Result<Launch> {
        if let Entry::Vacant(place) = self.addresses.entry(node) {
            place.insert(free_address()?.to_string());
        }
        let first = self.addresses.iter().take(Self::INITIAL_NODES as usize);
        let (membership, named) = if node <= Self::INITIAL_NODES {
            let voters = first.map(|(id, address)| format!("{id}@{address}"));
            ("--voters", voters.collect::<Vec<_>>())
        } else {
            (
                "--join",
                first.map(|(_, address)| address.clone()).collect(),
            )
        };
        let launch = Launch::server(&self.data(node), node, &self.addresses[&node]);
        Ok(launch.argument(membership).argument(&named.join(",")))
    }

    /// Starts a node without waiting.
    ///
    /// # Errors
    /// Returns an error if the process can't be created.
    pub fn spawn(&mut self, node: u64) -> Result<()> {
        self.spawn_with(node, |launch| launch)
    }

    /// Starts a node with further settings, without waiting.
    ///
    /// # Errors
    /// Returns an error if the process can't be created.
    pub fn spawn_with(&mut self, node: u64, adjust: impl FnOnce(Launch) -> Launch) -> Result<()> {
        let broker = adjust(self.launch(node)?).spawn()?;
        self.running.insert(node, broker);
        Ok(())
    }

    /// Starts a node and waits until it is ready.
    ///
    /// # Errors
    /// Returns an error if the node exits instead.
    pub fn start_node(&mut self, node: u64) -> Result<()> {
        self.spawn(node)?;
        self.node(node)?.wait_ready()
    }

    /// Waits until a node is ready after [`spawn`](Self::spawn).
    ///
    /// # Errors
    /// Returns an error if the node exits instead.
    pub fn wait_ready(&mut self, node: u64) -> Result<()> {
        self.node(node)?.wait_ready()
    }

    /// Leaves the placement of replicas to the test.
    ///
    /// # Errors
    /// Returns an error if the cluster refuses the setting.
    pub fn turn_balance_off(&self) -> Result<()> {
        let command = ["cluster", "config", "--set", "quipu.balance.enable=false"];
        self.client_ok(&command, b"").map(drop)
    }

    /// Returns the process of a node.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn node(&mut self, node: u64) -> Result<&mut Broker> {
        let running = self.running.get_mut(&node);
        running.with_context(|| format!("node {node} is not running"))
    }

    /// Removes the process of a node from the cluster, so that the caller can stop it.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn take(&mut self, node: u64) -> Result<Broker> {
        let running = self.running.remove(&node);
        running.with_context(|| format!("node {node} is not running"))
    }

    /// Runs a client command with the addresses of all nodes.
    ///
    /// # Errors
    /// Returns an error if the command can't be started.
    pub fn client(&self, arguments: &[&str], input: &[u8]) -> Result<Output> {
        let brokers: Vec<_> = self.addresses.values().cloned().collect();
        run(
            Command::new(quipu())
                .args(arguments)
                .env("QUIPU_BROKER", brokers.join(",")),
            input,
        )
    }

    /// Runs a client command and returns its output.
    ///
    /// # Errors
    /// Returns an error if the command fails.
    pub fn client_ok(&self, arguments: &[&str], input: &[u8]) -> Result<String> {
        let output = self.client(arguments, input)?;
        ensure!(
            output.status.success(),
            "quipu {arguments:?} failed with {}: {}",
            output.status,
            String::from_utf8_lossy(&output.stderr),
        );
        Ok(String::from_utf8(output.stdout)?)
    }
}
