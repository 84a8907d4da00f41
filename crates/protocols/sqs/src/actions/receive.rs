//! `ReceiveMessage`. Each attempt is a member of its own, whose id is in the receipt handles.

use std::time::Duration;

use quipu_broker::api::{
    MAX_TINY_REQUEST_BYTES, MemberId, MemoryPermit, QueueMember, Session, Settlement, Taken,
    Traffic,
};
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until};

use super::settle::visible_after;
use crate::{
    attributes::{MAX_VISIBILITY_SECONDS, MAX_WAIT_SECONDS},
    error::Result,
    message::{self, Selection},
    params::Params,
    queue::{Caller, repeating_member},
    receipt,
    rights::Rights,
    wire::unless_empty,
};

const MAX_MESSAGES: u64 = 10;

pub(super) async fn receive(
    caller: &Caller,
    params: Params<'_>,
) -> Result<(Value, Option<MemoryPermit>)> {
    let queue = caller.queue(params, Rights::RECEIVE)?;
    let wanted = Selection::parse(params)?;
    let max = params
        .number("MaxNumberOfMessages", 1..=MAX_MESSAGES)?
        .unwrap_or(1);
    let wait = params
        .number("WaitTimeSeconds", 0..=MAX_WAIT_SECONDS)?
        .or_else(|| queue.number("ReceiveMessageWaitTimeSeconds"));
    let visibility = params
        .number("VisibilityTimeout", 0..=MAX_VISIBILITY_SECONDS)?
        .unwrap_or_else(|| queue.visibility_seconds(caller));
    let id = match message::token(params, "ReceiveRequestAttemptId")? {
        Some(attempt) if queue.is_fifo() => {
            let user = caller.session.caller().principal();
            repeating_member(&format!("attempt {attempt} {user}"))?
        }
        _ => MemberId::generate("sqs"),
    };
    let member = QueueMember {
        queue: queue.id.clone(),
        id: id.clone(),
        lock_duration: Some(Duration::from_secs(visibility.max(1))),
        batch_keys: queue.is_fifo(),
    };
    let deadline = Instant::now() + Duration::from_secs(wait.unwrap_or(0));
    let taken = poll(&caller.session, member, max as u32, deadline)
        .await?
        .unless_damaged()?;
    if visibility == 0 {
        let releases = taken
            .messages
            .iter()
            .map(|it| Settlement {
                receipt: it.receipt,
                action: visible_after(0),
            })
            .collect();
        // If a release fails, the lock expires after a second.
        caller
            .session
            .queues()
            .settle(&queue.id, &id, releases)
            .await?;
    }
    let messages = taken.messages.iter().map(|it| {
        let mut fields = message::to_json(caller, &queue, it, &wanted);
        fields["ReceiptHandle"] = receipt::encode(queue.topic.id, &id, it.receipt).into();
        fields
    });
    Ok((
        Value::from_iter([("Messages", unless_empty(messages))]),
        taken.memory,
    ))
}

/// Looks for messages at least once, and waits for them until the deadline.
async fn poll(
    session: &Session,
    member: QueueMember,
    max: u32,
    deadline: Instant,
) -> Result<Taken> {
    let throttle = session.records().throttle_time(Traffic::Fetch);
    if !throttle.is_zero() {
        sleep(throttle).await;
    }
    let mut receiver = session.queues().queue_receiver(member)?;
    loop {
        // A client that does not read its responses must not lock and load more messages.
        drop(
            session
                .memory()
                .reserve_for_response(MAX_TINY_REQUEST_BYTES)
                .await?,
        );
        let taken = receiver.take(max).await?;
        if !taken.messages.is_empty() || Instant::now() >= deadline {
            return Ok(taken);
        }
        tokio::select! {
            () = receiver.ready() => {}
            () = sleep_until(deadline) => return Ok(taken),
            () = session.stopping() => return Ok(taken),
        }
    }
}
