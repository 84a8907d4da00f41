//! Simulates whole brokers: the real metadata, controller, reassignment, coordinators, routing of
//! queue operations, forwarding of dead letters and delivery of markers.
//!
//! The calls between nodes are the real gRPC messages, and the real links carry hellos, pings and
//! announcements. The messages of Raft bypass the links, so that the checks see each of them.
//! Clients use `api::Session`, as a front does.
//!
//! | Invariant | Promise |
//! |---|---|
//! | `kept` | An acknowledged message is accepted or becomes a dead letter |
//! | `definite` | A message whose error was definite is not stored |
//! | `settled` | A message is not delivered after its settlement was confirmed |
//! | `dead` | A rejected message becomes a dead letter, and none does so twice |
//! | `atomic` | Readers receive all records of a committed transaction once, and none of another |
//! | `released` | No transaction stays open |
//! | `metadata` | All nodes know the same topics, and no producer id is issued twice |
//! | `assignment` | Each reassignment ends, with the voters that were requested |
//! | `healed` | The partitions of a node that stays down get three replicas on other nodes |
//! | `recovered` | After a forced recovery, a partition has each record that a survivor had |
//! | `rewound` | No group or queue skips the records that follow lost ones, or counts the gap |
//! | `unique` | No record after a forced recovery has the offset or the epoch of an earlier one |
//! | `greedy` | A client that hoards memory gets at most half of it, and the others go on |
//! | `fenced` | A lost node that returns serves no client |
//!
//! [`bucket`] lists the checks that a bucket adds. [`fronts`] has other clients instead of these.

pub(crate) mod bucket;
pub(crate) mod calls;
mod client;
pub(crate) mod fronts;
pub(crate) mod greedy;
mod healing;
mod mutants;
pub(crate) mod node;
mod operator;
mod queues;
mod recovery;
pub(crate) mod sockets;
mod transactions;
mod unseen_target;

use std::{sync::Arc, time::Duration};

use futures::future::join_all;
use quipu_broker::api::Session;
use quipu_bucket::PointName;
use quipu_model::NodeId;
use tokio::task::JoinSet;

use self::{
    bucket::{BucketLoad, large_steps},
    client::Client,
    operator::Operator,
    queues::Jobs,
    transactions::Ledger,
};
use crate::{
    cluster::Cluster,
    invariants::Check,
    rng::Rng,
    workloads::{Brokers, Kind, Workloads},
};

/// The time in which a cluster without faults must finish a step.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_WORKLOAD_PAUSE: Duration = Duration::from_secs(6);

impl Brokers for Cluster {
    fn any_session(&self, rng: &mut Rng) -> Option<(NodeId, Session)> {
        let mut client = Client {
            cluster: self.clone(),
            rng: Rng::new(rng.next()),
        };
        let node = client.any_node();
        Some((node, client.session(node).ok()?))
    }

    fn copies_quickly(&self) -> bool {
        true
    }
}

/// The clients of a cluster.
pub(crate) struct Load {
    client: Client,
    operator: Operator,
    jobs: Jobs,
    ledger: Ledger,
    bucket: Option<BucketLoad>,
    workloads: Workloads,
    /// The tasks that add work.
    sources: JoinSet<()>,
    consumers: JoinSet<()>,
}

impl Load {
    pub(crate) fn new(cluster: &Cluster, seed: u64, kinds: &[Kind]) -> Self {
        let brokers = Arc::new(cluster.clone());
        Self {
            client: Client {
                cluster: cluster.clone(),
                rng: Rng::stream(seed, 90_000),
            },
            operator: Operator::default(),
            jobs: Jobs::default(),
            ledger: Ledger::default(),
            bucket: cluster.uses_bucket.then(BucketLoad::default),
            workloads: Workloads::new(kinds, cluster, brokers, seed, MAX_WORKLOAD_PAUSE),
            sources: JoinSet::new(),
            consumers: JoinSet::new(),
        }
    }

    /// Creates the topics, and starts the clients.
    pub(crate) async fn start(&mut self) -> Check {
        let client = &mut self.client;
        operator::wait_for_nodes(client).await?;
        queues::create(client).await?;
        transactions::create(client).await?;
        if client.rng.per_mille(500) {
            client.until("progress", healing::shorten_delays).await?;
        }
        if let Some(bucket) = &mut self.bucket {
            bucket.start(client).await?;
        }
        self.spawn();
        Ok(())
    }

    fn spawn(&mut self) {
        self.workloads.start();
        let client = &mut self.client;
        self.sources.spawn(self.operator.clone().run(client.fork()));
        for number in 0..2 {
            self.sources.spawn(self.jobs.clone().send(client.fork()));
            self.sources
                .spawn(self.ledger.clone().produce(client.fork(), number));
        }
        for _ in 0..3 {
            self.consumers.spawn(self.jobs.clone().work(client.fork()));
        }
    }

    /// Stops the clients that add work, and ends the faults that outlast the others.
    async fn stop_sources(&mut self) {
        let cluster = self.client.cluster.clone();
        for node in &cluster.nodes {
            cluster.set_clock_skew(*node, 0);
        }
        self.workloads.stop();
        self.sources.shutdown().await;
        cluster.network.withhold_metadata(&[]);
    }

    /// Stops the clients that add work, and waits for their requests.
    async fn stop(&mut self) -> Check {
        let cluster = self.client.cluster.clone();
        self.stop_sources().await;
        if let Some(bucket) = &mut self.bucket {
            bucket.stop(&mut self.client).await?;
        }
        // The requests of the stopped clients can still be under way.
        tokio::time::sleep(client::REQUEST_TIMEOUT).await;
        join_all(cluster.nodes.iter().map(|node| cluster.start(*node))).await;
        self.operator.check(&mut self.client).await
    }

    /// Lets a cluster without faults finish its work, and checks the results.
    pub(crate) async fn finish(&mut self) -> Check {
        self.stop().await?;
        // Among random faults, this step rarely reaches its end.
        self.client.until("progress", unseen_target::change).await?;
        self.operator.check(&mut self.client).await?;
        healing::check(&mut self.client).await?;
        self.operator.check(&mut self.client).await?;
        self.ledger.check(&mut self.client).await?;
        self.jobs.check(&mut self.client).await?;
        self.consumers.shutdown().await;
        self.workloads.check().await?;
        match &mut self.bucket {
            Some(bucket) => bucket.check(&mut self.client).await,
            None => Ok(()),
        }
    }

    /// Loses two nodes of a finished cluster, and checks its recovery.
    pub(crate) async fn recover(mut self) -> Check {
        recovery::check(&mut self.client).await
    }

    /// Loses all nodes under load, and restores the cluster if it has a complete point.
    pub(crate) async fn lose_all(&mut self) -> Check {
        let Some(bucket) = &self.bucket else {
            return Ok(());
        };
        match bucket.lose_all(&mut self.client).await {
            Some(point) => self.restore(point).await,
            None => Ok(()),
        }
    }

    /// Loses the majority of some partitions of a cluster without faults, and forces its recovery.
    /// The clients cannot account for the lost records, so they continue on a restored cluster.
    pub(crate) async fn lose_majority(&mut self) -> Check {
        self.stop_sources().await;
        self.consumers.shutdown().await;
        let Some(bucket) = &mut self.bucket else {
            return Ok(());
        };
        let doom = bucket.prepare_loss(&mut self.client).await?;
        bucket.recover(&mut self.client, &doom).await?;
        self.restore(doom.point).await
    }

    /// Interrupts one large step of the keyspace by a crash, and another one by a restore.
    pub(crate) async fn interrupt_large_steps(&mut self) -> Check {
        let client = &mut self.client;
        let step = client.until("progress", large_steps::crash_inside).await?;
        step.check_undone(client).await?;
        let Some(bucket) = &mut self.bucket else {
            return Ok(());
        };
        let (point, step) = bucket.lose_all_inside(client).await?;
        self.restore(point).await?;
        step.check_undone(&mut self.client).await
    }

    async fn restore(&mut self, point: PointName) -> Check {
        self.stop_sources().await;
        self.consumers.shutdown().await;
        if let Some(bucket) = &mut self.bucket {
            let times = bucket.restore_cluster(&mut self.client, point).await?;
            self.operator.rewind(times);
            self.jobs.rewind(times);
            self.ledger.rewind(times);
            self.workloads.rewind(times.positions.min(times.began));
        }
        self.spawn();
        Ok(())
    }
}
