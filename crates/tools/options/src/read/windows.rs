//! Reads a limited part of each of many partitions.

use std::{collections::BTreeMap, ops::Range};

use anyhow::Result;
use quipu_client::{
    Assignment, Client, Consumer, ConsumerBatch, ConsumerConfig, EndOffset, Offset, StartOffset,
    StoredRecord,
};

/// The bounds of the size of a fetch. The consumer discards what it has fetched beyond a limit.
const FETCH_BYTES: Range<usize> = 4 << 10..1 << 20;
const FETCHES_PER_WINDOW: usize = 8;

/// A range of offsets for each of some partitions.
pub(super) type Windows = BTreeMap<u32, Range<Offset>>;

/// One consumer serves all partitions, so that they share its connections.
pub(super) struct WindowReader<'a> {
    consumer: Consumer,
    topic: &'a str,
    /// The bytes after which reading stops in a window.
    pub(super) limit: usize,
}

impl<'a> WindowReader<'a> {
    pub(super) fn new(
        client: &Client,
        config: ConsumerConfig,
        topic: &'a str,
        limit: usize,
    ) -> Self {
        let fetch_bytes = (limit / FETCHES_PER_WINDOW).clamp(FETCH_BYTES.start, FETCH_BYTES.end);
        let consumer = client.consumer(ConsumerConfig {
            fetch_max_bytes: fetch_bytes as u32,
            prefetch: 1,
            ..config
        });
        Self {
            consumer,
            topic,
            limit,
        }
    }

    /// Returns the offset of a position in each partition, as a read would resolve it.
    pub(super) async fn resolve(
        &mut self,
        partitions: &[u32],
        position: StartOffset,
    ) -> Result<Vec<Offset>> {
        let mut empty = Vec::new();
        for &partition in partitions {
            let assignment = Assignment::new(self.topic, partition, position);
            empty.push(assignment.until(EndOffset::Offset(Offset::new(0))));
        }
        self.consumer.assign(empty).await?;
        let offsets = partitions
            .iter()
            .filter_map(|it| self.consumer.position(self.topic, *it));
        Ok(offsets.collect())
    }

    /// Reads each window until it ends or has given [`Self::limit`] bytes. Returns the rest of the
    /// windows that have not ended.
    pub(super) async fn read(
        &mut self,
        windows: &Windows,
        visit: &mut (dyn FnMut(ConsumerBatch) + Send),
    ) -> Result<Windows> {
        let mut assignments = Vec::new();
        for (partition, window) in windows {
            let assignment =
                Assignment::new(self.topic, *partition, StartOffset::Offset(window.start));
            assignments.push(assignment.until(EndOffset::Offset(window.end)));
        }
        self.consumer.assign(assignments).await?;
        let (mut bytes, mut rest) = (BTreeMap::<u32, usize>::new(), Windows::new());
        while let Some(batch) = self.consumer.next_batch().await.transpose()? {
            let (partition, end) = (batch.partition, windows[&batch.partition].end);
            let read = bytes.entry(partition).or_default();
            *read += batch.records.iter().map(memory_of).sum::<usize>();
            if *read >= self.limit
                && let Some(last) = batch.records.last()
            {
                rest.insert(partition, last.offset.plus(1)..end);
                self.consumer
                    .seek(self.topic, partition, StartOffset::Offset(end))
                    .await?;
            }
            visit(batch);
        }
        Ok(rest)
    }
}

/// Estimates the bytes that a record takes in memory.
pub(super) fn memory_of(record: &StoredRecord) -> usize {
    let headers = record
        .headers
        .iter()
        .map(|it| size_of_val(it) + it.key.len() + it.value.as_ref().map_or(0, |it| it.len()));
    let parts = [&record.key, &record.value]
        .into_iter()
        .flatten()
        .map(|it| it.len());
    size_of_val(record) + parts.chain(headers).sum::<usize>()
}
