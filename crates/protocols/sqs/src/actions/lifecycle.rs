//! `CreateQueue`, `PurgeQueue` and `DeleteQueue`.

use std::collections::HashMap;

use quipu_broker::{
    Reason,
    api::{NewQueue, NewTopic, QueueName},
};
use serde_json::{Value, json};

use super::tags;
use crate::{
    attributes::Changes,
    error::{Code, Result, invalid},
    params::{IDENTIFIER_RULE, Params, is_identifier},
    queue::{Caller, FIFO_SUFFIX, OWNED_TOPIC, Queue, label},
    rights::Rights,
};

const MAX_NAME_BYTES: usize = 80;

pub(super) async fn create(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let name = params.text("QueueName")?.unwrap_or_default();
    let given = params.text_map("Attributes")?;
    let is_fifo = given
        .get("FifoQueue")
        .is_some_and(|it| it.eq_ignore_ascii_case("true"));
    check_name(name, is_fifo)?;
    let found = match caller.queue_named(name, Rights::FIND) {
        Err(error) if error.code == Code::QueueDoesNotExist => None,
        found => Some(found?),
    };
    let requested = Changes::parse(caller, is_fifo, &given)?;
    match found {
        Some(queue) => check_same(caller, &queue, is_fifo, &requested)?,
        None => {
            if let Ok((topic, _)) = caller.session.topics().describe_topic(name) {
                requested.check_foreign_topic(&topic)?;
            }
            let mut changes = Changes::for_new_queue(caller, is_fifo, given)?;
            changes.group.extend(tags::parse(params)?);
            create_new(caller, name, changes).await?;
        }
    }
    Ok(json!({"QueueUrl": caller.url(name)}))
}

fn check_name(name: &str, is_fifo: bool) -> Result<()> {
    let stem = name.strip_suffix(FIFO_SUFFIX);
    if !is_identifier(stem.unwrap_or(name)) || name.len() > MAX_NAME_BYTES {
        return Err(invalid(format!(
            "the queue name is invalid: {IDENTIFIER_RULE}"
        )));
    }
    if stem.is_some() != is_fifo {
        return Err(invalid(
            "a FIFO queue needs both FifoQueue=true and a name that ends in .fifo",
        ));
    }
    Ok(())
}

fn check_same(caller: &Caller, queue: &Queue, is_fifo: bool, requested: &Changes) -> Result<()> {
    let current = queue.attributes(caller);
    let different = requested
        .attributes
        .iter()
        .find(|(name, value)| current.get(*name) != Some(value));
    let attribute = match different {
        Some((name, _)) => name,
        None if queue.is_fifo() != is_fifo => "FifoQueue",
        None => return Ok(()),
    };
    Err(Code::QueueNameExists.error(format!(
        "queue {} exists with another value of {attribute}",
        queue.name()
    )))
}

async fn create_new(caller: &Caller, name: &str, changes: Changes) -> Result<()> {
    let (session, id) = (&caller.session, QueueName::new(name, "")?);
    Rights::CONFIGURE.check(session, &id)?;
    let mut settings = changes.group;
    // Invalid settings must not leave a topic behind.
    session
        .share_groups()
        .alter_group(&id.group, settings.clone(), Vec::new(), true)
        .await?;
    let topic = NewTopic {
        name: name.to_owned(),
        // Deduplication works within a partition, so `num.partitions` must not apply.
        partitions: Some(1),
        replication_factor: None,
        placement: Vec::new(),
        settings: changes.topic,
    };
    let created = match session.topics().create_topic(topic).await {
        Err(error) if error.reason == Reason::TopicAlreadyExists => None,
        created => Some(created?.id),
    };
    settings.extend(created.map(|topic| (label(OWNED_TOPIC), topic.to_string())));
    session
        .queues()
        .create_queue(
            &id,
            NewQueue {
                settings: settings.clone(),
                ..NewQueue::default()
            },
        )
        .await?;
    // The labels of an earlier queue remain if its topic was deleted through another protocol.
    let queue = caller.queue_named(name, Rights::FIND)?;
    let stale: Vec<_> = queue
        .labels("")
        .into_keys()
        .map(label)
        .filter(|it| !settings.contains_key(it))
        .collect();
    if created.is_some() && !stale.is_empty() {
        caller.alter(&queue, HashMap::new(), stale).await?;
    }
    Ok(())
}

pub(super) async fn purge(caller: &Caller, params: Params<'_>) -> Result<Value> {
    caller
        .session
        .queues()
        .purge_queue(&caller.queue(params, Rights::RECEIVE)?.id)
        .await?;
    Ok(Value::Null)
}

pub(super) async fn delete(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let (session, queue) = (&caller.session, caller.queue(params, Rights::DELETE)?);
    if !queue.owns_topic() {
        session.queues().delete_queue(&queue.id).await?;
        return Ok(Value::Null);
    }
    Rights::DELETE_TOPIC.check(session, &queue.id)?;
    // The topic goes first. If it survived a failure, a new queue would deliver its records again.
    session.topics().delete_topic(queue.name()).await?;
    let is_group_shared = session.queues().has_queues(&queue.id.group);
    // The broker marks a queue with a setting whose name ends in the id of the topic.
    let (prefix, topic) = (label(""), queue.topic.id.to_string());
    let mut obsolete: Vec<_> = queue.settings.keys().cloned().collect();
    obsolete.retain(|it| !is_group_shared || it.starts_with(&prefix) || it.ends_with(&topic));
    caller.alter(&queue, HashMap::new(), obsolete).await?;
    Ok(Value::Null)
}
