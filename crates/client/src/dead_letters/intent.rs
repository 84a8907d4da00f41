//! Ensures that a dead letter can be stored as handled, before it is sent.

use super::{
    DeadLetterQueue, DeadLetterReader,
    handled::{Handled, Place, Size},
    stored::{Encoded, Stored},
};
use crate::Result;

/// The letters of a partition that are handled, or about to be.
pub(super) struct Intent<'a> {
    pub(super) queue: &'a DeadLetterQueue,
    partition: u32,
    pub(super) handled: Handled,
    stored: Stored,
    /// The largest size that the broker is known to store for this client.
    room: Size,
}

impl<'a> Intent<'a> {
    pub(super) fn new(
        queue: &'a DeadLetterQueue,
        letters: &mut DeadLetterReader<'_>,
        stored: Stored,
    ) -> Self {
        letters.progress = Some(queue.progress.clone());
        Self {
            queue,
            partition: letters.partition,
            handled: Handled::new(stored.offsets.clone(), letters.span_start),
            stored,
            room: Size::Small,
        }
    }

    /// Adds the next letter. `done` has those whose handling is certain.
    pub(super) async fn add(&mut self, place: &Place, done: &Handled) -> Result<()> {
        let size = self.handled.add(place);
        if size > self.room {
            // An older broker or an ACL must refuse the size before a letter is sent.
            if size == Size::Large && !self.stored.has_pages() {
                let done = done.encode();
                self.store(&done, true).await?;
                self.store(&done, false).await?;
            } else {
                self.queue.try_page(self.partition).await?;
            }
            self.room = size;
        }
        self.queue.progress.with(|it| it.handled += 1);
        Ok(())
    }

    /// Stores the result of [`Handled::encode`].
    pub(super) async fn commit(&mut self, encoded: Encoded) -> Result<()> {
        self.store(&encoded, false).await
    }

    /// Returns whether a commit has found that another program has handled this letter.
    pub(super) fn is_handled_by_other(&self, Place { span, class }: &Place) -> bool {
        self.stored.is_shared && self.stored.offsets.has_in(*class, span.end - 1)
    }

    async fn store(&mut self, encoded: &Encoded, pads: bool) -> Result<()> {
        let (queue, stored) = (self.queue, &mut self.stored);
        Box::pin(queue.commit(self.partition, stored, encoded, pads)).await
    }
}
