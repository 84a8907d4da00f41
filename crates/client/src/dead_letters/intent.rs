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

    /// Adds the next letter.
    pub(super) async fn add(&mut self, place: &Place) -> Result<()> {
        let size = self.handled.add(place);
        if size > self.room {
            // Each page is a group of its own. An ACL must refuse it before a letter is sent.
            if size == Size::Pages || self.stored.has_pages() {
                self.queue.try_page(self.partition).await?;
            }
            self.room = size;
        }
        self.queue.progress.with(|it| it.handled += 1);
        Ok(())
    }

    /// Stores the result of [`Handled::encode`].
    pub(super) async fn commit(&mut self, encoded: Encoded) -> Result<()> {
        let (queue, stored) = (self.queue, &mut self.stored);
        Box::pin(queue.commit(self.partition, stored, &encoded)).await
    }

    /// Returns whether a commit has found that another program has handled this letter.
    pub(super) fn is_handled_by_other(&self, Place { span, class }: &Place) -> bool {
        self.stored.is_shared && self.stored.offsets.has_in(*class, span.end - 1)
    }
}
