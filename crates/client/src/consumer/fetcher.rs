//! The task that reads one partition. It opens one fetch stream after another, each at the current
//! position.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use quipu_model::{
    Baseline, Isolation, Offset, OffsetGaps, RecordBatch, TopicId, batch::BatchHeader,
};
use quipu_proto::v1::{FetchResponse, FetchStreamRequest};
use tokio::{
    sync::mpsc::{self, error::SendTimeoutError},
    time::{Instant, sleep},
};

use super::{
    ConsumerConfig, OffsetReset,
    buffer::{Buffer, Space},
    lookup::{Lookup, decode_baseline, decode_gaps, encode_baseline},
    loss::GroupTopic,
    outage::{Outage, OutageWarnings},
    pace::{MAX_STALL, Pace},
    statistics::FetchCounters,
};
use crate::{
    OffsetSpec, Outcome, Result,
    admin::isolation_to_proto,
    backoff::backoff,
    broker_channel::BrokerChannel,
    cluster::Cluster,
    error::{Error, ErrorReason},
    leaders::LEADER_SILENCE_TIMEOUT,
    rpc::log_streams::{self, Fetched},
    topics::PartitionLeader,
};

/// The maximum number of streams on one connection. Servers limit them, by default to 200 or fewer,
/// and a stream above the limit would wait forever.
const STREAMS_PER_CONNECTION: usize = 100;

/// After this many attempts without progress, the fetcher reads from the leader. The client may be
/// unable to reach the replica in its rack.
const MAX_ATTEMPTS_IN_RACK: u32 = 5;

const TOPIC_ID: &str = "quipu-topic-id";

/// The connections of one consumer. They are not shared with other users of the client, because
/// unread data fills their flow-control windows. Each stream holds a reference to its connection,
/// so the reference count shows the number of streams.
pub(super) type ConnectionPool = Mutex<HashMap<Box<str>, Vec<Arc<BrokerChannel>>>>;

/// A message from a fetcher to its consumer.
#[derive(Debug)]
pub(super) enum FetchEvent {
    /// All batches before this offset. There are none if the broker skipped all of them.
    Batches(Vec<UncheckedBatch>, Offset, Space),
    /// The position was out of range. Reading continues at this offset.
    PositionReset(Offset),
}

/// The consumer checks a batch just before it decodes it, so that it loads the bytes only once.
#[derive(Debug)]
pub(super) struct UncheckedBatch {
    pub(super) base_offset: Offset,
    pub(super) bytes: Bytes,
}

/// What the brokers have told the fetchers of a partition.
#[derive(Clone, Debug, Default)]
pub(super) struct Observed {
    /// The end of the readable records.
    pub(super) readable_end: Option<Offset>,
    pub(super) gaps: OffsetGaps,
    pub(super) baseline: Baseline,
    /// Whether the read has not begun, and starts at the oldest record. Retention can move that one
    /// after its lookup.
    pub(super) wants_oldest: bool,
}

pub(super) struct Fetcher {
    pub(super) cluster: Arc<Cluster>,
    pub(super) connections: Arc<ConnectionPool>,
    pub(super) buffer: Arc<Buffer>,
    pub(super) config: ConsumerConfig,
    pub(super) topic: Arc<str>,
    pub(super) topic_id: Arc<OnceLock<TopicId>>,
    pub(super) partition: u32,
    /// The next offset to read.
    pub(super) position: Offset,
    /// The offset at which to stop.
    pub(super) end: Option<Offset>,
    /// The group of a member. It waits for a topic or partition that a broker does not know,
    /// instead of reporting the error.
    pub(super) group: Option<Arc<str>>,
    pub(super) outage: Outage,
    pub(super) pace: Pace,
    pub(super) warnings: Arc<OutageWarnings>,
    pub(super) counters: Arc<FetchCounters>,
    pub(super) observed: Arc<Mutex<Observed>>,
}

/// Why a stream ended without an error.
enum StreamEnd {
    /// Everything was read, or the consumer is gone.
    Finished,
    /// The broker closed the stream. Open another one.
    Closed,
    /// The stream has brought the one message that had room.
    Served,
    /// The consumer did not take these batches within [`MAX_STALL`].
    Stalled(Result<FetchEvent>),
    /// The buffer of the consumer had no room within [`MAX_STALL`].
    BufferFull,
    /// An open transaction has kept the read from its end for the whole timeout.
    HeldBack(Error),
}

impl Fetcher {
    /// Reads until the end, or until the consumer aborts this task. After a permanent error, that
    /// error is the last message.
    pub(super) async fn run(mut self, batches: mpsc::Sender<Result<FetchEvent>>) {
        let mut attempt = 0;
        let mut leader: Option<Box<str>> = None;
        let (mut not_before, mut warned_at) = (None, None);
        while !self.is_finished() && !batches.is_closed() {
            self.pace.wait(self.buffer.has_room(), false).await;
            let began_at = self.position;
            let error = match self
                .read_stream(&batches, leader.take(), not_before, attempt)
                .await
            {
                Ok(StreamEnd::Finished) => return,
                Ok(StreamEnd::Stalled(fetched)) => {
                    // If one of these fails, the consumer is gone, which ends the loop.
                    let _ = batches.send(fetched).await;
                    let emptied = batches.reserve_many(batches.max_capacity());
                    drop(self.pace.wait(emptied, true).await);
                    continue;
                }
                Ok(StreamEnd::BufferFull) => {
                    self.outage.end();
                    self.pace.wait(self.buffer.has_room(), true).await;
                    continue;
                }
                Ok(StreamEnd::Served) => continue,
                Ok(StreamEnd::HeldBack(error)) => {
                    // This fails if the consumer is gone.
                    let _ = batches.send(Err(error)).await;
                    return;
                }
                Ok(StreamEnd::Closed) => None,
                Err(error) => Some(error),
            };
            let handled = match error {
                None => Ok(()),
                Some(error) if error.is(ErrorReason::OffsetOutOfRange) => {
                    self.reset_position(&batches, error).await
                }
                Some(error) if error.is_retryable() || self.may_appear(&error) => {
                    if error.is(ErrorReason::StorageFailed)
                        && warned_at.replace(self.position) != Some(self.position)
                    {
                        tracing::warn!(target: "quipu_client::consumer::storage", topic = %self.topic, partition = self.partition, %error, "the broker cannot read the records: retrying");
                    }
                    leader = error.leader().map(Into::into);
                    self.on_failure(&error)
                }
                Some(error) => Err(error),
            };
            if let Err(error) = handled {
                // This fails if the consumer is gone.
                let _ = batches.send(Err(error)).await;
                return;
            }
            not_before = Some(Instant::now());
            attempt = if self.position > began_at {
                1
            } else {
                attempt + 1
            };
            let (first, most) = (self.config.retry_backoff, self.config.retry_backoff_max);
            sleep(backoff(attempt, first, most)).await;
        }
    }

    /// Notes a failure that a retry may overcome.
    ///
    /// # Errors
    /// Returns an error if a read with an end has failed for the whole request timeout.
    fn on_failure(&mut self, error: &Error) -> Result<()> {
        let (topic, partition, offset) = (&self.topic, self.partition, self.position);
        let (outage, timeout) = (
            self.outage.on_failure(error),
            self.cluster.request_timeout(),
        );
        if self.end.is_some() && outage >= timeout {
            let message = format_args!(
                "{topic}/{partition} could not be read at offset {offset} for {timeout:?}: {error}"
            );
            return Err(Error::timed_out(message, Outcome::Definite));
        }
        self.counters.count_retry();
        if self.warnings.is_due(outage) {
            tracing::warn!(%topic, partition, %error, "a partition could not be read for {outage:.0?}: retrying");
        } else {
            tracing::debug!(%topic, partition, %error, "fetch failed: retrying");
        }
        Ok(())
    }

    /// Warns of an open stream that has an end, but brings nothing. This is no error, because the
    /// end may lie in the future.
    fn warn_of_silence(&self, time: Duration) {
        if self.warnings.is_due(time) {
            tracing::warn!(topic = %self.topic, partition = self.partition, offset = %self.position, "no records arrived for {time:?}: the read waits for the rest of its range");
        }
    }

    /// Returns an error if the records up to the end exist, but follow an open transaction.
    async fn open_transaction_error(&self, waited: Duration) -> Option<Error> {
        let (topic, partition, lookup) = (&self.topic, self.partition, self.lookup());
        let (end, latest) = (self.end?, lookup.high_watermark().await.ok()?);
        let stable = lookup.offset(OffsetSpec::Latest).await.ok()?;
        (stable <= self.position && end <= latest).then(|| {
            Error::held_back(format_args!(
                "an open transaction has held back {topic}/{partition} from offset {stable} to {end} for {waited:?}: read again when it has ended, or see `quipu txn list`"
            ))
        })
    }

    fn lookup(&self) -> Lookup<'_> {
        Lookup::of(&self.cluster, &self.topic, self.partition, &self.config)
    }

    /// Returns whether the error only shows that a broker does not know the partition yet.
    fn may_appear(&self, error: &Error) -> bool {
        let is_unknown =
            error.is(ErrorReason::UnknownTopic) || error.is(ErrorReason::UnknownPartition);
        self.group.is_some() && is_unknown
    }

    fn is_finished(&self) -> bool {
        self.end.is_some_and(|end| self.position >= end)
    }

    /// Reads one stream until it ends.
    async fn read_stream(
        &mut self,
        batches: &mpsc::Sender<Result<FetchEvent>>,
        leader: Option<Box<str>>,
        not_before: Option<Instant>,
        attempt: u32,
    ) -> Result<StreamEnd> {
        let address = match leader {
            Some(leader) => leader,
            None => {
                let (topic, partition) = (&self.topic, self.partition);
                let read_replica = self
                    .cluster
                    .read_replica(topic, partition, not_before, attempt);
                read_replica.await?
            }
        };
        let brokers = Arc::clone(&self.cluster.reachability);
        let failed = |status: tonic::Status| brokers.on_failure(&address, &status);
        let max_bytes = self.config.fetch_max_bytes.min(self.buffer.message_bytes());
        let known_end = self.observed.lock().readable_end;
        let single_message = self.pace.is_slow() && known_end.is_none_or(|it| it > self.position);
        // A partition that may be empty must not hold space that the others need.
        let mut reserved = None;
        if single_message && known_end.is_some() {
            let bytes = self.pace.last_bytes.max(max_bytes as usize);
            reserved = Some(self.pace.wait(self.buffer.reserve(bytes), false).await);
        }
        let request = FetchStreamRequest {
            single_message,
            topic: self.topic.as_ref().to_owned(),
            partition: self.partition,
            offset: self.position.get(),
            max_bytes,
            end_offset: self.end.map(Offset::get),
            baseline: Some(encode_baseline(match self.config.skips_losses() {
                true => Baseline::ANY,
                false => self.observed.lock().baseline,
            })),
            isolation: isolation_to_proto(self.config.isolation).into(),
            rack: match attempt < MAX_ATTEMPTS_IN_RACK {
                true => self.cluster.rack.lock().clone(),
                false => String::new(),
            },
        };
        let channel = self.channel(&address)?;
        let request = self.cluster.with_client_id(request);
        let timeout = self.cluster.request_timeout();
        let mut stream = tokio::select! {
            stream = log_streams::fetch(BrokerChannel::clone(&channel), request) => stream.map_err(failed)?,
            new_leader = self.newer_leader(&address) => return Err(Error::leader_replaced(&address, new_leader.address)),
            () = self.counters.silence(timeout) => {
                return Err(Error::no_response(&address, timeout));
            }
        };
        self.check_topic_id(&stream.headers)?;
        self.outage.on_stream_opened();
        loop {
            let receiving = async {
                match single_message {
                    true => Some(stream.fetched().await),
                    false => self.buffer.admit(stream.fetched(), MAX_STALL).await,
                }
            };
            let message = tokio::select! {
                message = receiving => match message {
                    Some(message) => message.map_err(failed)?,
                    None => return Ok(StreamEnd::BufferFull),
                },
                () = self.counters.silence(timeout), if self.end.is_some() => {
                    if let Some(error) = self.open_transaction_error(timeout).await {
                        return Ok(StreamEnd::HeldBack(error));
                    }
                    self.warn_of_silence(timeout);
                    continue;
                }
            };
            let Some(Fetched {
                response,
                batches: unchecked,
            }) = message
            else {
                // The broker ends a stream with an end offset when it has sent everything, even if
                // the last offsets contain no record.
                return Ok(match self.end {
                    Some(_) => StreamEnd::Finished,
                    None => StreamEnd::Closed,
                });
            };
            let throttle = Duration::from_millis(response.throttle_time_ms.into());
            let before = self.position;
            let bytes = unchecked.iter().map(Bytes::len).sum();
            let space = self.buffer.take(bytes);
            drop(reserved.take());
            self.pace.last_bytes = bytes;
            let fetched = self.decode_batches(response, unchecked)?;
            self.counters.count_fetched(bytes);
            if self.position > before {
                self.outage.end();
                let fetched = Ok(FetchEvent::Batches(fetched, self.position, space));
                match batches.send_timeout(fetched, MAX_STALL).await {
                    Ok(()) => {}
                    Err(SendTimeoutError::Timeout(fetched)) => {
                        return Ok(StreamEnd::Stalled(fetched));
                    }
                    Err(SendTimeoutError::Closed(_)) => return Ok(StreamEnd::Finished),
                }
            }
            if self.is_finished() {
                return Ok(StreamEnd::Finished);
            }
            // The client exceeded its quota. Do not fetch this partition until the time has passed.
            if !throttle.is_zero() {
                sleep(throttle).await;
            }
            if single_message {
                return Ok(match self.position > before {
                    true => StreamEnd::Served,
                    false => StreamEnd::Closed,
                });
            }
        }
    }

    /// Fails if a stream reads another topic than the one to which the position belongs.
    fn check_topic_id(&self, headers: &HeaderMap) -> Result<()> {
        let header = headers.get(TOPIC_ID).and_then(|it| it.to_str().ok());
        let Some(id) = header.and_then(TopicId::parse) else {
            return Ok(());
        };
        // A group member takes the id only from its assignment. If it took a wrong one from a
        // stream, it would retry forever.
        let known = match self.group.is_some() {
            true => self.topic_id.get(),
            false => Some(self.topic_id.get_or_init(|| id)),
        };
        match known.is_none_or(|known| *known == id) {
            true => Ok(()),
            false => Err(Error::topic_replaced(&self.topic)),
        }
    }

    /// Waits until a broker that does not respond has been replaced as the leader.
    ///
    /// This applies only while a stream is being opened. An open stream may be silent because there
    /// are no new records. The connection's keep-alive detects a failed broker, and a broker that
    /// loses the leadership ends the stream itself.
    async fn newer_leader(&self, silent: &str) -> PartitionLeader {
        sleep(LEADER_SILENCE_TIMEOUT).await;
        let (topic, partition) = (&self.topic, self.partition);
        let epoch = self.cluster.known_epoch(topic, partition).await;
        let newer = self
            .cluster
            .await_newer_leader(topic, partition, silent, epoch);
        newer.await
    }

    /// Reads the headers in a message, and moves the position past them.
    fn decode_batches(
        &mut self,
        message: FetchResponse,
        batches: Vec<Bytes>,
    ) -> Result<Vec<UncheckedBatch>> {
        if let Some(error) = message.error {
            return Err(Error::from_proto(error));
        }
        let end = match (self.config.isolation, message.last_stable_offset) {
            (Isolation::ReadCommitted, Some(stable)) => stable,
            _ => message.high_watermark,
        };
        {
            let mut observed = self.observed.lock();
            (observed.readable_end, observed.wants_oldest) = (Some(Offset::new(end)), false);
            if let Some(baseline) = message.baseline {
                observed.baseline = decode_baseline(baseline);
                observed.gaps = decode_gaps(&message.gaps);
            }
        }
        let mut fetched = Vec::with_capacity(batches.len());
        for bytes in batches {
            let bad = |error| {
                Error::malformed(format_args!(
                    "{}/{} at offset {}: the broker sent an invalid record batch: {error}",
                    self.topic, self.partition, self.position
                ))
            };
            let header = BatchHeader::parse(&bytes).map_err(bad)?;
            if header.next_offset() <= self.position {
                // A corrupt header must not hide records.
                RecordBatch::from_bytes(bytes).map_err(bad)?;
                continue;
            }
            self.position = header.next_offset();
            fetched.push(UncheckedBatch {
                base_offset: header.base_offset,
                bytes,
            });
        }
        if let Some(next) = message.next_offset {
            self.position = self.position.max(Offset::new(next));
        }
        Ok(fetched)
    }

    /// Handles an offset that is out of range, as configured by [`OffsetReset`].
    async fn reset_position(
        &mut self,
        batches: &mpsc::Sender<Result<FetchEvent>>,
        error: Error,
    ) -> Result<()> {
        let wants_oldest = self.observed.lock().wants_oldest;
        if !(wants_oldest || self.config.skips_losses()) {
            let (group, topic) = (self.group.as_deref(), &*self.topic);
            return Err(error.with_advice(group.map(|group| GroupTopic { group, topic })));
        }
        match self.next_position(wants_oldest).await {
            // The next stream accepts the loss, or reports it.
            Ok(None) => {
                self.observed.lock().wants_oldest = false;
                Ok(())
            }
            Ok(Some(found)) => {
                tracing::warn!(
                    topic = %self.topic, partition = self.partition, offset = %self.position, new_offset = %found,
                    "offset out of range: the consumer continues from a new offset"
                );
                self.position = found;
                // This fails if the consumer is gone, which the caller notices too.
                let _ = batches.send(Ok(FetchEvent::PositionReset(found))).await;
                Ok(())
            }
            // The next stream fails with the same error, so this lookup is repeated.
            Err(error) if error.is_retryable() || self.may_appear(&error) => {
                self.on_failure(&error)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the offset at which to continue, or `None` if the position is inside the partition.
    async fn next_position(&self, wants_oldest: bool) -> Result<Option<Offset>> {
        let lookup = self.lookup();
        let first = lookup.offset(OffsetSpec::Earliest).await?;
        if self.position >= first && self.position <= lookup.high_watermark().await? {
            return Ok(None);
        }
        Ok(Some(match self.config.offset_reset {
            OffsetReset::Latest if !wants_oldest => lookup.offset(OffsetSpec::Latest).await?,
            _ => first,
        }))
    }

    fn channel(&self, address: &str) -> Result<Arc<BrokerChannel>> {
        let mut connections = self.connections.lock();
        let open = connections.values().map(Vec::len).sum();
        let connections = connections.entry(address.into()).or_default();
        // The pool itself holds one reference.
        let has_room =
            |channel: &&Arc<BrokerChannel>| Arc::strong_count(channel) <= STREAMS_PER_CONNECTION;
        if let Some(channel) = connections.iter().find(has_room) {
            return Ok(Arc::clone(channel));
        }
        let window = self.buffer.window_bytes(open);
        let channel = Arc::new(self.cluster.dial_with_window(address, window)?);
        connections.push(Arc::clone(&channel));
        Ok(channel)
    }
}
