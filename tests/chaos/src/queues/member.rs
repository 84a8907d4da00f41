//! A member of a queue. It accepts most messages, and retries, rejects, requeues or ignores the
//! others.

use std::{collections::VecDeque, iter, sync::Arc};

use futures::{StreamExt, channel::mpsc};
use parking_lot::Mutex;
use quipu_proto::v1::{
    QueueMember, QueueMessage, QueueName, Receipt, ReceiveRequest, SettleAction, SettleRequest,
    Settlement,
};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::{
    Nodes, REQUEST_TIMEOUT, RETRY_BACKOFF,
    history::{Delivery, History, RETRY_DELAY_MS},
};
use crate::load::{Shared, now_ms};

/// The maximum number of messages that a member has requested and not processed.
const MAX_CREDIT: usize = 64;
/// Each message whose offset is a multiple of this number always fails.
const POISON_INTERVAL: u64 = 41;

pub(super) fn new_member(queue: QueueName) -> QueueMember {
    QueueMember {
        queue: Some(queue),
        member_id: rand::random::<u64>().to_string(),
        ..QueueMember::default()
    }
}

/// Runs until the task is aborted.
pub(super) async fn run(
    nodes: Nodes,
    queue: QueueName,
    history: Arc<Mutex<History>>,
    load: Arc<Shared>,
) {
    let member = new_member(queue);
    loop {
        if let Err(status) = consume(&nodes, &member, &history).await {
            load.note(format!("a member of a queue failed: {:?}", status.code()));
        }
        sleep(RETRY_BACKOFF).await;
    }
}

/// Receives messages from one node and settles them through any node, until the stream is silent.
async fn consume(
    nodes: &Nodes,
    member: &QueueMember,
    history: &Mutex<History>,
) -> Result<(), Status> {
    let (requests, stream) = mpsc::unbounded();
    // Returns one time for each unit of credit.
    let grant = |credit: usize| {
        let times = iter::repeat_n(now_ms(), credit);
        // If the stream has failed, its next response reports the error.
        let _ = requests.unbounded_send(ReceiveRequest {
            member: Some(member.clone()),
            credit: credit as u32,
            ..Default::default()
        });
        times
    };
    let mut credit: VecDeque<_> = grant(MAX_CREDIT).collect();
    let (mut receiver, mut settler) = (nodes.client(), nodes.client());
    let mut responses = receiver
        .receive(stream)
        .await?
        .into_inner()
        .ready_chunks(MAX_CREDIT);
    while let Ok(Some(ready)) = timeout(REQUEST_TIMEOUT, responses.next()).await {
        let ready = ready.into_iter().collect::<Result<Vec<_>, _>>()?;
        let (mut indexes, mut settlements) = (Vec::new(), Vec::new());
        for message in ready.into_iter().flat_map(|response| response.messages) {
            let (delivery, settlement) = process(message, credit.pop_front());
            let deliveries = &mut history.lock().deliveries;
            indexes.extend(settlement.is_some().then_some(deliveries.len()));
            settlements.extend(settlement);
            deliveries.push(delivery);
        }
        let request = SettleRequest {
            queue: member.queue.clone(),
            member_id: member.member_id.clone(),
            settlements,
        };
        let errors = settler.settle(request).await?.into_inner().errors;
        for (_, index) in (0..)
            .zip(indexes)
            .filter(|(position, _)| !errors.contains_key(position))
        {
            history.lock().deliveries[index].confirmed_at = Some(now_ms());
        }
        credit.extend(grant(MAX_CREDIT - credit.len()));
    }
    Ok(())
}

fn process(message: QueueMessage, requested_at: Option<i64>) -> (Delivery, Option<Settlement>) {
    let Receipt {
        partition,
        offset,
        delivery,
        ..
    } = message.receipt.unwrap_or_default();
    let action = match rand::random_range(0..100) {
        0..2 => None,
        _ if offset.is_multiple_of(POISON_INTERVAL) => Some(SettleAction::Retry),
        2..8 => Some(SettleAction::Retry),
        8..12 => Some(SettleAction::Reject),
        12..16 => Some(SettleAction::Requeue),
        _ => Some(SettleAction::Accept),
    };
    let settlement = action.map(|action| Settlement {
        receipt: message.receipt,
        action: action.into(),
        duration_ms: (action == SettleAction::Retry).then_some(RETRY_DELAY_MS as u64),
        cause: String::new(),
    });
    let delivery = Delivery {
        position: (partition, offset),
        number: delivery,
        value: message
            .record
            .and_then(|record| record.value)
            .unwrap_or_default()
            .into(),
        requested_at,
        received_at: now_ms(),
        action,
        confirmed_at: None,
    };
    (delivery, settlement)
}
