//! Stops a node that cannot learn what its client has popped, or cannot send it.

use std::time::Duration;

use quipu_broker::api::{AlterClusterConfigRequest, Session, redis::keyspace::Reply};
use quipu_metadata::MetadataImage;
use quipu_model::{NodeId, PartitionId};
use quipu_storage::io::Disk as _;
use tokio::time::{sleep, timeout};

use crate::{
    brokers::{
        client::Client,
        fronts::{in_time, insist},
    },
    cluster::CrashKind,
    invariants::{Check, violated},
    trace::note,
    workloads::keyspace::commands::{execute, numbers, pop_unsent},
};

/// The time in which a node starts and withdraws its pops.
const RETURN_TIMEOUT: Duration = Duration::from_secs(20);
/// Only a stop that waited for disk space would take longer.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// Longer than the timeout of a session of the keyspace.
const LONG_ABSENCE: Duration = Duration::from_secs(610);

/// Their pushes exceed the room of 4 MiB that a node reserves at first.
const LARGE_JOBS: usize = 70;
const LARGE_JOB_BYTES: usize = 48 << 10;
/// The default is too small for those jobs if the nodes have little memory.
const KEYSPACE_BYTES: usize = 16 << 20;

/// The ways to take two jobs. Only the first two can be undone.
const POPS: [&str; 4] = [
    "LPOP stop;LPOP stop",
    "LPOP stop 2",
    "LRANGE stop 0 1;LTRIM stop 2 -1",
    "EVAL return(redis.call('LPOP','stop',2)) 0",
];

pub(super) async fn check(client: &mut Client) -> Check {
    let cluster = client.cluster.clone();
    let fill = |it| execute(it, vec!["DEL stop".into(), "RPUSH stop 1 2 3".into()]);
    let (node, _) = insist(client, "RPUSH stop", fill).await;
    let pops = Vec::from_iter(client.rng.pick(&POPS).split(';').map(str::to_owned));
    let mut unsent = None;
    if client.rng.per_mille(400) {
        let session = client.until("progress", async |it: &mut Client| it.session(node));
        unsent = pop_unsent(session.await?, pops.clone())
            .await
            .unwrap_or(None);
    }
    // The messages of the node still arrive, but it gets no answers.
    for other in cluster.nodes.iter().filter(|it| **it != node) {
        cluster.network.block(*other, node);
    }
    if let Some((popped, broker)) = unsent.zip(cluster.broker(node)) {
        note!(cluster.trace, "LPOP stop on node {node} is not sent");
        broker.parts.api().give_back_to_redis(vec![popped]);
    } else {
        let popping = client.on(node, |it| execute(it, pops));
        let popped = timeout(Duration::from_secs(1), popping).await;
        note!(cluster.trace, "LPOP stop on node {node}: {popped:?}");
    }
    if client.rng.per_mille(500)
        && let Some(disk) = cluster.faulty_disk(node)
        && let Ok(free) = disk.free_bytes()
    {
        note!(cluster.trace, "node {node} has no space for its stop");
        // Without any capacity, the reserve of the store does not help.
        disk.set_capacity(*client.rng.pick(&[0, u64::MAX - free]));
    }
    stop(client, node).await?;
    cluster.free_disk_space(node);
    cluster.network.heal();
    read(client, "stop").await;
    if client.rng.per_mille(250) {
        note!(cluster.trace, "node {node} stays away");
        // A run without events would count as stalled on a busy machine.
        for _ in 0..60 {
            sleep(LONG_ABSENCE / 60).await;
            read(client, "stop").await;
        }
    }
    let left = read(client, "stop").await;
    let is_replaced = client.rng.per_mille(300);
    if is_replaced {
        insist(client, "SET stop", |it| {
            execute(it, vec!["MSET stop x stop:unreturned-list x".into()])
        })
        .await;
    }
    cluster.start(node).await;
    // The crash comes before, during or after the pushes.
    let max_pause_ms = *client.rng.pick(&[100, 5000]);
    client.pause(0..max_pause_ms).await;
    cluster
        .crash_and_restart(node, CrashKind::PowerLoss, Duration::ZERO)
        .await;
    sleep(RETURN_TIMEOUT).await;
    let jobs = match is_replaced {
        true => [read(client, "stop:unreturned-list-2").await, left].concat(),
        false => read(client, "stop").await,
    };
    match &[read(client, "stop:unreturned-replies").await, jobs].concat()[..] {
        [1, 2, 3] => Ok(()),
        jobs => violated(
            "returned",
            format!("the list has {jobs:?} after the stop of node {node}"),
        ),
    }
}

async fn stop(client: &Client, node: NodeId) -> Check {
    match timeout(STOP_TIMEOUT, client.cluster.stop(node)).await {
        Ok(_) => Ok(()),
        Err(_) => violated(
            "returned",
            format!("the stop of node {node} waits for space"),
        ),
    }
}

/// A node without any free space gives back the jobs that exceed its room, and stores the others.
pub(super) async fn check_full_disk(client: &mut Client) -> Check {
    let cluster = client.cluster.clone();
    let large = format!("RPUSH full {}", "x".repeat(LARGE_JOB_BYTES));
    insist(client, "DEL full", |it| {
        execute(it, vec!["DEL full".into()])
    })
    .await;
    let enlarge = async |it: Session| {
        let alter = AlterClusterConfigRequest {
            set: [(
                "quipu.keyspace.max.bytes".into(),
                KEYSPACE_BYTES.to_string(),
            )]
            .into(),
            ..AlterClusterConfigRequest::default()
        };
        it.operations().alter_config(alter).await
    };
    in_time("a larger keyspace", insist(client, "the limit", enlarge)).await?;
    for _ in 0..LARGE_JOBS {
        let pushing = insist(client, "RPUSH full", |it| execute(it, vec![large.clone()]));
        in_time("the push of a large job", pushing).await?;
    }
    let jobs = count(client).await;
    let leader = client.until("progress", async |it: &mut Client| {
        it.leader(MetadataImage::KEYS_TOPIC, PartitionId::new(0))
            .await
    });
    let leader = leader.await?;
    let node = *cluster
        .nodes
        .iter()
        .find(|it| **it != leader)
        .unwrap_or(&leader);
    let Some((disk, broker)) = cluster.faulty_disk(node).zip(cluster.broker(node)) else {
        return violated("progress", format!("node {node} is down"));
    };
    let mut unsent = Vec::new();
    let ending = loop {
        let popping = async { pop_unsent(client.session(node)?, vec!["LPOP full".into()]).await };
        match popping.await {
            Ok(Some(popped)) => unsent.push(popped),
            ending => break ending.map(drop),
        }
        disk.set_capacity(0);
    };
    note!(
        cluster.trace,
        "node {node} has {} unsent jobs: {ending:?}",
        unsent.len()
    );
    for other in cluster.nodes.iter().filter(|it| **it != node) {
        cluster.network.block(*other, node);
    }
    broker.parts.api().give_back_to_redis(unsent);
    stop(client, node).await?;
    cluster.free_disk_space(node);
    cluster.network.heal();
    cluster.start(node).await;
    let returning = async {
        while count(client).await != jobs {
            sleep(Duration::from_secs(1)).await;
        }
    };
    in_time("the return of the jobs of a full disk", returning).await
}

async fn count(client: &mut Client) -> Reply {
    let count = |it| execute(it, vec!["LLEN full".into()]);
    insist(client, "LLEN full", count).await.1
}

async fn read(client: &mut Client, key: &'static str) -> Vec<usize> {
    let read = move |it| execute(it, vec![format!("LRANGE {key} 0 -1")]);
    let jobs = numbers(&insist(client, "LRANGE stop", read).await.1);
    note!(client.cluster.trace, "the list {key} has {jobs:?}");
    jobs
}
