//! Completes the offsets and sizes that a broker could not get from the leaders.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result};
use futures::future::join_all;
use quipu_client::{Client, PartitionDescription, PartitionExtent, TopicDescription};

use crate::connect::ConnectArgs;

/// A description is most needed while a node is down, so only `--timeout` makes it wait long.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// The beginning of the state of a partition whose leader has not answered.
const UNKNOWN: &str = "the offsets and the size are unknown";

/// Describes a topic. A broker waits only briefly for the leaders, so this asks them for the
/// figures that it lacks.
pub(super) async fn describe(
    connect: &ConnectArgs,
    client: &Client,
    name: &str,
) -> Result<TopicDescription> {
    let mut description = client.admin().describe_topic(name).await?;
    let mut by_leader = BTreeMap::<_, Vec<_>>::new();
    for partition in &mut description.partitions {
        if PartitionExtent::of(partition).is_none()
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
            Err(error) => {
                eprintln!("warning: the figures of node {leader} are missing: {error:#}");
                for partition in partitions.into_iter().filter(|it| it.damage.is_empty()) {
                    partition.damage = format!("{UNKNOWN}: node {leader} does not respond");
                }
            }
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
    let time = connect.timeout.unwrap_or(LEADER_TIMEOUT);
    let described = tokio::time::timeout(time, describing).await;
    described.with_context(|| format!("{address} does not respond"))?
}

fn fill(partition: &mut PartitionDescription, at_leader: &TopicDescription) {
    if let Some(theirs) = at_leader.partitions.get(partition.partition as usize) {
        partition.log_start_offset = theirs.log_start_offset;
        partition.high_watermark = theirs.high_watermark;
        partition.size_bytes = theirs.size_bytes;
        if partition.damage.is_empty() || partition.damage.starts_with(UNKNOWN) {
            partition.damage.clone_from(&theirs.damage);
        }
    }
}
