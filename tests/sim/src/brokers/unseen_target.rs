//! Lets a node lead a partition while it knows only a target that another move has replaced.

use std::time::Duration;

use quipu_model::{NodeId, PartitionKey};
use tokio::time::{sleep, timeout};

use super::{
    POLL_INTERVAL,
    client::{Client, Result},
    node::INITIAL_VOTERS,
    operator::{any_partition, reassign, shuffled_nodes},
};
use crate::{cluster::Cluster, trace::note};

const MOVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than the time between two steps of a move.
const STEP_INTERVAL: Duration = Duration::from_millis(2);

/// Gives a moving partition a second target, while two nodes of the first one receive no metadata.
pub(super) async fn change(client: &mut Client) -> Result<()> {
    let (name, partition) = any_partition(client)?;
    let mut nodes = shuffled_nodes(client);
    // The metadata cannot change without two of its voters.
    nodes.sort_by_key(|it| it.get() <= INITIAL_VOTERS);
    let [leading, leaving, staying, arriving, ..] = nodes[..] else {
        return Ok(());
    };
    let (topic, _) = client.session(staying)?.topics().describe_topic(name)?;
    let (cluster, topic) = (client.cluster.clone(), topic.id);
    let key = PartitionKey { topic, partition };

    let (first, second) = ([leading, leaving, staying], [leading, staying, arriving]);
    reassign(client, staying, name, partition, &first).await?;
    // Faults can prevent this step and the transfer.
    let _ = timeout(MOVE_TIMEOUT, have_joined(&cluster, key, [leading, leaving])).await;
    note!(cluster.trace, "NO METADATA for {leading} and {leaving}");
    cluster.network.withhold_metadata(&[leading, leaving]);
    let changed = reassign(client, staying, name, partition, &second).await;
    let _ = timeout(MOVE_TIMEOUT, transfer(&cluster, key, leaving, leading)).await;
    client.pause(2000..15_000).await;
    cluster.network.withhold_metadata(&[]);
    changed
}

async fn have_joined(cluster: &Cluster, key: PartitionKey, nodes: [NodeId; 2]) {
    while !nodes.iter().all(|it| is_member(cluster, key, *it)) {
        sleep(STEP_INTERVAL).await;
    }
}

/// Waits until the second move has removed `leaving`. The brokers prefer no leader whose metadata
/// lags, but an election can choose one.
async fn transfer(cluster: &Cluster, key: PartitionKey, leaving: NodeId, leading: NodeId) {
    loop {
        sleep(POLL_INTERVAL).await;
        if let Some((_, leader)) = cluster.leader(key)
            && !is_member(cluster, key, leaving)
        {
            // The leader has yet to record the end of the move.
            sleep(POLL_INTERVAL * 5).await;
            let result = leader.transfer_leader(leading, MOVE_TIMEOUT).await;
            return note!(cluster.trace, "TRANSFER to {leading}: {result:?}");
        }
    }
}

fn is_member(cluster: &Cluster, key: PartitionKey, node: NodeId) -> bool {
    cluster.leader(key).is_some_and(|(_, leader)| {
        let members = leader.members().borrow().clone();
        members.voters.contains(&node) || members.learners.contains(&node)
    })
}
