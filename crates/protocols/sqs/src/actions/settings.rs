//! `GetQueueAttributes` and `SetQueueAttributes`.

use std::collections::BTreeMap;

use quipu_broker::api::NewQueue;
use serde_json::{Value, json};

use crate::{
    attributes::Changes,
    error::{Code, Result},
    params::Params,
    queue::{Caller, Queue},
    rights::Rights,
    wire::unless_empty,
};

const COUNTS: [&str; 3] = [
    "ApproximateNumberOfMessages",
    "ApproximateNumberOfMessagesNotVisible",
    "ApproximateNumberOfMessagesDelayed",
];

pub(super) async fn get(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let queue = caller.queue(params, Rights::DESCRIBE)?;
    let names = params.text_list("AttributeNames")?;
    let is_wanted = |name: &str| names.contains(&"All") || names.contains(&name);
    let mut attributes = queue.attributes(caller);
    if COUNTS.into_iter().any(is_wanted) {
        let length = caller.session.queues().queue_length(&queue.id).await?;
        let counts = [length.waiting, length.locked, length.delayed].map(|it| it.to_string());
        attributes.extend(COUNTS.into_iter().zip(counts));
    }
    if let Some(name) = names
        .iter()
        .find(|it| **it != "All" && !attributes.contains_key(**it))
    {
        return Err(
            Code::InvalidAttributeName.error(format!("queues have no attribute {name:.80}"))
        );
    }
    attributes.retain(|name, value| is_wanted(name) && !value.is_empty());
    Ok(json!({"Attributes": unless_empty(attributes)}))
}

pub(super) async fn set(caller: &Caller, params: Params<'_>) -> Result<Value> {
    change(
        caller,
        &caller.queue(params, Rights::CONFIGURE)?,
        params.text_map("Attributes")?,
    )
    .await
}

pub(super) async fn change(
    caller: &Caller,
    queue: &Queue,
    given: BTreeMap<&str, &str>,
) -> Result<Value> {
    let changes = Changes::parse(caller, queue.name(), queue.is_fifo(), &given)?;
    if !queue.owns_topic {
        changes.check_foreign_topic(&queue.topic)?;
    } else if !changes.topic.is_empty() {
        Rights::CONFIGURE_TOPIC.check(&caller.session, &queue.id)?;
    }
    // Use `create_queue`, because it checks the settings against the topic. Changing the group's
    // settings directly would skip that check.
    caller
        .session
        .queues()
        .create_queue(
            &queue.id,
            NewQueue {
                settings: changes.group,
                ..NewQueue::default()
            },
        )
        .await?;
    if queue.owns_topic && !changes.topic.is_empty() {
        caller
            .session
            .topics()
            .alter_topic(queue.name(), changes.topic, Vec::new())
            .await?;
    }
    Ok(Value::Null)
}
