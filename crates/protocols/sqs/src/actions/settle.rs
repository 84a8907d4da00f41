//! `DeleteMessage`, `ChangeMessageVisibility` and their batches.

use std::{collections::HashMap, time::Duration};

use futures::future::try_join_all;
use quipu_broker::{
    BrokerError, Reason,
    api::{MemberId, QueueMember, Receipt, SettleAction, Settlement},
};
use serde_json::Value;

use super::batch::{entries, response, single};
use crate::{
    attributes::MAX_VISIBILITY_SECONDS,
    error::{Code, Result, SqsError, missing},
    params::Params,
    queue::{Caller, Queue},
    receipt,
    rights::Rights,
};

#[derive(Clone, Copy, Debug)]
pub(super) enum Intent {
    Delete,
    ChangeVisibility,
}

impl Intent {
    fn parse(self, queue: &Queue, params: Params<'_>) -> Result<(MemberId, Settlement)> {
        let Some((member, receipt)) =
            receipt::decode(queue.topic.id, params.required("ReceiptHandle")?)
        else {
            return Err(Code::ReceiptHandleIsInvalid.error(format!(
                "queue {} has not issued this receipt handle",
                queue.name()
            )));
        };
        let action = match self {
            Self::Delete => SettleAction::Accept,
            Self::ChangeVisibility => {
                let seconds = params.number("VisibilityTimeout", 0..=MAX_VISIBILITY_SECONDS)?;
                visible_after(seconds.ok_or_else(|| missing("VisibilityTimeout"))?)
            }
        };
        Ok((member, Settlement { receipt, action }))
    }

    /// Handles a receipt whose delivery has ended. A standard queue tolerates it, as in AWS. A FIFO
    /// queue refuses it, because another consumer may be processing the message in its turn.
    async fn on_expired(self, caller: &Caller, queue: &Queue, receipt: Receipt) -> Result<()> {
        let message = "the receipt handle has expired: use a longer visibility timeout";
        match (self, queue.is_fifo()) {
            (Self::Delete, true) => Err(Code::ReceiptHandleIsInvalid.error(message)),
            (Self::ChangeVisibility, true) => Err(Code::MessageNotInflight.error(message)),
            (Self::Delete, false) => delete_later_delivery(caller, queue, receipt).await,
            (Self::ChangeVisibility, false) => Ok(()),
        }
    }
}

/// Deletes a message that was delivered again. It would otherwise become a dead letter, although
/// its deletion has succeeded.
async fn delete_later_delivery(caller: &Caller, queue: &Queue, older: Receipt) -> Result<()> {
    let member = QueueMember {
        queue: queue.id.clone(),
        id: MemberId::generate("sqs"),
        lock_duration: None,
        batch_keys: false,
    };
    let deleting = async {
        let session = &caller.session;
        let claimed = session
            .queues()
            .claim(&member, older.partition, older.offset)
            .await?;
        let accept = vec![Settlement {
            // The claim goes by name, and can have found a new queue.
            receipt: Receipt {
                stamp: older.stamp,
                ..claimed.receipt
            },
            action: SettleAction::Accept,
        }];
        let results = session
            .queues()
            .settle(&queue.id, &member.id, accept)
            .await?;
        results
            .into_iter()
            .collect::<std::result::Result<(), BrokerError>>()
    };
    match deleting.await {
        // The message has left the queue, or another request is deleting it.
        Err(error) if error.reason == Reason::NotLocked => Ok(()),
        deleted => Ok(deleted?),
    }
}

pub(super) fn visible_after(seconds: u64) -> SettleAction {
    match seconds {
        // Every delivery counts towards `maxReceiveCount`, so this is not a requeue.
        0 => SettleAction::Retry {
            delay: Some(Duration::ZERO),
            cause: "the visibility timeout was set to 0".to_owned(),
        },
        _ => SettleAction::Extend(Some(Duration::from_secs(seconds))),
    }
}

pub(super) async fn one(caller: &Caller, params: Params<'_>, intent: Intent) -> Result<Value> {
    single(
        settle(
            caller,
            &caller.queue(params, Rights::RECEIVE)?,
            &[params],
            intent,
        )
        .await?,
    )
}

pub(super) async fn batch(caller: &Caller, params: Params<'_>, intent: Intent) -> Result<Value> {
    let (queue, entries) = (caller.queue(params, Rights::RECEIVE)?, entries(params)?);
    response(&entries, settle(caller, &queue, &entries, intent).await?)
}

async fn settle(
    caller: &Caller,
    queue: &Queue,
    entries: &[Params<'_>],
    intent: Intent,
) -> Result<Vec<Result<Value>>> {
    let mut results = vec![Ok(Value::Null); entries.len()];
    let mut by_member = HashMap::<_, (Vec<_>, Vec<_>)>::new();
    for (index, entry) in entries.iter().enumerate() {
        match intent.parse(queue, *entry) {
            Ok((member, settlement)) => by_member
                .entry(member)
                .or_default()
                .extend([((index, settlement.receipt), settlement)]),
            Err(error) => results[index] = Err(error),
        }
    }
    let calls = by_member
        .into_iter()
        .map(|(member, (indexes, settlements))| async move {
            let outcomes = caller
                .session
                .queues()
                .settle(&queue.id, &member, settlements)
                .await;
            outcomes.map(|outcomes| indexes.into_iter().zip(outcomes))
        });
    for ((index, receipt), outcome) in try_join_all(calls).await?.into_iter().flatten() {
        let outcome = match outcome {
            Err(error) if error.reason == Reason::NotLocked => {
                intent.on_expired(caller, queue, receipt).await
            }
            outcome => outcome.map_err(SqsError::from),
        };
        results[index] = outcome.map(|()| Value::Null);
    }
    Ok(results)
}
