//! The 23 actions of SQS.

mod batch;
mod lifecycle;
mod listing;
mod moves;
mod permissions;
mod receive;
mod send;
mod settings;
mod settle;
mod tags;

use quipu_broker::api::MemoryPermit;
use serde_json::Value;

use self::settle::Intent;
use crate::{
    error::{Code, Result},
    move_task::Movers,
    params::Params,
    queue::Caller,
};

/// Returns whether an action has several steps, and must continue if its client disconnects.
pub(crate) fn must_complete(action: &str) -> bool {
    matches!(
        action,
        "CreateQueue" | "DeleteQueue" | "SetQueueAttributes" | "StartMessageMoveTask"
    )
}

fn changes_metadata(action: &str) -> bool {
    matches!(
        action,
        "AddPermission"
            | "CreateQueue"
            | "DeleteQueue"
            | "RemovePermission"
            | "SetQueueAttributes"
            | "StartMessageMoveTask"
            | "TagQueue"
            | "UntagQueue"
    )
}

/// Returns the result of an action, and the memory of the messages in it.
pub(crate) async fn perform(
    caller: &Caller,
    movers: &Movers,
    action: &str,
    params: Params<'_>,
) -> Result<(Value, Option<MemoryPermit>)> {
    if changes_metadata(action) {
        // A node that has paused would decide by a queue that is gone.
        caller.session.queues().catch_up().await?;
    }
    let result = match action {
        "AddPermission" => permissions::add(caller, params).await,
        "CancelMessageMoveTask" => moves::cancel(caller, params).await,
        "ChangeMessageVisibility" => settle::one(caller, params, Intent::ChangeVisibility).await,
        "ChangeMessageVisibilityBatch" => {
            settle::batch(caller, params, Intent::ChangeVisibility).await
        }
        "CreateQueue" => lifecycle::create(caller, params).await,
        "DeleteMessage" => settle::one(caller, params, Intent::Delete).await,
        "DeleteMessageBatch" => settle::batch(caller, params, Intent::Delete).await,
        "DeleteQueue" => lifecycle::delete(caller, params).await,
        "GetQueueAttributes" => settings::get(caller, params).await,
        "GetQueueUrl" => listing::url(caller, params),
        "ListDeadLetterSourceQueues" => listing::dead_letter_sources(caller, params),
        "ListMessageMoveTasks" => moves::list(caller, params).await,
        "ListQueueTags" => tags::list(caller, params),
        "ListQueues" => listing::queues(caller, params),
        "PurgeQueue" => lifecycle::purge(caller, params).await,
        "ReceiveMessage" => return receive::receive(caller, params).await,
        "RemovePermission" => permissions::remove(caller, params).await,
        "SendMessage" => send::one(caller, params).await,
        "SendMessageBatch" => send::batch(caller, params).await,
        "SetQueueAttributes" => settings::set(caller, params).await,
        "StartMessageMoveTask" => moves::start(caller, movers, params).await,
        "TagQueue" => tags::add(caller, params).await,
        "UntagQueue" => tags::remove(caller, params).await,
        _ => Err(Code::InvalidAction.error(format!("SQS has no action {action:.80}"))),
    };
    Ok((result?, None))
}
