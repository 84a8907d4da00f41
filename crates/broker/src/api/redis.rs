//! The streams and keys of Redis clients. Any node serves these requests.
//!
//! Each request fails if the client lacks the right to it, or if its partition has no leader for 15
//! seconds. `docs/redis.md` lists the rights.

mod channels;
mod commands;
mod isolation;
mod keys;
mod requests;
mod rights;
mod transactions;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
pub use quipu_keys::{Delivery, Interest, KeyClient, Popped, SubscriptionCount, Turn, keyspace};
use quipu_metadata::{BrokerError, Outcome, Provision, Reason, Topic, Traffic, redis_stream};
use quipu_model::{REDIS_STREAM, TimestampType, TopicId, TopicName, acl::Operation as Right};
use quipu_node::Records;
pub use quipu_streams::{
    Acknowledge, AddConsumer, ClaimEntries, ClaimIdle, ClaimTerms, CreateGroup, DeleteEntries,
    Delivered, DescribeGroup, DescribeStream, DestroyGroup, EntryId, ExpireStream, FindGroup,
    IdExt, KeyExpiry, Length, ListPending, MAX_ID, MoveGroup, NewEntries, Page, PageSize,
    PendingSummary, ReadNew, ReadPending, ReadRange, RemoveConsumer, RemoveConsumerWith,
    SealedEntries, StreamEntry, StreamGroupSummary, StreamPlace, TRIM_STEP, Threshold, Timed,
    TrimStream, WaitForEnd, WaitForNew, page_bytes,
};
use quipu_streams::{NEW_STREAM_SETTINGS, Subject, group_resource, no_times_error, topic_of};

pub use self::{
    channels::Subscriber,
    requests::StreamRequest,
    transactions::{OpenTransaction, Planned},
};
pub use super::redis_metrics::RedisMetrics;
use super::{Resource, Services, Session, last_key::Located};
pub use crate::access::key_resource;

/// The limit for the name of a group or a consumer.
const MAX_NAME_BYTES: usize = 255;
/// The first record of a Kafka producer in an unclaimed topic changes no metadata.
const UNCLAIMED_POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Debug)]
pub enum StreamError {
    NoStream,
    NoGroup,
    /// A command for streams has found a value, or the reverse.
    WrongType,
    Failed(BrokerError),
}

impl From<BrokerError> for StreamError {
    fn from(error: BrokerError) -> Self {
        match error.reason {
            Reason::UnknownTopic => Self::NoStream,
            // An append can fail because the queue that owns its topic is gone.
            Reason::UnknownGroup if error.outcome == quipu_metadata::Outcome::Definite => {
                Self::NoGroup
            }
            _ => Self::Failed(error),
        }
    }
}

type Reply<'a, T> = BoxFuture<'a, Result<T, StreamError>>;

/// A stream to which a client may add entries.
#[derive(Debug)]
pub struct Writable(Arc<Topic>);

impl Writable {
    pub fn id(&self) -> StreamId {
        StreamId(self.0.id)
    }

    /// Returns the limit for [`NewEntries::push`].
    pub fn max_bytes(&self) -> usize {
        self.0.config.max_message_bytes as usize
    }

    fn addition_error(&self, error: BrokerError) -> StreamError {
        match error.reason {
            Reason::BatchTooLarge => StreamError::Failed(BrokerError::new(
                error.reason,
                format!(
                    "the entry exceeds the {} bytes that topic {} accepts: send a smaller one, or raise max.message.bytes",
                    self.max_bytes(),
                    self.0.name
                ),
            )),
            Reason::InvalidBatch if self.0.config.cleanup.compact => {
                let message = format!(
                    "topic {} is compacted, and an entry is a record without a key: write with another protocol, or set cleanup.policy=delete",
                    self.0.name
                );
                StreamError::Failed(BrokerError::new(error.reason, message))
            }
            // A reader may have got the entries, so they must not go to the next stream unasked.
            Reason::UnknownTopic if error.outcome == Outcome::Indefinite => {
                let message = format!(
                    "stream {} has expired or was deleted during the write: add the entry again if a duplicate is harmless",
                    self.0.name
                );
                StreamError::Failed(BrokerError::indefinite(Reason::TimedOut, message))
            }
            _ => error.into(),
        }
    }

    /// Checks that an entry's trim can work, before the entry is stored.
    ///
    /// # Errors
    /// Returns an error if the trim needs times that the topic does not have.
    pub fn check(&self, trim: &TrimStream) -> Result<(), StreamError> {
        let has_times = self.0.config.timestamp_type == TimestampType::LogAppendTime;
        match trim.threshold {
            Some(Threshold::MinId(id)) if id.ms > 0 && !has_times => Err(no_times_error().into()),
            _ => Ok(()),
        }
    }
}

/// The requests of a session about streams and keys.
#[derive(Clone, Copy, Debug)]
pub struct RedisCalls<'a> {
    session: &'a Session,
    /// Any other stream counts as missing.
    only: Option<StreamId>,
    /// Whether a value has each of these keys. The keyspace is not asked about them.
    values: Option<&'a BTreeMap<Bytes, bool>>,
    /// Whether the requests are steps of a transaction that has its streams.
    has_hold: bool,
}

/// Tells a stream from the earlier and the later ones with its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamId(TopicId);

impl Session {
    /// Returns the requests about streams and keys.
    pub fn redis(&self) -> RedisCalls<'_> {
        RedisCalls {
            session: self,
            only: None,
            values: None,
            has_hold: false,
        }
    }
}

/// An operation that may have taken effect on a deleted stream must not also cut its successor.
fn replaced_error(topic: &TopicName) -> StreamError {
    let message = format!(
        "stream {topic} was deleted and created again during the command: check it before you repeat the command"
    );
    StreamError::Failed(BrokerError::indefinite(Reason::TimedOut, message))
}

fn invalid(message: String) -> StreamError {
    StreamError::Failed(BrokerError::new(Reason::InvalidRequest, message))
}

fn check_one_partition(topic: &Topic) -> Result<(), StreamError> {
    match topic.assignments.len() {
        1 => Ok(()),
        count => Err(invalid(format!(
            "topic {} has {count} partitions, and a stream has one: use another key, or read the topic with a Kafka client",
            topic.name
        ))),
    }
}

impl<'a> RedisCalls<'a> {
    fn services(self) -> &'a Services {
        self.session.unrestricted()
    }

    fn known_topic(self, name: &TopicName) -> Option<Arc<Topic>> {
        let topic = self.services().node.metadata.image().topic(name).cloned();
        topic.filter(|it| self.reaches(it))
    }

    fn reaches(self, topic: &Topic) -> bool {
        self.only.is_none_or(|only| only.0 == topic.id)
    }

    /// Like [`Self::known_topic`], for a key.
    fn locate(self, key: &[u8]) -> Result<Located, BrokerError> {
        let metadata = &self.services().node.metadata;
        let mut located = self.session.last_key.locate(metadata, key)?;
        located.topic.take_if(|it| !self.reaches(it));
        Ok(located)
    }

    /// Returns the stream that this node knows for a key.
    pub fn stream_id(self, key: &[u8]) -> Option<StreamId> {
        Some(StreamId(self.locate(key).ok()?.topic?.id))
    }

    /// Returns requests that do not reach a successor of a stream, whose offsets start again.
    #[must_use]
    pub fn only(self, stream: StreamId) -> Self {
        Self {
            only: Some(stream),
            ..self
        }
    }

    /// Returns requests for a transaction, whose later commands for keys have already run. `values`
    /// says which keys had a value before those commands.
    #[must_use]
    pub fn knowing(self, values: Option<&'a BTreeMap<Bytes, bool>>) -> Self {
        Self { values, ..self }
    }

    /// Checks that Redis clients may remove the records of a topic.
    fn check_enabled(self, topic: &Topic) -> Result<(), StreamError> {
        if topic.enables_stream() {
            return Ok(());
        }
        let (owner, name) = (self.session.topics().owner_of(topic), &topic.name);
        Err(match owner.rules().is_protected {
            true => {
                let problem = "Redis clients cannot remove its records: use another key";
                StreamError::Failed(owner.refusal(name, problem))
            }
            false => invalid(format!(
                "topic {name} was not created as a stream, so Redis clients cannot remove its records: allow it with `quipu topic alter {name} --config {REDIS_STREAM}=true`"
            )),
        })
    }

    /// Returns whether a reader may have created a topic before its stream.
    fn is_unclaimed(self, topic: &Topic) -> bool {
        topic.is_automatic && self.services().node.metadata.image().is_unclaimed(topic)
    }

    /// Returns the topic of a stream. The caller has authorized the request.
    async fn find(
        self,
        key: &[u8],
        Located { name, topic }: Located,
        creates: bool,
    ) -> Result<Arc<Topic>, StreamError> {
        self.services().node.check_ready()?;
        let topic = match topic.filter(|it| !self.is_unclaimed(it)) {
            Some(topic) => topic,
            None => Box::pin(self.find_elsewhere(key, &name, creates)).await?,
        };
        check_one_partition(&topic).map(|()| topic)
    }

    async fn find_elsewhere(
        self,
        key: &[u8],
        name: &TopicName,
        creates: bool,
    ) -> Result<Arc<Topic>, StreamError> {
        let node = &self.services().node;
        if self.known_topic(name).is_none() {
            node.controller()?.catch_up().await?;
        }
        if let Some(topic) = self.known_topic(name) {
            let may_claim = creates && self.session.may_create_topic(name.as_str());
            if !self.is_unclaimed(&topic) || creates && !may_claim {
                return Ok(topic);
            }
            if !creates && !node.is_empty(&topic, false).await? {
                return Ok(topic);
            }
        }
        if self.has_value(key).await? {
            return Err(StreamError::WrongType);
        }
        if !creates {
            return Err(StreamError::NoStream);
        }
        self.session.authorize_new_topic(name.as_str())?;
        // A value can still get the key. The leader of the stream then deletes it before any use.
        let settings = NEW_STREAM_SETTINGS.map(|(name, value)| (name.into(), value.into()));
        let settings = HashMap::from(settings);
        let wanted = Provision {
            is_isolated: self.has_hold,
            ..Provision::new(name, Some(1), settings, redis_stream(name))
        };
        Ok(node.provide_topic(wanted, self.session.author()).await?)
    }

    /// Finds a stream for [`RedisCalls::add`]. With `trims`, the client must be able to trim it.
    ///
    /// # Errors
    /// Returns an error if the stream is missing and may not be created.
    pub async fn open(
        self,
        key: &[u8],
        creates: bool,
        trims: bool,
    ) -> Result<Writable, StreamError> {
        let located = self.locate(key)?;
        let resource = Resource::Topic(located.name.as_str());
        self.session.check(Right::Write, resource)?;
        if trims {
            self.session.check(Right::Delete, resource)?;
        }
        let topic = self.find(key, located, creates).await?;
        if trims {
            self.check_enabled(&topic)?;
        }
        Ok(Writable(topic))
    }

    /// Stores entries together, and returns the id of the first one. The others follow it.
    ///
    /// # Errors
    /// Returns an error if the entries were not stored, or if that is unknown.
    pub async fn add(self, stream: &Writable, entries: NewEntries) -> Result<EntryId, StreamError> {
        self.session
            .throttle(entries.count().into(), entries.batch_bytes())
            .await;
        let storing = self.services().streams.add(stream.0.id, entries);
        storing.await.map_err(|error| stream.addition_error(error))
    }

    /// Performs an operation on a stream.
    pub fn call<O: StreamRequest>(self, key: &'a [u8], operation: O) -> Reply<'a, O::Reply> {
        const { assert!(O::ON_GROUP.is_none(), "the operation needs a group") };
        self.call_in_group(key, Default::default(), operation, false)
    }

    /// Performs an operation for a group and a consumer. With `creates`, a missing stream is
    /// created first.
    pub fn call_in_group<O: StreamRequest>(
        self,
        key: &'a [u8],
        (group, consumer): (Bytes, Bytes),
        operation: O,
        creates: bool,
    ) -> Reply<'a, O::Reply> {
        Box::pin(async move {
            let (mut located, right) = (self.locate(key)?, O::ON_TOPIC);
            let subject = Subject { group, consumer };
            self.authorize(&located.name, &subject, right, O::ON_GROUP)?;
            if creates {
                // This node can still know a stream that was deleted.
                Box::pin(self.services().node.controller()?.catch_up()).await?;
                located = self.locate(key)?;
            }
            let topic = self.find(key, located, creates).await?;
            if right == Right::Delete {
                self.check_enabled(&topic)?;
            }
            let records = self.session.records();
            let throttle = records.throttle_time(Traffic::Fetch);
            if right == Right::Read && !throttle.is_zero() {
                tokio::time::sleep(throttle).await;
            }
            let streams = &self.services().streams;
            let calling = streams.call(topic.id, subject.clone(), operation.clone());
            let mut reply = match calling.await {
                Err(error) if !O::WAITS && error.reason == Reason::UnknownTopic => {
                    let successor = Box::pin(self.successor(key, right, creates)).await?;
                    if right == Right::Delete && error.outcome == Outcome::Indefinite {
                        return Err(replaced_error(&topic.name));
                    }
                    Box::pin(streams.call(successor, subject, operation)).await?
                }
                reply => reply?,
            };
            let entries = O::entries(&reply);
            if !entries.is_empty() {
                records.charge_fetch(entries.iter().map(page_bytes).sum::<u64>() as usize);
            }
            if let Some(groups) = O::groups(&mut reply) {
                groups.retain(|it| {
                    group_resource(&topic.name, &it.name)
                        .is_ok_and(|it| self.session.may_describe(Resource::Group(&it)))
                });
            }
            Ok(reply)
        })
    }

    /// Returns the stream that has replaced a deleted one, which this node has still known.
    async fn successor(
        self,
        key: &[u8],
        right: Right,
        creates: bool,
    ) -> Result<TopicId, StreamError> {
        self.services().node.controller()?.catch_up().await?;
        let topic = self.find(key, self.locate(key)?, creates).await?;
        if right == Right::Delete {
            self.check_enabled(&topic)?;
        }
        Ok(topic.id)
    }

    fn authorize(
        self,
        topic: &TopicName,
        subject: &Subject,
        on_topic: Right,
        on_group: Option<Right>,
    ) -> Result<(), StreamError> {
        self.session
            .check(on_topic, Resource::Topic(topic.as_str()))?;
        if let Some(right) = on_group {
            if subject.group.len().max(subject.consumer.len()) > MAX_NAME_BYTES {
                return Err(invalid(format!(
                    "the name of a group or a consumer may have {MAX_NAME_BYTES} bytes: use a shorter one"
                )));
            }
            // An insecure node saves the name for each entry.
            if self.services().access.is_some() {
                self.session.check(
                    right,
                    Resource::Group(&group_resource(topic, &subject.group)?),
                )?;
            }
        }
        Ok(())
    }

    /// Resolves when this node may know a stream.
    pub fn created(self, key: Bytes) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let (name, mut applied) = (topic_of(&key), self.services().node.metadata.applied());
            let Ok(name) = name else { return };
            while self.known_topic(&name).is_none() && applied.changed().await.is_ok() {}
            if self
                .known_topic(&name)
                .is_some_and(|it| self.is_unclaimed(&it))
            {
                let _ = tokio::time::timeout(UNCLAIMED_POLL_INTERVAL, applied.changed()).await;
            }
        })
    }
}
