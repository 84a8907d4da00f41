//! `CreateQueue`, `PurgeQueue` and `DeleteQueue`.

use quipu_broker::api::{NewQueue, Ownership, QueueName, Role};
use serde_json::{Value, json};

use super::tags;
use crate::{
    attributes::Changes,
    error::{Code, Result, invalid},
    params::{IDENTIFIER_RULE, Params, is_identifier},
    queue::{Caller, FIFO_SUFFIX, Queue},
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
    let requested = Changes::parse(caller, name, is_fifo, &given)?;
    match found {
        Some(queue) => {
            caller.check_region(&queue, Code::QueueNameExists)?;
            check_same(caller, &queue, is_fifo, &requested)?;
            tags::add_missing(caller, &queue, params).await?;
        }
        None => {
            let topics = caller.session.topics();
            if let Ok((topic, _)) = topics.describe_topic(name)
                && !topics.may_claim(&topic, Role::SqsQueue)
            {
                requested.check_foreign_topic(&topic)?;
            }
            let mut changes = Changes::for_new_queue(caller, name, is_fifo, given)?;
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
    session.topics().check_create(name)?;
    let new = NewQueue {
        // Deduplication works within a partition, so `num.partitions` must not apply.
        partitions: Some(1),
        topic_settings: changes.topic,
        settings: changes.group,
        owner: Some(Ownership::new(Role::SqsQueue, name)),
        ..NewQueue::default()
    };
    Ok(session.queues().create_queue(&id, new).await?)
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
    if queue.owns_topic {
        Rights::DELETE_TOPIC.check(session, &queue.id)?;
    }
    session.queues().delete_queue(&queue.id).await?;
    Ok(Value::Null)
}
