//! Reads the changes of the metadata from its log.

use quipu_model::{Offset, batch::split_batches};

use super::Controller;
use crate::{
    error::{BrokerError, Reason},
    history::{self, HistoryEntry, HistoryPage},
    records,
};

impl Controller {
    const HISTORY_PAGE_BYTES: usize = 256 << 10;

    /// Reads the changes that this node has applied, from an offset on.
    pub async fn history(&self, from: Offset) -> Result<HistoryPage, BrokerError> {
        let end = *self.metadata.applied().borrow();
        if from >= end {
            return Ok(HistoryPage::default());
        }
        let read = self.partition.read(from, Self::HISTORY_PAGE_BYTES).await?;
        let (image, mut entries) = (self.metadata.image(), Vec::new());
        for batch in split_batches(read.bytes) {
            let stored = records::from_batch(&batch?)
                .map_err(|error| BrokerError::new(Reason::Internal, error.to_string()))?;
            for it in stored.iter().filter(|it| (from..end).contains(&it.offset)) {
                let lines = it
                    .message
                    .record
                    .iter()
                    .flat_map(|record| history::describe(record, &image));
                entries.extend(lines.map(|description| HistoryEntry {
                    offset: it.offset,
                    timestamp: it.timestamp,
                    principal: it.principal.clone(),
                    description,
                }));
            }
        }
        Ok(HistoryPage {
            entries,
            next: Some(read.next_offset).filter(|next| *next < end),
        })
    }
}
