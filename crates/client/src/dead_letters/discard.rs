//! Discards dead letters.

use futures::future::BoxFuture;
use quipu_model::RedrivenOffsets;

use super::{DeadLetterFilter, DeadLetterQueue, sqs::push_span};
use crate::{Result, error::Error};

/// Marks the selected dead letters of one partition as handled, and returns their number.
pub(super) fn discard<'a>(
    queue: &'a DeadLetterQueue,
    filter: &'a DeadLetterFilter,
    partition: u32,
    mut handled: RedrivenOffsets,
) -> BoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let sqs = queue.writable_sqs(partition).await?;
        let mut letters = queue
            .open(filter, partition, &handled, sqs.as_ref())
            .await?;
        let (mut count, mut spans) = (0, Vec::new());
        while let Some((letter, span)) = letters.next().await? {
            count += u64::from(!letter.redriven);
            push_span(&mut spans, span.clone());
            handled.insert(span);
            if handled.encode().is_none() {
                return Err(Error::invalid(format_args!(
                    "the list of handled dead letters of partition {partition} is full: redrive or discard all dead letters before offset {} first",
                    letter.offset
                )));
            }
        }
        if let Some(sqs) = &sqs {
            sqs.remove(&spans).await?;
        }
        if count > 0 {
            queue.commit(partition, &handled).await?;
        }
        Ok(count)
    })
}
