//! Runs the decompression for readers within a budget, beside the threads that serve requests.
//!
//! A few kilobytes can expand to a record of 64 MiB, so the size of a batch says nothing about its
//! cost. A reader first takes the memory for usual records. If it meets a larger one, it learns its
//! size from `BatchError::LargeRecord`, and begins again with more.

use std::sync::Arc;

use futures::future::BoxFuture;
use quipu_metadata::BrokerError;
use quipu_model::{
    Holder,
    batch::{BatchError, RecordPieces},
};
use quipu_transport::Shares;
use tokio::task::spawn_blocking;

use crate::memory::MemoryBudget;

/// A record is in its piece and in a copy, while the reader has the next one or compares two.
const RECORD_COPIES: usize = 4;

/// The memory in which a node decompresses. It also limits the threads, because each needs the
/// window of a codec. Clones refer to the same budget.
#[derive(Clone, Debug)]
pub struct Decompression {
    memory: MemoryBudget,
    /// They are not listed for the status: a replay uses all of its share, and nobody is refused.
    shares: Shares,
}

impl Decompression {
    pub fn new(bytes: usize) -> Self {
        Self {
            memory: MemoryBudget::new(bytes),
            shares: Shares::new(bytes),
        }
    }

    /// Waits for `bytes` of memory, and then runs `work`. Work that exceeds the budget runs alone.
    ///
    /// # Errors
    /// Returns an error if the node stops.
    pub async fn run<T: Send + 'static>(
        &self,
        holder: Holder,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        let bytes = bytes.min(self.memory.total());
        let held = (
            self.shares.of(holder).take(bytes).await,
            self.memory.wait(bytes).await?,
        );
        // The memory counts until the caller has the result, and also if it has given up.
        let done = spawn_blocking(move || (work(), held)).await;
        done.map(|it| it.0)
            .map_err(|_| BrokerError::shutting_down())
    }

    /// Runs `work` with a limit for [`RecordPieces::with_max_record`], and again with a higher one
    /// if it meets a larger record. `bytes` is the memory that it needs beside such records.
    ///
    /// # Errors
    /// Returns the other errors of `work`, or an error if the node stops.
    pub fn read<T: Send + 'static>(
        &self,
        holder: Holder,
        bytes: usize,
        work: impl Fn(usize) -> Result<T, BatchError> + Send + Sync + 'static,
    ) -> BoxFuture<'_, Result<T, BrokerError>> {
        Box::pin(async move {
            let (work, mut max_record) = (Arc::new(work), RecordPieces::USUAL_RECORD_BYTES);
            loop {
                let (work, needed) = (Arc::clone(&work), bytes + RECORD_COPIES * max_record);
                match self
                    .run(holder.clone(), needed, move || work(max_record))
                    .await?
                {
                    Err(BatchError::LargeRecord { bytes }) => {
                        max_record = bytes.max(2 * max_record)
                    }
                    done => return Ok(done?),
                }
            }
        })
    }

    /// Decompresses the piece that has the next of the records, unless it is at hand. This method
    /// is cancel safe.
    ///
    /// # Errors
    /// Returns an error if the batch is invalid, or if the node stops.
    #[inline]
    pub async fn load(
        &self,
        holder: &Holder,
        records: &mut RecordPieces,
    ) -> Result<(), BrokerError> {
        if let Some(bytes) = records.bytes_to_load() {
            let place = Box::new(records.clone());
            let work = move |max_record| place.clone().with_max_record(max_record).loaded();
            *records = self.read(holder.clone(), bytes, work).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;
    use quipu_model::{
        TimestampMs,
        batch::{BatchBuilder, Compression},
    };

    use super::*;

    #[tokio::test]
    async fn a_reader_has_the_memory_for_each_record_that_it_decompresses() {
        const LARGE: usize = 5 << 20;
        let decompression = Decompression::new(100 << 20);
        let mut builder = BatchBuilder::new(Compression::Zstd);
        builder.append(TimestampMs::new(1), None, Some(&vec![1; LARGE]), &[]);
        let mut records = builder.build().unwrap().into_pieces(1000);
        let (memory, place) = (decompression.memory.clone(), records.clone());
        let work = move |max_record| {
            place.clone().with_max_record(max_record).loaded()?;
            Ok(memory.used())
        };
        let used = decompression.read(Holder::Streams, 0, work).await.unwrap();
        assert!(used >= RECORD_COPIES * LARGE, "{used}");

        let all = decompression.memory.take(100 << 20).unwrap();
        let waiting = decompression.load(&Holder::Streams, &mut records);
        assert!(waiting.now_or_never().is_none());
        drop(all);
        decompression
            .load(&Holder::Streams, &mut records)
            .await
            .unwrap();
        assert_eq!(records.bytes_to_load(), None);
        assert_eq!(records.next().unwrap().unwrap().value.unwrap().len(), LARGE);
    }

    #[tokio::test]
    async fn work_waits_only_for_memory_and_for_its_own_holder() {
        let decompression = Decompression::new(100);
        let [greedy, quiet] = [1, 2].map(|host| Holder::at([10, 0, 0, host].into()));
        let (mut releases, mut calls) = (Vec::new(), Vec::new());
        for _ in 0..20 {
            let (release, released) = mpsc::channel::<()>();
            let work = move || released.recv().is_err();
            let mut call = Box::pin(decompression.run(greedy.clone(), 10, work));
            assert!(
                tokio::task::unconstrained(&mut call)
                    .now_or_never()
                    .is_none()
            );
            releases.push(release);
            calls.push(call);
        }
        assert_eq!(decompression.memory.used(), 50);
        decompression.run(quiet.clone(), 10, || ()).await.unwrap();
        drop(releases);
        futures::future::try_join_all(calls).await.unwrap();
        let memory = decompression.memory.clone();
        let alone = decompression.run(quiet, 1000, move || memory.used());
        assert_eq!(alone.await.unwrap(), 100);
    }
}
