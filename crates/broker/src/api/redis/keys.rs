//! The keys of Redis clients: values with an expiry, and the names of streams.

use std::sync::Arc;

use bytes::Bytes;
use quipu_metadata::{
    BrokerError, MetadataImage, Role, STREAM_EXPIRY_LEVEL, Topic, stream_state_key,
};
use quipu_model::{PartitionId, acl::Operation as Right};
use quipu_proto::peer::v1::{CreateKeysTopic, change_request::Change};
use quipu_streams::{
    MAX_KEY_BYTES, MAX_VALUE_BYTES, ReadKeys, Remote, RemoveKeys, ScanKeys, Subject, TimeToLive,
    key_of, scan_position, topic_of,
};

use super::{ExpireKey, KeyItem, RedisCalls, Reply, SetKey, StreamError, invalid};
use crate::api::Resource;

/// Returns the topic resource whose ACLs apply to a value. No topic has a colon in its name.
fn resource_of(key: &[u8]) -> String {
    format!("key:{}", key.escape_ascii())
}

impl<'a> RedisCalls<'a> {
    fn stream_of(self, key: &[u8]) -> Option<Arc<Topic>> {
        let topic = self.known_topic(&topic_of(key).ok()?)?;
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
            if has_ledger.is_none()
                || !topic.enables_stream()
                || !image.supports(STREAM_EXPIRY_LEVEL)
            {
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
        !self.session.may_describe(Resource::Key(&resource_of(key)))
            && topic_of(key).is_ok_and(|it| self.session.may(right, Resource::Topic(it.as_str())))
    }

    /// Deletes a stream with its groups.
    pub fn delete_stream(self, key: &'a [u8]) -> Reply<'a, ()> {
        Box::pin(async move {
            // This node can still know an earlier stream with this key.
            self.services().node.controller()?.catch_up().await?;
            let topic = self.stream_of(key).ok_or(StreamError::NoStream)?;
            let services = self
                .session
                .authorize(Right::Delete, Resource::Topic(topic.name.as_str()))?;
            self.check_enabled(&topic)?;
            let author = self.session.author();
            let ending = Box::pin(services.streams.end_before_deletion(&topic));
            let stream = (&*topic, Role::RedisStream);
            let deleting = services.queues.delete_topic_after(stream, ending, author);
            Ok(deleting.await?)
        })
    }

    fn authorize_values(self, keys: &[Bytes], right: Right) -> Result<(), StreamError> {
        for key in keys {
            if key.len() > MAX_KEY_BYTES {
                return Err(invalid(format!(
                    "a key has {} bytes: use at most {MAX_KEY_BYTES}",
                    key.len()
                )));
            }
            self.session
                .check(right, Resource::Key(&resource_of(key)))?;
        }
        Ok(())
    }

    async fn charge_fetch(self, bytes: usize) {
        let throttle = self.session.records().charge_fetch(bytes);
        if !throttle.is_zero() {
            tokio::time::sleep(throttle).await;
        }
    }

    /// Returns one item for each key. Like the other methods on values, it ignores streams.
    pub fn read_values(self, keys: Vec<Bytes>, with_values: bool) -> Reply<'a, Vec<KeyItem>> {
        Box::pin(async move {
            self.authorize_values(
                &keys,
                if with_values {
                    Right::Read
                } else {
                    Right::Describe
                },
            )?;
            let count = keys.len();
            let mut items = self.ask_store(keys, ReadKeys { with_values }).await?;
            items.resize(count, KeyItem::default());
            self.charge_fetch(items.iter().map(|it| it.value.len()).sum())
                .await;
            Ok(items)
        })
    }

    /// Returns whether the value was set, and the previous item. The first value creates the store.
    pub fn set_value(self, key: Bytes, set: SetKey) -> Reply<'a, (bool, KeyItem)> {
        Box::pin(async move {
            let keys = vec![key];
            self.authorize_values(&keys, Right::Write)?;
            if set.returns_value {
                self.authorize_values(&keys, Right::Read)?;
            }
            if set.value.len() > MAX_VALUE_BYTES {
                return Err(invalid(format!(
                    "the value has {} bytes: use at most {MAX_VALUE_BYTES}",
                    set.value.len()
                )));
            }
            self.session.throttle(1, set.value.len()).await;
            if !self.has_store() {
                self.check_supported()?;
                let create = Change::CreateKeysTopic(CreateKeysTopic {});
                Box::pin(
                    self.services()
                        .node
                        .controller()?
                        .change_and_wait(create, None),
                )
                .await?;
            }
            let (is_set, previous) = self.ask_store(keys, set).await?;
            self.charge_fetch(previous.value.len()).await;
            Ok((is_set, previous))
        })
    }

    /// Returns whether the expiry was changed.
    pub fn expire_value(self, key: Bytes, expire: ExpireKey) -> Reply<'a, bool> {
        Box::pin(async move {
            let keys = vec![key];
            self.authorize_values(&keys, Right::Write)?;
            Ok(self.ask_store(keys, expire).await?)
        })
    }

    /// Returns the number of values that existed.
    pub fn remove_values(self, keys: Vec<Bytes>) -> Reply<'a, u64> {
        Box::pin(async move {
            self.authorize_values(&keys, Right::Write)?;
            Ok(self.ask_store(keys, RemoveKeys).await?)
        })
    }

    pub(super) async fn has_value(self, key: &[u8]) -> Result<bool, BrokerError> {
        if !self.has_store() {
            return Ok(false);
        }
        let (keys, with_values) = (vec![Bytes::copy_from_slice(key)], false);
        let items = self.ask_store(keys, ReadKeys { with_values }).await?;
        Ok(items.iter().any(|it| it.ttl_ms.is_some()))
    }

    fn has_store(self) -> bool {
        self.services()
            .node
            .metadata
            .image()
            .topic_by_id(MetadataImage::KEYS_TOPIC_ID)
            .is_some()
    }

    /// Returns the default reply if the store does not exist.
    async fn ask_store<O: Remote<Reply: Default> + 'static>(
        self,
        keys: Vec<Bytes>,
        operation: O,
    ) -> Result<O::Reply, BrokerError> {
        if !self.has_store() {
            self.check_supported()?;
            Box::pin(self.services().node.controller()?.catch_up()).await?;
            if !self.has_store() {
                return Ok(Default::default());
            }
        }
        let subject = Subject {
            keys,
            ..Subject::default()
        };
        let streams = &self.services().streams;
        streams
            .call(MetadataImage::KEYS_TOPIC_ID, subject, operation)
            .await
    }

    /// Lists keys from a cursor on, each with whether it is a stream. Returns the next cursor, or 0
    /// at the end.
    pub fn scan(self, cursor: u64, count: u64) -> Reply<'a, (u64, Vec<(Bytes, bool)>)> {
        Box::pin(async move {
            self.session.caller().check_authenticated()?;
            let scan = ScanKeys { cursor, count };
            let (next, keys) = self.ask_store(Vec::new(), scan).await?;
            let values = keys.into_iter().map(|it| (it.key, false));
            let values = values.filter(|it| {
                self.session
                    .may_describe(Resource::Key(&resource_of(&it.0)))
            });
            let (image, end) = (
                self.services().node.metadata.image(),
                if next == 0 { u64::MAX } else { next },
            );
            let streams = image.topics().filter(|it| it.enables_stream());
            let streams =
                streams.filter(|it| self.session.may_describe(Resource::Topic(it.name.as_str())));
            let streams = streams.filter_map(|it| key_of(&it.name));
            let streams = streams.filter(|key| (cursor..end).contains(&scan_position(key)));
            Ok((
                next,
                values
                    .chain(streams.map(|key| (key.into(), true)))
                    .collect(),
            ))
        })
    }
}
