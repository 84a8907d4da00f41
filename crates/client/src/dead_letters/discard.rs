//! Discards dead letters.

use futures::future::BoxFuture;
use quipu_model::RedrivenOffsets;

use super::{DeadLetterFilter, DeadLetterQueue};
use crate::{Result, error::Error};

/// Marks the selected dead letters of one partition as handled, and returns their number.
pub(super) fn discard<'a>(
    queue: &'a DeadLetterQueue,
    filter: &'a DeadLetterFilter,
    partition: u32,
    mut handled: RedrivenOffsets,
) -> BoxFuture<'a, Result<u64>> {
    Box::pin(async move {
        let mut letters = queue.open(filter, partition, &handled).await?;
        let mut count = 0;
        while let Some((letter, span)) = letters.next().await? {
            count += u64::from(!letter.redriven);
            handled.insert(span);
            if handled.encode().is_none() {
                return Err(Error::invalid(format_args!(
                    "the list of handled dead letters of partition {partition} is full: redrive or discard all dead letters before offset {} first",
                    letter.offset
                )));
            }
        }
        if count > 0 {
            queue.commit(partition, &handled).await?;
        }
        Ok(count)
    })
}
