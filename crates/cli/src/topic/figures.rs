//! Finds the offsets and sizes of partitions that are on other nodes than the broker that answers.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use futures::future::join_all;
use quipu_client::{Client, PartitionDescription, TopicDescription};

use crate::connect::ConnectArgs;

/// A description is most needed while a node is down, so it must not wait long for one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Describes a topic. A broker reports zeros for a partition of which it has no replica, so the
/// leaders of such partitions supply the figures.
pub(super) async fn describe(
    connect: &ConnectArgs,
    client: &Client,
    name: &str,
) -> Result<TopicDescription> {
    let mut description = client.admin().describe_topic(name).await?;
    let nodes = client.admin().describe_cluster().await?.nodes.len();
    let may_be_elsewhere = |it: &PartitionDescription| {
        it.replicas.len() < nodes && it.high_watermark == 0 && it.size_bytes == 0
    };
    let mut by_leader = BTreeMap::<_, Vec<_>>::new();
    for partition in &mut description.partitions {
        if may_be_elsewhere(partition)
            && let Some(leader) = partition.leader.clone()
        {
            let key = (leader.id, leader.address);
            by_leader.entry(key).or_default().push(partition);
        }
    }
    let requests = by_leader.keys().map(|it| describe_at(connect, &it.1, name));
    let responses = join_all(requests).await;
    for (((leader, _), partitions), response) in by_leader.into_iter().zip(responses) {
        match response {
            Ok(theirs) => partitions.into_iter().for_each(|it| fill(it, &theirs)),
            Err(error) => eprintln!(
                "warning: the partitions that node {leader} leads can wrongly appear empty: {error:#}"
            ),
        }
    }
    Ok(description)
}

async fn describe_at(connect: &ConnectArgs, address: &str, name: &str) -> Result<TopicDescription> {
    let at_leader = ConnectArgs {
        broker: address.to_owned(),
        ..connect.clone()
    };
    let describing = async {
        let client = at_leader.connect().await?;
        Ok(client.admin().describe_topic(name).await?)
    };
    let described = tokio::time::timeout(LEADER_TIMEOUT, describing).await;
    described.with_context(|| format!("{address} does not respond"))?
}

fn fill(partition: &mut PartitionDescription, at_leader: &TopicDescription) {
    if let Some(theirs) = at_leader.partitions.get(partition.partition as usize) {
        partition.log_start_offset = theirs.log_start_offset;
        partition.high_watermark = theirs.high_watermark;
        partition.size_bytes = theirs.size_bytes;
    }
}
