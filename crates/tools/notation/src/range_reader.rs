//! Reads ranges of offsets for a search. It uses the index of keys where the result is the same.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_client::{
    Assignment, Client, Consumer, ConsumerBatch, ConsumerConfig, Cursor, EndOffset, Isolation,
    KeyStart, KeyStream, Offset, OffsetReset, Result, StartOffset, TopicId,
};
use quipu_model::KEY_INDEX;
use tokio::time::timeout;

use crate::key_json::stored;

/// A read by key waits for a quorum and for open transactions, which a search may not need.
const PAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the records of one range after another. If the search asks for a key, records of other
/// keys can be left out.
///
/// It asks each partition for the key, because a producer can choose any. After a failed read by
/// key, it scans the rest: the scan then decides whether the cause concerns the search.
#[derive(Debug)]
pub struct RangeReader {
    consumer: Consumer,
    topic: Arc<str>,
    skips_losses: bool,
    key: Option<KeyStream>,
    /// What is still to be read by key.
    unread: VecDeque<Range>,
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
                Some(key) => indexed_key(client, topic, key).await?,
                None => None,
            };
            Ok(Self {
                skips_losses: config.offset_reset != OffsetReset::Fail,
                consumer: client.consumer(config),
                topic: topic.into(),
                key,
                unread: VecDeque::new(),
            })
        })
    }

    /// Returns whether the reader uses the index.
    pub fn has_index(&self) -> bool {
        self.key.is_some()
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
        self.unread.clear();
        self.add(partition, start, end);
        match self.has_index() {
            true => self.consumer.assign([]).await,
            false => self.scan_unread().await,
        }
    }

    /// Adds a range of another partition to a reader that [has an index](Self::has_index).
    pub fn add(&mut self, partition: u32, start: Cursor, end: Offset) {
        self.unread.push_back(Range {
            partition,
            start,
            end,
        });
    }

    /// Returns the next records, or `None` at the end of the ranges.
    ///
    /// # Errors
    /// Returns the errors of a [`Consumer`].
    pub async fn next_batch(&mut self) -> Result<Option<ConsumerBatch>> {
        while let Some(&range) = self.unread.front() {
            match Box::pin(self.read_page(range)).await {
                Some(batch) if batch.records.is_empty() => {}
                Some(batch) => return Ok(Some(batch)),
                None => {
                    self.key = None;
                    self.scan_unread().await?;
                }
            }
        }
        self.consumer.next_batch().await.transpose()
    }

    async fn scan_unread(&mut self) -> Result<()> {
        let scans = self.unread.drain(..).map(|it| {
            let scan = Assignment::new(&self.topic, it.partition, StartOffset::Cursor(it.start));
            scan.until(EndOffset::Offset(it.end))
        });
        self.consumer.assign(Vec::from_iter(scans)).await
    }

    /// Returns `None` if the range needs a scan.
    async fn read_page(&mut self, mut range: Range) -> Option<ConsumerBatch> {
        let start = match self.skips_losses {
            true => KeyStart::Retained(range.start.offset),
            false => KeyStart::Offset(range.start.offset),
        };
        let is_same_topic = |key: &&KeyStream| {
            range
                .start
                .topic_id
                .is_none_or(|it| key.topic_id() == Some(it))
        };
        let key = self.key.as_ref().filter(is_same_topic)?;
        let page = timeout(PAGE_TIMEOUT, key.read_page_in(range.partition, start));
        let page = page.await.ok()?.ok()?;
        range.start.offset = page.next_offset;
        self.unread.pop_front();
        if page.has_more && page.next_offset < range.end {
            self.unread.push_front(range);
        }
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

/// Without an index, the leader would do the scan, and a search could not pause it.
async fn indexed_key(client: &Client, topic: &str, key: &str) -> Result<Option<KeyStream>> {
    let described = client.admin().describe_topic(topic).await?.topic;
    let described = described.unwrap_or_default();
    let has_index = described
        .config
        .get(KEY_INDEX)
        .is_some_and(|it| it == "true");
    let id = TopicId::parse(&described.id).filter(|_| has_index);
    Ok(id.map(|id| client.key(topic, key).with_topic_id(id)))
}
