//! The parts of a bundle about topics, groups, queues and transactions.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use futures::{StreamExt, future::LocalBoxFuture, stream};
use quipu_client::{Client, PartitionExtent, Queue, QueueName, Topic};
use quipu_notation::Owners;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::{
    redact,
    section::{Section, fields, time},
};

const MAX_CONCURRENT_REQUESTS: usize = 32;

pub(super) fn sections(client: &Client, timeout: Duration) -> Vec<Section<'_>> {
    vec![
        ("topics", Box::pin(topics(client, timeout))),
        ("groups", Box::pin(groups(client, timeout))),
        ("queues", Box::pin(queues(client, timeout))),
        ("open_transactions", Box::pin(transactions(client))),
    ]
}

/// An item of a list, and the request for its details.
type Item<'a> = (Value, LocalBoxFuture<'a, Result<Value>>);

/// Adds the details to each item, or the reason why they are missing. All requests together take at
/// most twice the timeout, however many of them wait for a node that is down.
async fn with_details(items: Vec<Item<'_>>, timeout: Duration) -> Value {
    let deadline = Instant::now() + 2 * timeout;
    let reads = stream::iter(items).map(|(mut item, read)| async move {
        match timeout_at(deadline, read).await {
            Ok(Ok(details)) => item["details"] = details,
            Ok(Err(error)) => item["missing"] = error.to_string().into(),
            Err(_) => item["missing"] = "the time was used up: raise --timeout".into(),
        }
        item
    });
    let items: Vec<_> = reads.buffered(MAX_CONCURRENT_REQUESTS).collect().await;
    items.into()
}

async fn topics(client: &Client, timeout: Duration) -> Result<Value> {
    let topics = client.admin().list_topics(true).await?;
    let owners = Owners::read(client).await?;
    let mut items: Vec<Item<'_>> = Vec::new();
    for it in &topics {
        let mut topic = fields!(it; name, id, partitions, replication_factor);
        topic["settings"] = json!(BTreeMap::from_iter(&it.config));
        let topic = owners.add_to(&it.name, topic);
        items.push((topic, Box::pin(partitions(client, it))));
    }
    Ok(with_details(items, timeout).await)
}

async fn partitions(client: &Client, topic: &Topic) -> Result<Value> {
    let described = client.admin().describe_topic(&topic.name).await?;
    let partitions = described.partitions.iter().map(|it| {
        let mut partition = fields!(it; partition, leader_epoch, replicas, lagging, leaving,
            joining, damage);
        let extent = PartitionExtent::of(it);
        partition["log_start_offset"] = extent.map(|it| it.start.get()).into();
        partition["high_watermark"] = extent.map(|it| it.end.get()).into();
        partition["size_bytes"] = extent.map(|it| it.size_bytes).into();
        partition["leader"] = it.leader.as_ref().map(|node| node.id).into();
        partition
    });
    Ok(partitions.collect())
}

async fn groups(client: &Client, timeout: Duration) -> Result<Value> {
    let groups = client.admin().list_groups().await?;
    let mut items: Vec<Item<'_>> = Vec::new();
    for it in &groups {
        let mut listed = fields!(it; group, state, members);
        listed["kind"] = it.kind().as_str_name().into();
        items.push((listed, Box::pin(group(client, &it.group))));
    }
    Ok(with_details(items, timeout).await)
}

/// The metadata of an offset is left out, because it belongs to the application.
async fn group(client: &Client, name: &str) -> Result<Value> {
    let group = client.admin().describe_group(name).await?;
    let offsets = client.admin().list_group_offsets(name).await?;
    let members = group.members.iter().map(|it| {
        let mut member = fields!(it; id, instance_id, client_id, rack, epoch);
        let owned = it.owned.iter();
        member["owned"] = owned.map(|it| fields!(it; topic, partitions)).collect();
        member
    });
    let offsets = offsets.iter().map(|it| {
        let mut offset = fields!(it; topic, partition);
        offset["offset"] = it.offset.get().into();
        offset["time"] = time(it.committed_at.get());
        offset
    });
    let mut object = fields!(group; epoch, assignor);
    object["coordinator"] = group.coordinator.as_ref().map(|node| node.id).into();
    (object["members"], object["offsets"]) = (members.collect(), offsets.collect());
    Ok(object)
}

async fn queues(client: &Client, timeout: Duration) -> Result<Value> {
    let mut items: Vec<Item<'_>> = Vec::new();
    for it in Queue::list(client).await? {
        let (name, length) = (it.queue.unwrap_or_default(), it.length.unwrap_or_default());
        let mut queue = fields!(name; topic, group);
        queue["length"] = fields!(length; waiting, locked, delayed, dead);
        items.push((queue, Box::pin(queue_settings(client, name))));
    }
    Ok(with_details(items, timeout).await)
}

async fn queue_settings(client: &Client, name: QueueName) -> Result<Value> {
    let queue = Queue::with_group(client, &name.topic, &name.group);
    let settings = queue.describe().await?.settings;
    let shown = settings.iter();
    let shown = shown.map(|(name, value)| (name, redact::queue_setting(name, value)));
    Ok(json!(BTreeMap::from_iter(shown)))
}

async fn transactions(client: &Client) -> Result<Value> {
    let open = client.transactions().open().await?;
    let open = open.iter().map(|it| {
        let mut object = fields!(it; topic, partition);
        object["first_offset"] = it.first_offset.get().into();
        object["producer_id"] = it.producer.id.get().into();
        object["last_write"] = time(it.last_write.get());
        object
    });
    Ok(open.collect())
}
