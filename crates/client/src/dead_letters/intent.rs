//! Ensures that a dead letter can be stored as handled, before it is sent.

use quipu_model::RedrivenOffsets;

use super::{
    DeadLetterQueue, DeadLetterReader,
    handled::{Handled, Place, is_large},
};
use crate::{Result, error::Error};

/// The letters of a partition that are handled, or about to be.
pub(super) struct Intent<'a> {
    pub(super) queue: &'a DeadLetterQueue,
    pub(super) partition: u32,
    pub(super) handled: Handled,
    /// Whether the broker has stored a text of the maximum size.
    has_room: bool,
}

impl<'a> Intent<'a> {
    pub(super) fn new(
        queue: &'a DeadLetterQueue,
        letters: &mut DeadLetterReader<'_>,
        stored: RedrivenOffsets,
    ) -> Self {
        letters.progress = Some(queue.progress.clone());
        Self {
            queue,
            partition: letters.partition,
            handled: Handled::new(stored, letters.span_start),
            has_room: false,
        }
    }

    /// Adds the next letter. `done` has those whose handling is certain.
    pub(super) async fn add(&mut self, place: &Place, done: &Handled) -> Result<()> {
        let (partition, offset) = (self.partition, place.span.end - 1);
        let bytes = self.handled.add(place).ok_or_else(|| {
            Error::invalid(format_args!(
                "the list of handled dead letters of partition {partition} is full: redrive or discard all dead letters before offset {offset} first"
            ))
        })?;
        if is_large(bytes)
            && !self.has_room
            && let Some((next, text)) = done.encode()
        {
            // An older broker must refuse the size before a letter is sent. Readers skip commas.
            let padded = format!("{text:,<0$}", RedrivenOffsets::MAX_BYTES);
            Box::pin(self.queue.commit(partition, (next, padded))).await?;
            self.has_room = true;
        }
        self.queue.progress.with(|it| it.handled += 1);
        Ok(())
    }
}
