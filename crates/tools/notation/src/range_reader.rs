//! Reads ranges of offsets for a search. It uses the index of keys where the result is the same.

use std::{sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_client::{
    Assignment, Client, Consumer, ConsumerBatch, ConsumerConfig, Cursor, EndOffset, Isolation,
    KeyStart, KeyStream, Offset, OffsetReset, Result, StartOffset, TopicId, partition_for_key,
};
use tokio::time::timeout;

use crate::key_json::stored;

/// The topic setting that asks for the index.
pub const KEY_INDEX: &str = "quipu.key.index.enable";
/// A read by key waits for a quorum and for open transactions, which a search may not need.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the records of one range after another. If the search asks for a key, records of other
/// keys can be left out.
///
/// A read by key sees only the partition that the key selects, and a producer can choose another.
/// So all other partitions are scanned. So is the rest of a range after a failed read by key: the
/// scan then decides whether the cause concerns the search.
#[derive(Debug)]
pub struct RangeReader {
    consumer: Consumer,
    topic: Arc<str>,
    skips_losses: bool,
    key: Option<IndexedKey>,
    /// What is still to be read by key.
    unread: Option<Range>,
}

#[derive(Debug)]
struct IndexedKey {
    stream: KeyStream,
    partition: u32,
}

#[derive(Clone, Copy, Debug)]
struct Range {
    partition: u32,
    start: Cursor,
    end: Offset,
}

impl RangeReader {
    /// `key` is the stored key of all records that the search can match, if there is such a key.
    ///
    /// # Errors
    /// Returns an error if the topic cannot be described.
    pub fn new<'a>(
        client: &'a Client,
        topic: &'a str,
        config: ConsumerConfig,
        key: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let key = match key.filter(|_| config.isolation == Isolation::ReadCommitted) {
                Some(key) => IndexedKey::find(client, topic, key).await?,
                None => None,
            };
            Ok(Self {
                skips_losses: config.offset_reset != OffsetReset::Fail,
                consumer: client.consumer(config),
                topic: topic.into(),
                key,
                unread: None,
            })
        })
    }

    /// Returns the partition that needs no scan.
    pub fn indexed_partition(&self) -> Option<u32> {
        self.key.as_ref().map(|it| it.partition)
    }

    /// Limits the memory of a scan.
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::set_buffer_bytes`].
    pub fn set_buffer_bytes(&mut self, bytes: usize) -> Result<()> {
        self.consumer.set_buffer_bytes(bytes)
    }

    /// Starts to read a range, instead of the previous one.
    ///
    /// # Errors
    /// Returns the errors of [`Consumer::assign`].
    pub async fn read(&mut self, partition: u32, start: Cursor, end: Offset) -> Result<()> {
        let range = Range {
            partition,
            start,
            end,
        };
        self.unread = Some(range).filter(|_| self.key.as_ref().is_some_and(|it| it.covers(range)));
        match self.unread {
            Some(_) => self.consumer.assign([]).await,
            None => self.scan(range).await,
        }
    }

    /// Returns the next records, or `None` at the end of the range.
    ///
    /// # Errors
    /// Returns the errors of a [`Consumer`].
    pub async fn next_batch(&mut self) -> Result<Option<ConsumerBatch>> {
        while let Some(range) = self.unread {
            match Box::pin(self.read_page(range)).await {
                Some(batch) if batch.records.is_empty() => {}
                Some(batch) => return Ok(Some(batch)),
                None => {
                    (self.key, self.unread) = (None, None);
                    self.scan(range).await?;
                }
            }
        }
        self.consumer.next_batch().await.transpose()
    }

    async fn scan(&mut self, range: Range) -> Result<()> {
        let scan = Assignment::new(
            &self.topic,
            range.partition,
            StartOffset::Cursor(range.start),
        );
        let scan = scan.until(EndOffset::Offset(range.end));
        self.consumer.assign([scan]).await
    }

    /// Returns `None` if the range needs a scan.
    async fn read_page(&mut self, mut range: Range) -> Option<ConsumerBatch> {
        let start = match self.skips_losses {
            true => KeyStart::Retained(range.start.offset),
            false => KeyStart::Offset(range.start.offset),
        };
        let page = timeout(PAGE_TIMEOUT, self.key.as_ref()?.stream.read_page(start));
        let page = page.await.ok()?.ok()?;
        range.start.offset = page.next_offset;
        self.unread = Some(range).filter(|_| page.has_more && page.next_offset < range.end);
        let records = page.records.into_iter();
        let records = records
            .filter(|it| it.offset < range.end && range.start.not_before <= Some(it.timestamp));
        Some(ConsumerBatch {
            topic: Arc::clone(&self.topic),
            partition: range.partition,
            records: records.map(stored).collect(),
        })
    }
}

impl IndexedKey {
    /// Without an index, the leader would do the scan, and a search could not pause it.
    async fn find(client: &Client, topic: &str, key: &str) -> Result<Option<Self>> {
        let described = client.admin().describe_topic(topic).await?.topic;
        let described = described.unwrap_or_default();
        let has_index = described
            .config
            .get(KEY_INDEX)
            .is_some_and(|it| it == "true");
        let id = TopicId::parse(&described.id).filter(|_| has_index);
        Ok(id.map(|id| Self {
            stream: client.key(topic, key).with_topic_id(id),
            partition: partition_for_key(key.as_bytes(), described.partitions.max(1)),
        }))
    }

    fn covers(&self, range: Range) -> bool {
        let is_same_topic = |id| self.stream.topic_id() == Some(id);
        range.partition == self.partition && range.start.topic_id.is_none_or(is_same_topic)
    }
}
