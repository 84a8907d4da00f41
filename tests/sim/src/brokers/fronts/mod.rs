//! Runs the model of one front on whole brokers, and accounts for every confirmed message.
//!
//! [`amqp`], [`sqs`] and [`streams`] list their checks.

mod amqp;
mod sqs;
mod streams;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use clap::ValueEnum;
use futures::future::join_all;
use quipu_broker::api::Session;
use quipu_model::{NodeId, PartitionId};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    PROGRESS_TIMEOUT,
    client::{Client, Result},
    operator::{shuffled_nodes, wait_for_nodes},
};
use crate::{
    cluster::Cluster,
    invariants::{Check, violated},
    rng::Rng,
    trace::note,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Front {
    Amqp,
    Sqs,
    Streams,
}

/// Starts the clients of a front, awaits the faults, and checks the results.
pub(crate) async fn run(
    cluster: &Cluster,
    seed: u64,
    front: Front,
    faults: impl Future<Output = ()>,
) -> Check {
    let mut client = Client {
        cluster: cluster.clone(),
        rng: Rng::stream(seed, 91_000),
    };
    // With wrong clocks, a time to live can have any length, which excuses some losses.
    cluster.steps_clocks.store(seed % 4 == 1, Relaxed);
    wait_for_nodes(&mut client).await?;
    let mover = client.fork();
    let disturbing = async {
        let moving = tokio::spawn(move_partitions(mover));
        faults.await;
        moving.abort();
        for node in &cluster.nodes {
            cluster.set_clock_skew(*node, 0);
        }
        join_all(cluster.nodes.iter().map(|node| cluster.start(*node))).await;
    };
    match front {
        Front::Amqp => Box::pin(amqp::run(&mut client, disturbing)).await,
        Front::Sqs => Box::pin(sqs::run(&mut client, disturbing)).await,
        Front::Streams => Box::pin(streams::run(&mut client, disturbing)).await,
    }
}

/// Moves the partitions of the front. The state of a queue or a stream follows its topic.
async fn move_partitions(mut client: Client) {
    loop {
        client.pause(2000..15_000).await;
        let node = client.any_node();
        let listed = client.session(node).and_then(|it| it.topics().list());
        let mut names: Vec<_> = listed
            .iter()
            .flatten()
            .map(|it| it.name.to_string())
            .collect();
        names.retain(|it| !it.starts_with("__"));
        names.extend(["__amqp_topology", "__redis_keys"].map(str::to_owned));
        let (name, nodes) = (client.rng.pick(&names), shuffled_nodes(&mut client));
        let replicas = &nodes[..3];
        let moving = client.on(node, |session| async move {
            let partition = PartitionId::new(0);
            session.cluster().reassign(name, partition, replicas).await
        });
        let moved = moving.await;
        note!(
            client.cluster.trace,
            "MOVE {name} to {replicas:?}: {moved:?}"
        );
    }
}

/// Set when the faults have ended. Clients then complete their rounds, and fail no delivery.
#[derive(Clone, Debug, Default)]
struct Ending(Arc<AtomicBool>);

impl Ending {
    fn has_begun(&self) -> bool {
        self.0.load(Relaxed)
    }

    /// Waits for the clients that add work.
    async fn begin(&self, sources: JoinSet<()>) -> Check {
        self.0.store(true, Relaxed);
        match timeout(2 * PROGRESS_TIMEOUT, sources.join_all()).await {
            Ok(_) => Ok(()),
            Err(_) => violated("progress", "a client cannot end its round".to_owned()),
        }
    }
}

/// Repeats a request on random nodes until it succeeds. Returns the last node too.
async fn insist<T, F>(
    client: &mut Client,
    subject: &str,
    request: impl Fn(Session) -> F,
) -> (NodeId, T)
where
    F: Future<Output = Result<T>>,
{
    loop {
        let node = client.any_node();
        match client.on(node, &request).await {
            Ok(reply) => {
                note!(client.cluster.trace, "{subject} on node {node}: done");
                return (node, reply);
            }
            Err(error) => note!(client.cluster.trace, "{subject} on node {node}: {error}"),
        }
        sleep(Duration::from_millis(300)).await;
    }
}

/// Fails if a step on a cluster without faults does not end.
async fn in_time<T>(subject: &str, step: impl Future<Output = T>) -> Check {
    match timeout(PROGRESS_TIMEOUT, step).await {
        Ok(_) => Ok(()),
        Err(_) => violated("progress", format!("{subject} does not end")),
    }
}
