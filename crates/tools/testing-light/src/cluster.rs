//! A cluster whose nodes a test can kill and restart.

use std::{fmt::Display, net::SocketAddr, time::Duration};

use quipu_client::{
    Assignment, Client, ClientConfig, ConsumerConfig, ConsumerRecord, EndOffset, NewTopic,
    StartOffset, TransactionState,
};
use tokio::time::{Instant, sleep};

use crate::{
    error::{Error, Result},
    node::{Node, Site},
};

const MAX_NODES: u64 = 9;
/// The maximum time for an election or a start. It allows for a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A debug build that shares its cores with other tests can take seconds to answer a ping. Clients
/// notice a killed node without pings, because its connections close.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// One or more real nodes. Their ids start at 1. Tests name this type as `TestCluster`.
///
/// Keep the cluster in a variable until the test ends. Dropping it kills the nodes and removes
/// their data. The nodes have their own threads, so the test can use any kind of tokio runtime.
/// They follow the real clock, so the test must not pause its own.
#[derive(Debug)]
#[must_use = "the nodes end when the cluster is dropped"]
#[non_exhaustive]
pub struct Cluster<N> {
    client: Client,
    brokers: String,
    nodes: Vec<N>,
}

impl<N: Node> Cluster<N> {
    /// Starts 1 to 9 nodes, and waits until the cluster is healthy. A failover needs three nodes.
    ///
    /// # Errors
    /// Returns an error if a node does not start, or if the cluster does not form within a minute.
    pub async fn start(nodes: u64) -> Result<Self> {
        Self::form(nodes, N::new).await
    }

    pub(crate) async fn form(
        nodes: u64,
        new: impl Fn(Site, &[(u64, SocketAddr)]) -> N,
    ) -> Result<Self> {
        if !(1..=MAX_NODES).contains(&nodes) {
            return Err(Error::new(format_args!(
                "a test cluster cannot have {nodes} nodes: choose 1 to {MAX_NODES}"
            )));
        }
        let sites = (1..=nodes).map(Site::new).collect::<Result<Vec<_>>>()?;
        let brokers = Vec::from_iter(sites.iter().map(|it| it.grpc().to_string())).join(",");
        let voters = match nodes {
            1 => Vec::new(),
            _ => sites.iter().map(|it| (it.id(), it.grpc())).collect(),
        };
        let mut nodes: Vec<_> = sites.into_iter().map(|it| new(it, &voters)).collect();
        for node in &mut nodes {
            node.launch().await?;
        }
        let client = Client::connect(client_config(&brokers)).await?;
        let cluster = Self {
            client,
            brokers,
            nodes,
        };
        cluster.wait_until_healthy().await?;
        Ok(cluster)
    }

    /// Returns a client that is connected to the cluster.
    pub fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns the settings of [`Self::client`], for code that connects by itself.
    pub fn client_config(&self) -> ClientConfig {
        client_config(&self.brokers)
    }

    /// Returns the gRPC addresses of all nodes, as `host:port` and separated by commas.
    pub fn brokers(&self) -> String {
        self.brokers.clone()
    }

    /// Creates a topic with up to three replicas, and waits until each partition has a leader.
    ///
    /// # Errors
    /// Returns an error if the topic exists, or if its name or `partitions` is invalid.
    pub async fn create_topic(&self, name: &str, partitions: u32) -> Result<()> {
        let topic = NewTopic::new(name).partitions(partitions);
        self.client.admin().create_topic(topic).await?;
        for partition in 0..partitions {
            self.leader(name, partition).await?;
        }
        Ok(())
    }

    /// Reads all committed records that a topic has at present, in the order of their partitions
    /// and offsets. An open transaction hides the records from its first one on.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist or cannot be read.
    pub async fn records(&self, topic: &str) -> Result<Vec<ConsumerRecord>> {
        self.wait_for_markers().await?;
        let admin = self.client.admin();
        let mut assignments = Vec::new();
        for described in admin.describe_topic(topic).await?.partitions {
            let all = Assignment::new(topic, described.partition, StartOffset::Earliest);
            assignments.push(all.until(EndOffset::Latest));
        }
        let mut consumer = self.client.consumer(ConsumerConfig {
            awaits_transactions: false,
            ..ConsumerConfig::default()
        });
        consumer.assign(assignments).await?;
        let mut records = Vec::new();
        while let Some(record) = consumer.recv().await {
            records.push(record?);
        }
        records.sort_by_key(|record| (record.partition, record.offset));
        Ok(records)
    }

    /// Waits until a running node leads a partition, and returns its id.
    ///
    /// # Errors
    /// Returns an error if the partition does not exist, or has no leader for a minute.
    pub async fn leader(&self, topic: &str, partition: u32) -> Result<u64> {
        let admin = self.client.admin();
        let wait = Wait::new();
        loop {
            let partitions = admin.describe_topic(topic).await?.partitions;
            let Some(described) = partitions.iter().find(|it| it.partition == partition) else {
                return Err(Error::new(format_args!(
                    "topic {topic:?} has no partition {partition}: it has {} partition(s)",
                    partitions.len()
                )));
            };
            if let Some(leader) = &described.leader
                && self.nodes[self.index(leader.id)?].is_running()
            {
                return Ok(leader.id);
            }
            let problem = format!("no running node leads {topic}/{partition}");
            wait.pause(problem).await?;
        }
    }

    /// [Kills](Self::kill) the leader of a partition, and returns its id. This does not wait
    /// for the next leader, so the following calls of the test meet the failover.
    ///
    /// # Errors
    /// Returns the errors of [`Self::leader`] and [`Self::kill`].
    pub async fn kill_leader(&mut self, topic: &str, partition: u32) -> Result<u64> {
        let leader = self.leader(topic, partition).await?;
        self.kill(leader).await?;
        Ok(leader)
    }

    /// Kills a node, unless it is down. Its connections break, and it neither completes its
    /// requests nor hands its leaderships over. It keeps its data and its address.
    ///
    /// # Errors
    /// Returns an error if the cluster has no such node, or if the node or its disk has failed.
    pub async fn kill(&mut self, node: u64) -> Result<()> {
        let index = self.index(node)?;
        self.nodes[index].kill().await
    }

    /// Starts a node again, with its data and its address. A running node is killed first.
    ///
    /// If no other node is down, this waits until the cluster is healthy. The test can then kill
    /// the next node.
    ///
    /// # Errors
    /// Returns an error if the cluster has no such node, if the node does not start, or if the
    /// cluster is not healthy within a minute.
    pub async fn restart(&mut self, node: u64) -> Result<()> {
        let index = self.index(node)?;
        self.nodes[index].kill().await?;
        self.nodes[index].launch().await?;
        if self.nodes.iter().all(N::is_running) {
            self.wait_until_healthy().await?;
        }
        Ok(())
    }

    fn index(&self, node: u64) -> Result<usize> {
        let mut ids = 1..=self.nodes.len() as u64;
        ids.position(|id| id == node).ok_or_else(|| {
            Error::new(format_args!(
                "the test cluster has no node {node}: its ids are 1 to {}",
                self.nodes.len()
            ))
        })
    }

    /// A commit returns before its markers make the records readable.
    async fn wait_for_markers(&self) -> Result<()> {
        let ending = [TransactionState::Committing, TransactionState::Aborting];
        let (transactions, wait) = (self.client.transactions(), Wait::new());
        loop {
            let listed = transactions.list(None).await?;
            let Some(found) = listed.iter().find(|it| ending.contains(&it.state)) else {
                return Ok(());
            };
            let problem = format!("transaction {:?} has not ended", found.transactional_id);
            wait.pause(problem).await?;
        }
    }

    async fn wait_until_healthy(&self) -> Result<()> {
        let admin = self.client.admin();
        let wait = Wait::new();
        loop {
            let problem = match admin.check_health().await {
                Ok(health) => match health.problems.into_iter().next() {
                    Some(problem) => problem.message,
                    None if health.nodes as usize == self.nodes.len() => return Ok(()),
                    None => format!("only {} node(s) have joined the cluster", health.nodes),
                },
                Err(error) => error.to_string(),
            };
            wait.pause(problem).await?;
        }
    }
}

/// The pauses between the checks of a condition.
struct Wait {
    deadline: Instant,
}

impl Wait {
    fn new() -> Self {
        Self {
            deadline: Instant::now() + WAIT_TIMEOUT,
        }
    }

    /// Waits for the next check. After the deadline, returns the problem as an error.
    async fn pause(&self, problem: impl Display) -> Result<()> {
        if Instant::now() >= self.deadline {
            return Err(Error::new(format_args!(
                "the test cluster was not ready within {WAIT_TIMEOUT:?}: {problem}"
            )));
        }
        sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

fn client_config(brokers: &str) -> ClientConfig {
    let mut config = ClientConfig::new(brokers);
    config.keep_alive_interval = KEEP_ALIVE_INTERVAL;
    config
}
