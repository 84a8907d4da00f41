//! Ensures that a dead letter can be stored as handled, before it is sent.

use quipu_model::RedrivenOffsets;

use super::{
    DeadLetterQueue, DeadLetterReader,
    handled::{Handled, Place, Size},
    pages::{Pages, Stored},
};
use crate::Result;

/// The letters of a partition that are handled, or about to be.
pub(super) struct Intent<'a> {
    pub(super) queue: &'a DeadLetterQueue,
    partition: u32,
    pub(super) handled: Handled,
    pages: Pages,
    /// The largest size that the broker is known to store for this client.
    room: Size,
}

impl<'a> Intent<'a> {
    pub(super) fn new(
        queue: &'a DeadLetterQueue,
        letters: &mut DeadLetterReader<'_>,
        Stored { offsets, pages }: Stored,
    ) -> Self {
        letters.progress = Some(queue.progress.clone());
        Self {
            queue,
            partition: letters.partition,
            handled: Handled::new(offsets, letters.span_start),
            pages,
            room: Size::Small,
        }
    }

    /// Adds the next letter. `done` has those whose handling is certain.
    pub(super) async fn add(&mut self, place: &Place, done: &Handled) -> Result<()> {
        let size = self.handled.add(place);
        if size > self.room {
            // An older broker or an ACL must refuse the size before a letter is sent.
            let (page, (next, text)) = match size {
                Size::Large if self.pages.is_empty() => (0, done.encode()),
                _ => (self.pages.unused_number(), (0, String::new())),
            };
            // Readers skip commas.
            let padded = format!("{text:,<0$}", RedrivenOffsets::MAX_BYTES);
            let probe = self.queue.write_page(self.partition, page, (next, padded));
            probe.await?;
            self.room = size;
        }
        self.queue.progress.with(|it| it.handled += 1);
        Ok(())
    }

    /// Stores the result of [`Handled::encode`].
    pub(super) async fn commit(&mut self, encoded: (u64, String)) -> Result<()> {
        Box::pin(self.queue.commit(self.partition, &mut self.pages, encoded)).await
    }
}
