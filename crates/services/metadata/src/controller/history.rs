//! Reads the changes of the metadata from its log, and the older ones from its snapshot.

use quipu_model::{Offset, batch::split_batches};
use quipu_storage::ReadError;

use super::Controller;
use crate::{
    error::{BrokerError, Reason},
    history::{self, HistoryPage},
    log_snapshot::kept_history,
    records,
    stored_log::{read_snapshot, with_log},
};

impl Controller {
    const HISTORY_PAGE_BYTES: usize = 256 << 10;

    /// Reads the changes that this node has applied, from an offset on.
    pub async fn history(&self, from: Offset) -> Result<HistoryPage, BrokerError> {
        let end = *self.metadata.applied().borrow();
        if from >= end {
            return Ok(HistoryPage::default());
        }
        let read = match self.partition.read(from, Self::HISTORY_PAGE_BYTES).await {
            Err(ReadError::OutOfRange { start, .. }) if from < start => {
                return self.older_history(from).await;
            }
            read => read?,
        };
        let (image, mut entries) = (self.metadata.image(), Vec::new());
        for batch in split_batches(read.bytes) {
            let stored = records::from_batch(&batch?)
                .map_err(|error| BrokerError::new(Reason::Internal, error.to_string()))?;
            for it in stored.iter().filter(|it| (from..end).contains(&it.offset)) {
                entries.extend(history::entries(it, &image));
            }
        }
        Ok(HistoryPage {
            entries,
            next: Some(read.next_offset).filter(|next| *next < end),
        })
    }

    async fn older_history(&self, from: Offset) -> Result<HistoryPage, BrokerError> {
        let snapshot = with_log(&self.stores, read_snapshot).await?;
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let mut next = Offset::new(snapshot.next_offset);
        // The changes of one record share their offset, so they must share a page too.
        for changes in kept_history(snapshot).chunk_by(|a, b| a.offset == b.offset) {
            if bytes > Self::HISTORY_PAGE_BYTES {
                next = changes[0].offset;
                break;
            }
            for change in changes.iter().filter(|it| it.offset >= from) {
                bytes += change.principal.len() + change.description.len();
                entries.push(change.clone());
            }
        }
        let next = Some(next);
        Ok(HistoryPage { entries, next })
    }
}
