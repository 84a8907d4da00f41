//! Starts a cluster of processes and ends all faults.

use std::{
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use crate::{
    disk::Disk,
    kafka_proxy::{self, Trap},
    network,
    node::Node,
    proxy::{Mode, Proxies},
};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum time until a node is ready. It allows for a machine that is compiling at the same
/// time.
const START_TIMEOUT: Duration = Duration::from_secs(90);

/// The environment of the nodes.
#[derive(Clone, Debug)]
pub(crate) struct ClusterConfig {
    /// The path of the `quipu` binary.
    pub(crate) quipu: PathBuf,
    /// The directory for data, logs and disk images.
    pub(crate) home: PathBuf,
    /// Whether each node has its own network namespace. Otherwise, all nodes use loopback
    /// addresses.
    pub(crate) isolated: bool,
    /// Whether each node has its own file system.
    pub(crate) disks: bool,
    /// The library that sets the clocks of processes.
    pub(crate) clock: Option<PathBuf>,
}

/// The nodes. The first `voters` of them vote on the metadata, and the others have joined.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) config: ClusterConfig,
    pub(crate) trap: Trap,
    pub(crate) nodes: Vec<Node>,
}

impl Cluster {
    /// Creates and starts `voters` voting nodes and `joining` nodes that join them.
    ///
    /// # Errors
    /// Returns an error if a command fails or a node is not ready in time.
    pub(crate) fn start(config: ClusterConfig, voters: u8, joining: u8) -> Result<Self> {
        let ids: Vec<u8> = (1..=voters + joining).collect();
        if config.isolated {
            network::build_hub()?;
        }
        let addresses = addresses(&ids, config.isolated)?;
        let voting = &addresses[..voters.into()];
        let named = voting
            .iter()
            .zip(1..)
            .map(|([at, ..], id)| format!("{id}@{at}"));
        let named: Vec<_> = named.collect();
        let seeds: Vec<_> = voting.iter().map(|[at, ..]| at.to_string()).collect();
        let membership = |id: u8| match id <= voters {
            true => ["--voters".to_owned(), named.join(",")],
            false => ["--join".to_owned(), seeds.join(",")],
        };
        let (mut nodes, trap) = (Vec::new(), Trap::default());
        for (&id, &at) in ids.iter().zip(&addresses) {
            nodes.push(build_node(&config, id, at, membership(id), &trap)?);
        }
        if config.isolated {
            for node in &mut nodes {
                let others = ids.iter().zip(&addresses).filter(|(id, _)| **id != node.id);
                let routes = others.map(|(&id, [at, ..])| {
                    let to = SocketAddr::new(at.ip(), network::PROXIED_PORT);
                    (network::PROXY_PORT + u16::from(id), to)
                });
                let namespace = network::namespace(node.id);
                node.proxies = Some(Proxies::start(&namespace, routes.collect())?);
            }
        }
        let mut cluster = Self {
            config,
            trap,
            nodes,
        };
        cluster.start_dead()?;
        cluster.wait_ready()?;
        Ok(cluster)
    }

    /// Returns the `host:port` of all nodes, separated by commas, starting with the node at index
    /// `first`.
    pub(crate) fn addresses(&self, first: usize) -> String {
        let count = self.nodes.len();
        let order = (0..count).map(|step| &self.nodes[(first + step) % count]);
        let addresses: Vec<_> = order.map(|node| node.grpc.to_string()).collect();
        addresses.join(",")
    }

    pub(crate) fn node(&mut self, id: u8) -> &mut Node {
        &mut self.nodes[usize::from(id - 1)]
    }

    pub(crate) fn ids(&self) -> Vec<u8> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// Starts every node that is not running.
    fn start_dead(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            if node.process.is_none() {
                node.start(&self.config.quipu)?;
            }
        }
        Ok(())
    }

    /// Starts one node.
    ///
    /// # Errors
    /// Returns an error if the process can't be created.
    pub(crate) fn start_node(&mut self, id: u8) -> Result<()> {
        let quipu = self.config.quipu.clone();
        self.node(id).start(&quipu)
    }

    /// Waits until every node is ready.
    ///
    /// # Errors
    /// Returns an error if a node exits or is not ready in time.
    pub(crate) fn wait_ready(&mut self) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        for node in &mut self.nodes {
            while !node.is_ready() {
                if let Some(status) = node.ended()? {
                    anyhow::bail!(
                        "node {} ended with {status} instead of starting: {}",
                        node.id,
                        node.last_log_line()
                    );
                }
                ensure!(
                    Instant::now() < deadline,
                    "stuck: node {} was not ready within {START_TIMEOUT:?}: {}",
                    node.id,
                    node.last_log_line()
                );
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Ends all faults and starts all nodes that are not running. Returns a description of each
    /// node that had exited by itself.
    ///
    /// # Errors
    /// Returns an error if a command fails.
    pub(crate) fn heal(&mut self) -> Result<Vec<String>> {
        let mut ended = Vec::new();
        for node in &mut self.nodes {
            if let Some(disk) = &mut node.disk {
                disk.heal()?;
            }
            if node.isolated {
                network::heal(node.id)?;
            }
            if let Some(proxies) = &node.proxies {
                proxies.set(Mode::Closed);
            }
            node.resume()?;
            if node.clock.is_some() {
                node.set_clock(0)?;
            }
            if let Some(status) = node.ended()? {
                let last = node.last_log_line();
                ended.push(format!("node {} ended with {status}: {last}", node.id));
            }
            if let Some(disk) = node.disk.as_mut().filter(|disk| disk.is_without_power()) {
                disk.regain_power()?;
            }
        }
        self.start_dead()?;
        Ok(ended)
    }
}

fn build_node(
    config: &ClusterConfig,
    id: u8,
    [grpc, http, kafka]: [SocketAddr; 3],
    membership: [String; 2],
    trap: &Trap,
) -> Result<Node> {
    let home = config.home.join(format!("node{id}"));
    fs::create_dir_all(&home)?;
    if config.isolated {
        network::build_node(id)?;
    }
    let disk = match config.disks {
        true => Some(Disk::make(&home.join("disk"), id)?),
        false => None,
    };
    let proxy_host = match config.isolated {
        true => network::address(network::HUB),
        // Another address keeps the proxy off the ports that are chosen for the nodes.
        false => Ipv4Addr::new(127, 0, 0, 2).into(),
    };
    let node = Node {
        id,
        grpc,
        http,
        kafka,
        kafka_proxy: kafka_proxy::start(proxy_host, kafka, Trap::clone(trap))?,
        disk,
        proxies: None,
        isolated: config.isolated,
        home,
        membership,
        clock: config.clock.clone(),
        process: None,
        stopped: false,
    };
    if node.clock.is_some() {
        node.set_clock(0)?;
    }
    Ok(node)
}

/// Returns the gRPC, HTTP and Kafka addresses of each node.
fn addresses(ids: &[u8], isolated: bool) -> Result<Vec<[SocketAddr; 3]>> {
    let mut held = Vec::new();
    let mut free = || -> Result<SocketAddr> {
        let listener = TcpListener::bind((IpAddr::V4(Ipv4Addr::LOCALHOST), 0))?;
        let address = listener.local_addr()?;
        // Keep the listener open until all ports are chosen, so that they differ.
        held.push(listener);
        Ok(address)
    };
    let addresses = ids.iter().map(|&id| match isolated {
        true => {
            let at = network::address(id);
            Ok([0, 1, 2].map(|step| SocketAddr::new(at, network::GRPC_PORT + step)))
        }
        false => Ok([free()?, free()?, free()?]),
    });
    addresses.collect()
}
