//! Discards dead letters.

use futures::future::BoxFuture;

use super::{DeadLetterFilter, DeadLetterQueue, intent::Intent, sqs::push_span};
use crate::Result;

/// Marks the selected dead letters of one partition as handled, and returns their number.
pub(super) fn discard<'a>(
    queue: &'a DeadLetterQueue,
    filter: &'a DeadLetterFilter,
    partition: u32,
) -> BoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let stored = queue.load_partition(partition).await?;
        let sqs = queue.writable_sqs(partition).await?;
        let mut letters = queue
            .open(filter, partition, &stored.offsets, sqs.as_ref())
            .await?;
        let mut intent = Intent::new(queue, &mut letters, stored);
        let (mut count, mut spans) = (0, Vec::new());
        while let Some((letter, place)) = letters.next().await? {
            count += u64::from(!letter.redriven);
            intent.add(&place).await?;
            if sqs.is_some() {
                push_span(&mut spans, place.span);
            }
        }
        if let Some(sqs) = &sqs {
            sqs.remove(&spans).await?;
        }
        if count > 0 {
            intent.commit(intent.handled.encode()).await?;
        }
        Ok(count)
    })
}
