//! Reads the records of one key, and appends to them on a condition. See [`KeyStream`].

mod route;
mod types;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_model::{Offset, TimestampMs, TopicId, batch::RecordHeader};
use quipu_proto::v1;

pub use self::types::{Condition, KeyAppended, KeyHistory, KeyStart, LastRecord};
use crate::{Client, ConsumerRecord, Error, Payload, Record, Result, cluster::Cluster, rpc};

/// The records of one key in one topic. It is cheap to create and to clone.
///
/// A stream and its clones stay with the topic that has answered their first call. They fail if it
/// is deleted, even if another topic gets its name.
///
/// # Example
///
/// ```
/// use quipu_client::Condition;
///
/// # #[tokio::main]
/// # async fn main() -> anyhow::Result<()> {
/// # let cluster = quipu_testing::TestCluster::start(1).await?;
/// # cluster.create_topic("wallets", 3).await?;
/// # let client = cluster.client();
/// let ada = client.key("wallets", "ada");
/// let opened = ada.append([ada.record().value("opened")], Condition::NoRecord).await?;
///
/// let unchanged = Condition::UnchangedSince(opened.next_offset);
/// let paid = ada.append([ada.record().value("paid 30")], unchanged).await?;
/// let late = ada.append([ada.record().value("paid 50")], unchanged).await;
/// assert_eq!(late.unwrap_err().conflict(), Some(paid.offset));
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct KeyStream {
    cluster: Arc<Cluster>,
    topic: Arc<str>,
    key: Bytes,
    topic_id: Arc<OnceLock<TopicId>>,
}

impl Client {
    /// Returns the stream of a key's records.
    pub fn key<'a>(&self, topic: &str, key: impl Into<Payload<'a>>) -> KeyStream {
        KeyStream {
            cluster: self.cluster(),
            topic: topic.into(),
            key: owned(key.into()),
            topic_id: Arc::default(),
        }
    }
}

impl KeyStream {
    /// Binds the stream to the topic from which a stored offset comes.
    #[must_use]
    pub fn with_topic_id(self, id: TopicId) -> Self {
        let topic_id = Arc::new(id.into());
        Self { topic_id, ..self }
    }

    /// Returns the id of the topic, once a call has succeeded.
    pub fn topic_id(&self) -> Option<TopicId> {
        self.topic_id.get().copied()
    }

    /// Returns a record with this topic and key. Without a value, it is a tombstone.
    pub fn record(&self) -> Record<'_> {
        Record::new(&self.topic).key(&self.key)
    }

    /// Returns the last record of the key that the topic holds.
    ///
    /// # Errors
    /// Returns an error if added partitions have moved the key, or if no leader answers in time.
    pub async fn last(&self) -> Result<LastRecord> {
        let request = v1::ReadKeyRequest {
            last: true,
            ..self.read_request()
        };
        let mut read = self.read(request).await?;
        Ok(LastRecord {
            record: read.records.pop(),
            next_offset: read.next_offset,
        })
    }

    /// Returns all records of the key from an offset on. [`Self::read_page`] needs less memory.
    ///
    /// # Errors
    /// Fails like [`Self::last`], and with `OffsetOutOfRange` if records can have been deleted.
    pub async fn read_from(&self, offset: Offset) -> Result<KeyHistory> {
        self.read_all(offset, KeyStart::Offset).await
    }

    /// Returns all records of the key that the topic still holds.
    ///
    /// # Errors
    /// Fails like [`Self::last`].
    pub async fn read_retained(&self) -> Result<KeyHistory> {
        self.read_all(Offset::ZERO, KeyStart::Retained).await
    }

    /// Returns the next records of the key, about 1 MiB at most. A page can be empty although
    /// [`KeyHistory::has_more`] is set.
    ///
    /// # Errors
    /// Fails like [`Self::read_from`].
    pub async fn read_page(&self, start: KeyStart) -> Result<KeyHistory> {
        self.page(None, start).await
    }

    /// Like [`Self::read_page`], in any partition. This finds the records of a producer that
    /// chooses partitions by itself, and those from before partitions were added.
    ///
    /// # Errors
    /// Fails like [`Self::read_from`], but never because the key has moved.
    pub async fn read_page_in(&self, partition: u32, start: KeyStart) -> Result<KeyHistory> {
        self.page(Some(partition), start).await
    }

    async fn page(&self, partition: Option<u32>, start: KeyStart) -> Result<KeyHistory> {
        let (KeyStart::Offset(offset) | KeyStart::Retained(offset)) = start;
        let request = v1::ReadKeyRequest {
            partition,
            from_offset: offset.get(),
            skip_deleted: matches!(start, KeyStart::Retained(_)),
            ..self.read_request()
        };
        self.read(request).await
    }

    /// Stores all records if the condition holds, and otherwise none. Create them with
    /// [`Self::record`]. The client repeats the call through failovers, and stores them once.
    ///
    /// # Errors
    /// If the key has another record, [`Error::conflict`] returns its offset. The call also fails
    /// if deletions or added partitions hide the answer, and for the reasons of a producer.
    pub fn append<'r>(
        &self,
        records: impl IntoIterator<Item = Record<'r>>,
        condition: Condition,
    ) -> BoxFuture<'_, Result<KeyAppended>> {
        let id = format!("{:032x}", rand::random::<u128>());
        let request = self.append_request(id, &mut records.into_iter(), condition);
        Box::pin(async move {
            let mut request = request?;
            request.first_attempt = true;
            // With an offset, only a deletion after it can hide an attempt from the next one.
            if condition == Condition::NoRecord {
                let last = self.last().await?;
                if last.record.is_none() {
                    request.topic_id = self.topic_id_text();
                    request.condition = Some(Condition::UnchangedSince(last.next_offset).encode());
                }
            }
            self.send_append(Ok(request)).await
        })
    }

    /// Like [`Self::append`], with an id of 1 to 128 bytes. A later call with the same id, records
    /// and condition returns the first result, also in another process.
    ///
    /// # Errors
    /// Fails like [`Self::append`]. Except for a conflict, the outcome is indefinite, because an
    /// earlier call can have stored the records. So [`Condition::NoRecord`] also fails, with
    /// `OffsetOutOfRange`, once the partition has deleted any record or tombstone.
    pub fn append_with_id<'r>(
        &self,
        id: &str,
        records: impl IntoIterator<Item = Record<'r>>,
        condition: Condition,
    ) -> BoxFuture<'_, Result<KeyAppended>> {
        let request = self.append_request(id.to_owned(), &mut records.into_iter(), condition);
        Box::pin(self.send_append(request))
    }

    async fn send_append(&self, request: Result<v1::AppendToKeyRequest>) -> Result<KeyAppended> {
        let request = request?;
        let call = |is_first| {
            rpc::records::APPEND_TO_KEY.with(&v1::AppendToKeyRequest {
                first_attempt: request.first_attempt && is_first,
                ..request.clone()
            })
        };
        let appending = self.call_leader(None, rpc::bundles::APPEND_TO_KEYS, &call);
        let response = appending.await.map_err(|error| {
            match request.first_attempt || error.conflict().is_some() {
                true => error,
                false => error.into_indefinite(),
            }
        })?;
        self.note_answer(&response.topic_id, response.forwarded);
        Ok(KeyAppended {
            partition: response.partition,
            offset: Offset::new(response.offset),
            next_offset: Offset::new(response.next_offset),
            is_duplicate: response.duplicate,
        })
    }

    fn append_request(
        &self,
        append_id: String,
        records: &mut dyn Iterator<Item = Record<'_>>,
        condition: Condition,
    ) -> Result<v1::AppendToKeyRequest> {
        Ok(v1::AppendToKeyRequest {
            topic: self.topic.to_string(),
            topic_id: self.topic_id_text(),
            key: self.key.clone(),
            records: records.map(|it| self.encode(it)).collect::<Result<_>>()?,
            condition: Some(condition.encode()),
            append_id,
            first_attempt: false,
        })
    }

    fn encode(&self, record: Record<'_>) -> Result<v1::PlainRecord> {
        let has_other_key = record.key.as_deref().is_some_and(|it| *it != *self.key);
        if *record.topic != *self.topic || has_other_key || record.partition.is_some() {
            return Err(Error::invalid(format_args!(
                "a record for a key of topic {} has another topic or key, or a partition: leave them out, as KeyStream::record does",
                self.topic
            )));
        }
        let header = |&(name, value): &(&str, Option<&[u8]>)| v1::Header {
            key: name.to_owned(),
            value: value.map(Bytes::copy_from_slice),
        };
        Ok(v1::PlainRecord {
            key: None,
            headers: record.all_headers().iter().map(header).collect(),
            timestamp_ms: record.timestamp.map(TimestampMs::get),
            value: record.value.map(owned),
        })
    }

    async fn read_all(&self, from: Offset, start: fn(Offset) -> KeyStart) -> Result<KeyHistory> {
        let mut history = self.read_page(start(from)).await?;
        while history.has_more {
            let page = self.read_page(start(history.next_offset)).await?;
            history.records.extend(page.records);
            (history.next_offset, history.has_more) = (page.next_offset, page.has_more);
        }
        Ok(history)
    }

    fn read_request(&self) -> v1::ReadKeyRequest {
        v1::ReadKeyRequest {
            topic: self.topic.to_string(),
            topic_id: self.topic_id_text(),
            key: self.key.clone(),
            ..v1::ReadKeyRequest::default()
        }
    }

    fn read(&self, request: v1::ReadKeyRequest) -> BoxFuture<'_, Result<KeyHistory>> {
        Box::pin(async move {
            let call = |_| rpc::records::READ_KEY.with(&request);
            // A read has no effect, whatever has become of its attempts.
            let reading = self.call_leader(request.partition, rpc::bundles::READ_KEYS, &call);
            let response = reading.await.map_err(Error::into_definite)?;
            self.note_answer(&response.topic_id, response.forwarded);
            let records = response.records.into_iter();
            Ok(KeyHistory {
                records: records.map(|it| self.decode(it)).collect(),
                next_offset: Offset::new(response.next_offset),
                has_more: response.has_more,
            })
        })
    }

    fn decode(&self, record: v1::StoredRecord) -> ConsumerRecord {
        let headers = record.headers.into_iter().map(|it| RecordHeader {
            key: it.key.into(),
            value: it.value,
        });
        ConsumerRecord {
            topic: Arc::clone(&self.topic),
            partition: record.partition,
            offset: Offset::new(record.offset),
            timestamp: record
                .timestamp_ms
                .map_or(TimestampMs::NONE, TimestampMs::new),
            key: record.key,
            value: record.value,
            headers: headers.collect(),
        }
    }

    fn topic_id_text(&self) -> String {
        self.topic_id().map(|it| it.to_string()).unwrap_or_default()
    }

    fn note_answer(&self, topic_id: &str, is_forwarded: bool) {
        if let Some(id) = TopicId::parse(topic_id) {
            self.topic_id.get_or_init(|| id);
        }
        if is_forwarded {
            self.cluster.doubt_leaders(&self.topic);
        }
    }
}

fn owned(payload: Payload<'_>) -> Bytes {
    match payload {
        Payload::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
        Payload::Owned(bytes) => bytes,
    }
}
