//! Finds the batches of a key, on the disk and in the bucket.

use quipu_storage::{KeyBatches, KeyQuery, KeySearch, ReadError};

use super::Partition;

impl Partition {
    /// Returns batches that can contain a key, and the offsets that are not searched yet.
    ///
    /// Each record of the key among the searched offsets is returned. Other records can be
    /// returned too, so the caller compares the keys and the offsets of the records. The search
    /// includes uncommitted entries and aborted transactions, but no markers.
    ///
    /// A call does bounded work and always makes progress, but it can end without a batch. Repeat
    /// it with [`KeyBatches::rest`] until that is empty. A topic without the index is scanned.
    ///
    /// # Errors
    /// Returns [`ReadError::OutOfRange`] if the offsets end after [`Self::end_offset`], or if the
    /// first offset to search is deleted. A backward search returns all that the log retains before
    /// it fails. Also returns an error if the log or the bucket cannot be read.
    pub async fn key_batches(&self, query: KeyQuery) -> Result<KeyBatches, ReadError> {
        let mut search = KeySearch::new(query);
        self.log().try_search_key(&mut search)?;
        if search.is_over() {
            return Ok(search.finish());
        }
        Box::pin(self.search_stored(search)).await
    }

    async fn search_stored(&self, mut search: KeySearch) -> Result<KeyBatches, ReadError> {
        search = self
            .blocking(move |log| log.search_key(&mut search).map(|()| search))
            .await?;
        let Some(offset) = search.evicted_offset() else {
            return Ok(search.finish());
        };
        let block = self.evicted_block(offset).await?;
        self.blocking(move |log| {
            log.search_key_in_block(&mut search, &block)?;
            Ok(search.finish())
        })
        .await
    }
}
