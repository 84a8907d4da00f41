//! The keys of streams, which share database 0 with the keyspace.

use std::sync::Arc;

use bytes::Bytes;
use quipu_metadata::{BrokerError, Reason, Role, Topic, stream_state_key};
use quipu_model::{PartitionId, acl::Operation as Right};
use quipu_streams::{EntryId, IdExt, Threshold, TimeToLive, TrimStream, key_of, topic_of};

use super::{RedisCalls, Reply, StreamError};
use crate::{access::key_resource, api::Resource};

impl<'a> RedisCalls<'a> {
    fn stream_of(self, key: &[u8]) -> Option<Arc<Topic>> {
        let topic = self.locate(key).ok()?.topic?;
        // A reader has created the topic, and the replicas on this node have no record.
        let is_empty = || {
            let ends = self.services().node.table.log_ends(topic.id);
            ends.values().max() == Some(&0)
        };
        (!(self.is_unclaimed(&topic) && is_empty())).then_some(topic)
    }

    /// Returns whether this node knows a stream with a key. The creation of a stream waits for the
    /// reachable nodes.
    ///
    /// # Errors
    /// Returns an error if the client is not authenticated any more.
    pub fn is_stream(self, key: &[u8]) -> Result<bool, BrokerError> {
        self.session.caller().check_authenticated()?;
        let may_know =
            |it: Arc<Topic>| self.session.may_describe(Resource::Topic(it.name.as_str()));
        Ok(self.stream_of(key).is_some_and(may_know))
    }

    /// Returns whether a stream keeps its key from the keyspace. The topic of another protocol is
    /// a stream only while the keyspace lacks its name.
    pub fn owns_key(self, key: &[u8]) -> bool {
        self.stream_of(key).is_some_and(|it| {
            it.enables_stream() && self.session.may_describe(Resource::Topic(it.name.as_str()))
        })
    }

    /// Waits until this node knows the streams that were created while it was paused or cut off.
    pub fn learn_streams(self) -> Reply<'a, ()> {
        Box::pin(async move {
            self.session.caller().check_authenticated()?;
            Ok(self.services().node.controller()?.catch_up().await?)
        })
    }

    /// Returns the milliseconds that a stream has left. It is missing once they have passed.
    pub fn stream_ttl(self, key: &'a [u8]) -> Reply<'a, Option<i64>> {
        Box::pin(async move {
            let topic = self.stream_of(key).ok_or(StreamError::NoStream)?;
            let image = self.services().node.metadata.image();
            let has_ledger = image.assignment(stream_state_key(topic.key(PartitionId::new(0))));
            if has_ledger.is_none() || !topic.enables_stream() {
                return Ok(None);
            }
            match self.call(key, TimeToLive).await {
                Err(StreamError::WrongType) => Err(StreamError::NoStream),
                items => Ok(items?.pop().and_then(|it| it.ttl_ms)),
            }
        })
    }

    /// Returns whether the client may know a key only as a stream. If it is none, it is missing.
    pub fn knows_only_stream(self, key: &[u8]) -> bool {
        self.may_only_on_stream(Right::Describe, key)
    }

    /// Returns whether the client may delete a key only as a stream.
    pub fn deletes_only_stream(self, key: &[u8]) -> bool {
        self.may_only_on_stream(Right::Delete, key)
    }

    fn may_only_on_stream(self, right: Right, key: &[u8]) -> bool {
        self.services().access.is_some()
            && !self
                .session
                .may_describe(Resource::Key(&key_resource(0, key)))
            && topic_of(key).is_ok_and(|it| self.session.may(right, Resource::Topic(it.as_str())))
    }

    /// Deletes a stream with its groups. If it has entries after `last`, it only loses the others.
    pub fn delete_stream(self, key: &'a [u8], last: Option<EntryId>) -> Reply<'a, ()> {
        Box::pin(async move {
            // This node can still know an earlier stream with this key.
            self.services().node.controller()?.catch_up().await?;
            let topic = self.stream_of(key).ok_or(StreamError::NoStream)?;
            let services = self
                .session
                .authorize(Right::Delete, Resource::Topic(topic.name.as_str()))?;
            self.check_enabled(&topic)?;
            let author = self.session.author();
            let mut first_kept = None;
            let ending = Box::pin(async {
                let Some(last) = last else {
                    return services.streams.end_before_deletion(&topic).await;
                };
                if services.streams.end_at(&topic, last).await? {
                    return Ok(());
                }
                first_kept = last.successor();
                let message = format!("stream {} has new entries: read them first", topic.name);
                Err(BrokerError::new(Reason::InvalidRequest, message))
            });
            let stream = (&*topic, Role::RedisStream);
            let deleting = services.queues.delete_topic_after(stream, ending, author);
            let deleted = deleting.await;
            let Some(first_kept) = first_kept else {
                return Ok(deleted?);
            };
            let trim = TrimStream {
                threshold: Some(Threshold::MinId(first_kept)),
                ..TrimStream::default()
            };
            self.call(key, trim).await.map(drop)
        })
    }

    /// # Errors
    /// Returns an error if a key has a stream that the client cannot delete.
    pub fn check_deletion(self, key: &[u8]) -> Result<(), StreamError> {
        let Some(topic) = self.stream_of(key) else {
            return Ok(());
        };
        let services = self
            .session
            .authorize(Right::Delete, Resource::Topic(topic.name.as_str()))?;
        self.check_enabled(&topic)?;
        Ok(services.streams.check_deletion(&topic)?)
    }

    /// Returns the keys of all streams, or an error if the client cannot delete one of them.
    pub fn flushed_streams(self) -> Reply<'a, Vec<Bytes>> {
        Box::pin(async move {
            self.learn_streams().await?;
            let (image, mut keys) = (self.services().node.metadata.image(), Vec::new());
            for topic in image.topics().filter(|it| it.enables_stream()) {
                // The usual error would reveal the name of the stream.
                if !self
                    .session
                    .may(Right::Delete, Resource::Topic(topic.name.as_str()))
                {
                    let message =
                        "database 0 has streams that this user may not delete: use SCAN and DEL";
                    return Err(BrokerError::new(Reason::TopicForbidden, message).into());
                }
                keys.extend(key_of(&topic.name).map(Bytes::from));
            }
            keys.iter().try_for_each(|it| self.check_deletion(it))?;
            Ok(keys)
        })
    }

    /// Returns the keys of the streams that the client may describe.
    pub fn stream_keys(self) -> Vec<Bytes> {
        let image = self.services().node.metadata.image();
        let streams = image.topics().filter(|it| it.enables_stream());
        let streams =
            streams.filter(|it| self.session.may_describe(Resource::Topic(it.name.as_str())));
        streams
            .filter_map(|it| key_of(&it.name))
            .map(Bytes::from)
            .collect()
    }
}
