//! `SendMessage` and `SendMessageBatch`.

use serde_json::Value;

use super::batch::{entries, response, single};
use crate::{
    attributes::MAX_MESSAGE_BYTES,
    error::{Code, Result},
    message,
    params::Params,
    queue::{Caller, Queue},
    rights::Rights,
};

pub(super) async fn one(caller: &Caller, params: Params<'_>) -> Result<Value> {
    single(send(caller, &caller.queue(params, Rights::SEND)?, &[params]).await?)
}

pub(super) async fn batch(caller: &Caller, params: Params<'_>) -> Result<Value> {
    let (queue, entries) = (caller.queue(params, Rights::SEND)?, entries(params)?);
    let size: u64 = entries
        .iter()
        .filter_map(|it| message::size(*it).ok())
        .sum();
    if size > MAX_MESSAGE_BYTES {
        return Err(Code::BatchRequestTooLong.error(format!(
            "the batch has {size} bytes: send at most {MAX_MESSAGE_BYTES}"
        )));
    }
    response(&entries, send(caller, &queue, &entries).await?)
}

async fn send(
    caller: &Caller,
    queue: &Queue,
    messages: &[Params<'_>],
) -> Result<Vec<Result<Value>>> {
    let (mut records, mut results) = (Vec::new(), Vec::new());
    let now = caller.session.now();
    for params in messages {
        match message::to_record(queue, *params, now) {
            Ok((record, response)) => {
                records.push(record);
                results.push(Ok(response));
            }
            // The later messages of a FIFO batch must not overtake an invalid one.
            Err(error) if queue.is_fifo() => return Err(error),
            Err(error) => results.push(Err(error)),
        }
    }
    let positions = caller.session.queues().send(queue.name(), &records).await?;
    for (result, position) in results.iter_mut().filter(|it| it.is_ok()).zip(positions) {
        *result = result.clone().and_then(|mut response| {
            let (_, offset) = position?;
            response["SequenceNumber"] = message::sequence_number(queue, offset).into();
            Ok(response)
        });
    }
    Ok(results)
}
