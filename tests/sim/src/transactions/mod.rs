//! Simulates transactional producers and `read_committed` readers.
//!
//! The real transaction and group coordinators each run on a replicated partition. The simulator
//! replaces the broker's code that passes requests and markers between them and the partitions.

mod coordinator;
mod endpoint;
pub(crate) mod history;
mod participant;
mod producer;
mod reader;

use std::time::Duration;

use futures::future::join_all;
use quipu_model::{PartitionId, PartitionKey, TopicId};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

pub(crate) use self::coordinator::Coordinators;
use self::{endpoint::Endpoint, history::Application, producer::Producer};
use crate::{
    cluster::Cluster,
    invariants::{self, Check, progress::PRODUCE_TIMEOUT, violated},
    rng::Rng,
    trace::note,
};

const STATE_PARTITION: PartitionKey = PartitionKey {
    topic: TopicId::from_bytes([12; 16]),
    partition: PartitionId::new(300),
};
const OFFSETS_PARTITION: PartitionKey = PartitionKey {
    topic: TopicId::from_bytes([13; 16]),
    partition: PartitionId::new(301),
};
pub(crate) const PARTITIONS: [PartitionKey; 2] = [STATE_PARTITION, OFFSETS_PARTITION];

/// The maximum time for which a healthy cluster leaves an abandoned transaction open.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(producer::MAX_TIMEOUT_MS + 5000);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Starts the readers and the producers. The producers crash when the result is dropped.
pub(crate) fn start(cluster: &Cluster, seed: u64) -> JoinSet<()> {
    let mut rng = Rng::stream(seed, 90_000);
    for key in cluster.producer_partitions() {
        tokio::spawn(reader::run(cluster.clone(), key, Rng::new(rng.next())));
    }
    let run =
        |application| producer::run(Endpoint::client(cluster), application, Rng::new(rng.next()));
    Application::all().map(run).collect()
}

/// Checks that the abandoned transactions end, and that every application can commit again.
pub(crate) async fn check_recovery(cluster: &Cluster, seed: u64) -> Check {
    let client = Endpoint::client(cluster);
    wait_released(&client).await?;
    let mut rng = Rng::stream(seed, 90_001);
    let commits = Application::all()
        .map(|application| Producer::commit_one(&client, application, Rng::new(rng.next())));
    if timeout(PRODUCE_TIMEOUT, join_all(commits)).await.is_err() {
        return violated(
            "progress",
            "a new producer cannot commit a transaction".to_owned(),
        );
    }
    wait_released(&client).await?;
    coordinator::check_none_loading(cluster).await
}

/// Waits until no offsets are pending, and the last stable offset of every replica is its end.
async fn wait_released(client: &Endpoint) -> Check {
    let (cluster, deadline) = (&client.cluster, Instant::now() + RELEASE_TIMEOUT);
    for key in cluster.producer_partitions() {
        for node in cluster.placement.replicas(key) {
            while let Some(replica) = cluster.network.partition(node, key)
                && replica.last_stable_offset() < replica.end_offset()
            {
                if Instant::now() > deadline {
                    let (stable, open) =
                        (replica.last_stable_offset(), replica.open_transactions());
                    return violated(
                        "released",
                        format!("{key} stays at {stable} on node {node}: {open:?}"),
                    );
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }
    for application in Application::all() {
        let Ok(offset) = timeout(RELEASE_TIMEOUT, client.fetch_offset(application)).await else {
            return violated(
                "released",
                format!("the offset of {application:?} stays pending"),
            );
        };
        client.history().final_offsets.insert(application, offset);
    }
    Ok(())
}

/// Reads all replicas after they have converged, and checks the history.
pub(crate) async fn check_history(cluster: &Cluster) -> Check {
    for key in cluster.producer_partitions() {
        reader::compare_replicas(cluster, key).await?;
    }
    let history = cluster.invariants.transactions();
    let committed = history
        .transactions
        .iter()
        .filter(|it| it.is_committed())
        .count();
    note!(
        cluster.trace,
        "transactions: {committed} of {} committed",
        history.transactions.len()
    );
    invariants::transactions::check(&history)
}
