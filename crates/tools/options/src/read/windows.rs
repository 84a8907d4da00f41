//! Reads a limited part of each of many partitions.

use std::{collections::BTreeMap, ops::Range};

use anyhow::Result;
use futures::future::try_join_all;
use quipu_client::{
    Admin, Assignment, Client, Consumer, ConsumerBatch, ConsumerConfig, Cursor, EndOffset, Offset,
    StartOffset, StoredRecord,
};

use super::MAX_CONCURRENT_LOOKUPS;

/// The bounds of the size of a fetch. The consumer discards what it has fetched beyond a limit.
const FETCH_BYTES: Range<usize> = 4 << 10..1 << 20;
const FETCHES_PER_WINDOW: usize = 8;

/// A range of offsets for each of some partitions.
pub(super) type Windows = BTreeMap<u32, Range<Offset>>;

/// One consumer serves all partitions, so that they share its connections.
pub(super) struct WindowReader<'a> {
    consumer: Consumer,
    admin: Admin,
    config: ConsumerConfig,
    /// The start of the read in each partition. All its windows belong to one reader.
    starts: BTreeMap<u32, Cursor>,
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
            ..config.clone()
        });
        Self {
            consumer,
            admin: client.admin(),
            config,
            starts: BTreeMap::new(),
            topic,
            limit,
        }
    }

    /// Returns the offsets from one position to the end of each partition.
    pub(super) async fn resolve(
        &mut self,
        from: StartOffset,
        ends: &[(u32, EndOffset)],
    ) -> Result<Windows> {
        let (admin, topic, config) = (&self.admin, self.topic, &self.config);
        let mut windows = Windows::new();
        for some in ends.chunks(MAX_CONCURRENT_LOOKUPS) {
            let mut lookups = Vec::new();
            for &(partition, end) in some {
                lookups.push(async move {
                    let start = admin.start_cursor(topic, partition, from, config).await?;
                    let end = admin.end_offset(topic, partition, end, config).await?;
                    anyhow::Ok((partition, start, end.unwrap_or_default()))
                });
            }
            for (partition, start, end) in try_join_all(lookups).await? {
                self.starts.insert(partition, start);
                windows.insert(partition, start.offset..end.max(start.offset));
            }
        }
        Ok(windows)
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
            let start = Cursor {
                offset: window.start,
                ..self.starts[partition]
            };
            let assignment = Assignment::new(self.topic, *partition, StartOffset::Cursor(start));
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
