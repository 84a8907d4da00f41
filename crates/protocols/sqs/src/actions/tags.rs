//! The tags of queues. Each tag is a label.

use std::collections::HashMap;

use serde_json::{Value, json};

use crate::{
    error::{Result, invalid, missing},
    params::Params,
    queue::{Caller, Queue, label},
    rights::Rights,
    wire::unless_empty,
};

const PREFIX: &str = "tag.";
const MAX_TAGS: usize = 50;

fn setting(key: &str) -> String {
    label(PREFIX) + key
}

fn check_count(count: usize) -> Result<()> {
    match count > MAX_TAGS {
        true => Err(invalid(format!(
            "the queue would have {count} tags: use at most {MAX_TAGS}"
        ))),
        false => Ok(()),
    }
}

/// Returns the settings for the tags of a request.
pub(super) fn parse(params: Params<'_>) -> Result<HashMap<String, String>> {
    let mut tags = params.text_map("Tags")?;
    // `CreateQueue` spells the parameter in lowercase.
    tags.extend(params.text_map("tags")?);
    check_count(tags.len())?;
    let settings =
        tags.into_iter().map(
            |(key, value)| match (key.chars().count(), value.chars().count()) {
                (1..=128, 0..=256) => Ok((setting(key), value.to_owned())),
                _ => Err(invalid(
                    "a tag needs a key of 1 to 128 characters and a value of at most 256",
                )),
            },
        );
    settings.collect()
}

pub(super) async fn add(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let (queue, tags) = (caller.queue(params, Rights::CONFIGURE)?, parse(params)?);
    if tags.is_empty() {
        return Err(missing("Tags"));
    }
    store(caller, &queue, tags).await?;
    Ok(Value::Null)
}

/// Gives an existing queue the tags of `CreateQueue`. That needs no right if it has them already.
pub(super) async fn add_missing(caller: &Caller, queue: &Queue, params: Params<'_>) -> Result<()> {
    let mut tags = parse(params)?;
    tags.retain(|name, value| queue.settings.get(name) != Some(value));
    if tags.is_empty() {
        return Ok(());
    }
    Rights::CONFIGURE.check(&caller.session, &queue.id)?;
    store(caller, queue, tags).await
}

async fn store(caller: &Caller, queue: &Queue, tags: HashMap<String, String>) -> Result<()> {
    let added = tags
        .keys()
        .filter(|it| !queue.settings.contains_key(*it))
        .count();
    check_count(queue.labels(PREFIX).len() + added)?;
    caller.alter(queue, tags, Vec::new()).await
}

pub(super) async fn remove(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let queue = caller.queue(params, Rights::CONFIGURE)?;
    let settings: Vec<_> = params
        .text_list("TagKeys")?
        .into_iter()
        .map(setting)
        .collect();
    if settings.is_empty() {
        return Err(invalid("TagKeys is empty: name the tags to remove"));
    }
    caller.alter(&queue, HashMap::new(), settings).await?;
    Ok(Value::Null)
}

pub(super) fn list(caller: &Caller, params: Params<'_>) -> Result<Value> {
    Ok(json!({"Tags": unless_empty(caller.queue(params, Rights::DESCRIBE)?.labels(PREFIX))}))
}
