//! Refuses the review of a change that can only fail, so that its form can still be corrected.
//!
//! The broker checks each change again. These checks cover what its plans do not.

use http::StatusCode;
use quipu_client::{NodeState, Schema, TimestampMs, TopicDescription};
use quipu_model::TopicName;
use quipu_notation::record_json::ParsedRecord;

use crate::{
    change::{Change, copy_of},
    error::{Error, Result},
    visit::Visit,
};

pub(crate) async fn check(visit: &Visit, change: &Change) -> Result<()> {
    match change {
        Change::CreateTopic(topic) => check_new_topic(visit, &topic.name).await,
        Change::TransferLeader {
            topic,
            partition,
            to,
        } => {
            let replicas = replicas(&visit.admin().describe_topic(topic).await?, *partition)?;
            ensure(replicas.contains(to), || {
                format!(
                    "node {to} has no replica of partition {partition}: choose one of {replicas:?}"
                )
            })
        }
        Change::Produce { topic, new } => check_record(visit, topic, &new.record).await,
        Change::CopyRecord {
            topic,
            partition,
            offset,
            to,
        } => {
            let record = copy_of(visit, topic, *partition, *offset, to).await?;
            check_record(visit, to, &record).await
        }
        Change::DeleteRecords {
            topic, partition, ..
        }
        | Change::ResetOffsets {
            topic, partition, ..
        } => check_leaders(&visit.admin().describe_topic(topic).await?, *partition),
        Change::PurgeQueue(queue) => {
            check_leaders(&visit.admin().describe_topic(&queue.topic).await?, None)
        }
        Change::RegisterSchema { subject, schema } => check_schema(visit, subject, schema).await,
        Change::AbortTransaction { id, started_at } => {
            let current = visit.client().transactions().describe(id).await?.started_at;
            ensure(current == Some(TimestampMs::new(*started_at)), || {
                format!("the transaction of {id} has ended meanwhile")
            })
        }
        Change::DrainNode(node) => check_drain(visit, *node).await,
        Change::CancelDrain(node) => draining(visit, *node).await.map(drop),
        Change::FinishDrain(node) => {
            let left = draining(visit, *node).await?.replicas;
            ensure(left == 0, || {
                format!("node {node} still has {left} replica(s): wait until they have moved")
            })
        }
        Change::Maintenance {
            node,
            is_starting: false,
        } => {
            let current = visit.client().operations().activity().await?.maintenance;
            ensure(current.contains(node), || {
                format!("node {node} is not in maintenance")
            })
        }
        _ => Ok(()),
    }
}

fn ensure(holds: bool, refusal: impl FnOnce() -> String) -> Result<()> {
    match holds {
        true => Ok(()),
        false => Err(Error::new(StatusCode::CONFLICT, refusal())),
    }
}

async fn check_new_topic(visit: &Visit, name: &str) -> Result<()> {
    let is_internal = TopicName::new(name).map_err(Error::invalid)?.is_internal();
    let states = visit.admin().describe_cluster().await?.states;
    let voters = || states.iter().filter(|it| it.metadata_voter);
    let missing = Vec::from_iter(voters().filter(|it| !it.reached).map(|it| it.id));
    ensure(
        missing.is_empty() || 2 * missing.len() < voters().count(),
        || {
            format!(
                "no topic can be created without a quorum: start the nodes {missing:?}, or restore the network"
            )
        },
    )?;
    // Whoever may not describe the name could not use the topic either.
    let exists = match visit.admin().describe_topic(name).await {
        Err(error) if error.is_unknown_resource() => false,
        described => described.map(|_| true)?,
    };
    ensure(!is_internal && !exists, || {
        format!("topic {name} already exists, or the cluster reserves its name: choose another one")
    })
}

fn replicas(topic: &TopicDescription, partition: u32) -> Result<Vec<u64>> {
    let found = topic.partitions.get(partition as usize);
    found.map(|it| it.replicas.clone()).ok_or_else(|| {
        let last = topic.partitions.len().saturating_sub(1);
        Error::not_found(format_args!(
            "the topic has no partition {partition}: choose one from 0 to {last}"
        ))
    })
}

/// The change would wait for such a partition until its request times out.
fn check_leaders(topic: &TopicDescription, only: Option<u32>) -> Result<()> {
    let mut selected = topic
        .partitions
        .iter()
        .filter(|it| only.is_none_or(|only| only == it.partition));
    match selected.find(|it| it.leader.is_none() && !it.damage.is_empty()) {
        Some(it) => Err(Error::unavailable(format_args!(
            "partition {} is unavailable: {}",
            it.partition, it.damage
        ))),
        None => Ok(()),
    }
}

async fn check_record(visit: &Visit, topic: &str, record: &ParsedRecord) -> Result<()> {
    let described = visit.admin().describe_topic(topic).await?;
    if let Some(partition) = record.partition {
        replicas(&described, partition)?;
        check_leaders(&described, Some(partition))?;
    }
    let config = described.topic.unwrap_or_default().config;
    let is_compacted = config
        .get("cleanup.policy")
        .is_some_and(|it| it.contains("compact"));
    ensure(record.key.is_some() || !is_compacted, || {
        format!("topic {topic} is compacted, so each record needs a key")
    })?;
    let parts = record.key.iter().chain(&record.value);
    let bytes: usize = parts.map(Vec::len).sum();
    let limit = config
        .get("max.message.bytes")
        .and_then(|it| it.parse().ok());
    let limit = limit.unwrap_or(usize::MAX);
    ensure(bytes < limit, || {
        format!(
            "the record has {bytes} bytes, and topic {topic} takes less than {limit}: shorten it, or raise max.message.bytes"
        )
    })
}

async fn check_schema(visit: &Visit, subject: &str, schema: &Schema) -> Result<()> {
    let problems = visit.client().schemas().check(subject, schema).await?;
    ensure(problems.is_empty(), || {
        format!("the subject refuses the schema: {}", problems.join("; "))
    })
}

async fn check_drain(visit: &Visit, node: u64) -> Result<()> {
    let admin = visit.admin();
    let (cluster, topics) = tokio::try_join!(admin.describe_cluster(), admin.list_topics(true))?;
    let staying = cluster
        .states
        .iter()
        .filter(|it| it.id != node && !it.draining);
    let staying = staying.count() as u32;
    let needed = topics
        .iter()
        .map(|it| it.replication_factor)
        .max()
        .unwrap_or(1);
    ensure(staying >= needed, || {
        format!(
            "node {node} cannot be drained: partitions have {needed} replica(s), and only {staying} other node(s) would remain. Add a node first"
        )
    })
}

async fn draining(visit: &Visit, node: u64) -> Result<NodeState> {
    let mut states = visit.admin().describe_cluster().await?.states.into_iter();
    let refusal = || {
        Error::new(
            StatusCode::CONFLICT,
            format_args!("node {node} is not being drained"),
        )
    };
    states
        .find(|it| it.id == node && it.draining)
        .ok_or_else(refusal)
}
