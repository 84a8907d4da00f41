//! The actions that return the URLs of queues.

use quipu_broker::api::QueueName;
use serde_json::{Value, json};

use crate::{
    error::{Code, Result},
    params::Params,
    queue::{Caller, Queue},
    rights::Rights,
    wire::unless_empty,
};

const MAX_RESULTS: u64 = 1000;

pub(super) fn url(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let queue = caller.queue_named(params.required("QueueName")?, Rights::FIND)?;
    caller.check_region(&queue, Code::QueueDoesNotExist)?;
    Ok(json!({"QueueUrl": caller.url(queue.name())}))
}

pub(super) fn queues(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let prefix = params.text("QueueNamePrefix")?.unwrap_or_default();
    let (urls, token) = page(caller, params, |queue| {
        queue.name().starts_with(prefix) && caller.other_region_of(queue).is_none()
    })?;
    Ok(json!({"QueueUrls": unless_empty(urls), "NextToken": token}))
}

pub(super) fn dead_letter_sources(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let target = caller.queue(params, Rights::DESCRIBE)?;
    let (urls, token) = page(caller, params, |queue| {
        queue.dead_letter_topic(caller).as_deref() == Some(target.name())
    })?;
    Ok(json!({"queueUrls": urls, "NextToken": token}))
}

/// Returns the URLs of matching queues, and the name with which the next page starts.
fn page(
    caller: &Caller,
    params: Params<'_>,
    matches: impl Fn(&Queue) -> bool,
) -> Result<(Vec<String>, Option<String>)> {
    let max = params.number("MaxResults", 1..=MAX_RESULTS)?;
    let first = params.text("NextToken")?.unwrap_or_default();
    let topics = caller.session.topics().list()?;
    let is_visible = |name| {
        QueueName::new(name, "").is_ok_and(|id| {
            [Rights::SEND, Rights::DESCRIBE]
                .iter()
                .any(|it| it.are_held(&caller.session, &id))
        })
    };
    let mut names = topics
        .iter()
        .map(|topic| topic.name.as_str())
        .filter(|name| *name >= first && is_visible(*name))
        .filter(|name| {
            caller
                .queue_named(name, Rights::FIND)
                .is_ok_and(|it| matches(&it))
        });
    let urls = names
        .by_ref()
        .take(max.unwrap_or(MAX_RESULTS) as usize)
        .map(|name| caller.url(name))
        .collect();
    let next = max.and(names.next()).map(str::to_owned);
    // The list is incomplete if the access key was removed in the meantime.
    caller.session.caller().check_authenticated()?;
    Ok((urls, next))
}
