//! The keys of Redis clients: values with an expiry, and the names of streams.

use std::sync::Arc;

use bytes::Bytes;
use quipu_metadata::{BrokerError, MetadataImage, Topic};
use quipu_model::acl::Operation as Right;
use quipu_proto::peer::v1::{
    CreateKeysTopic, DeleteTopicById, KeyCall, ScanKeys, change_request::Change,
};
use quipu_streams::{MAX_KEY_BYTES, MAX_VALUE_BYTES, key_of, scan_position, topic_of};

use super::{
    KeyAction, KeyItem, Operation, RedisCalls, Reply, StreamError, StreamReply, check_enabled,
    invalid, is_enabled,
};
use crate::api::Resource;

/// Returns the topic resource whose ACLs apply to a value. No topic has a colon in its name.
fn resource_of(key: &[u8]) -> String {
    format!("key:{}", key.escape_ascii())
}

impl<'a> RedisCalls<'a> {
    fn stream_of(self, key: &[u8]) -> Option<Arc<Topic>> {
        self.known_topic(&topic_of(key).ok()?)
    }

    /// Returns whether a key is a stream. The creation of a stream waits for the reachable nodes,
    /// so this asks no other node.
    ///
    /// # Errors
    /// Returns an error if the client is not authenticated any more.
    pub fn is_stream(self, key: &[u8]) -> Result<bool, BrokerError> {
        self.session.caller().check_authenticated()?;
        let may_know =
            |it: Arc<Topic>| self.session.may_describe(Resource::Topic(it.name.as_str()));
        Ok(self.stream_of(key).is_some_and(may_know))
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
            let topic = self.stream_of(key).ok_or(StreamError::NoStream)?;
            let services = self
                .session
                .authorize(Right::Delete, Resource::Topic(topic.name.as_str()))?;
            check_enabled(&topic)?;
            let topic_id = topic.id.as_bytes().to_vec().into();
            let delete = Change::DeleteTopicById(DeleteTopicById { topic_id });
            Ok(services
                .node
                .change_on_all_nodes(delete, self.session.author())
                .await?)
        })
    }

    /// Performs an action on values. It ignores streams.
    pub fn on_values(self, keys: Vec<Bytes>, action: KeyAction) -> Reply<'a, StreamReply> {
        Box::pin(async move {
            let rights: &[Right] = match &action {
                KeyAction::Read(false) | KeyAction::Scan(_) => &[Right::Describe],
                KeyAction::Read(true) => &[Right::Read],
                KeyAction::Set(set) if set.returns_value => &[Right::Write, Right::Read],
                KeyAction::Set(_) | KeyAction::Expire(_) | KeyAction::Remove(_) => &[Right::Write],
            };
            for key in &keys {
                if key.len() > MAX_KEY_BYTES {
                    return Err(invalid(format!(
                        "a key has {} bytes: use at most {MAX_KEY_BYTES}",
                        key.len()
                    )));
                }
                let name = resource_of(key);
                rights
                    .iter()
                    .try_for_each(|it| self.session.check(*it, Resource::Key(&name)))?;
            }
            if let KeyAction::Set(set) = &action {
                if set.value.len() > MAX_VALUE_BYTES {
                    return Err(invalid(format!(
                        "the value has {} bytes: use at most {MAX_VALUE_BYTES}",
                        set.value.len()
                    )));
                }
                self.session.throttle(1, set.value.len()).await;
            }
            let reply = self.ask_store(keys, action).await?;
            let bytes = reply.keys.iter().map(|it| it.value.len()).sum();
            let throttle = self.session.records().charge_fetch(bytes);
            if !throttle.is_zero() {
                tokio::time::sleep(throttle).await;
            }
            Ok(reply)
        })
    }

    pub(super) async fn has_value(self, key: &[u8]) -> Result<bool, BrokerError> {
        if !self.has_store() {
            return Ok(false);
        }
        let reply = self
            .ask_store(vec![Bytes::copy_from_slice(key)], KeyAction::Read(false))
            .await?;
        Ok(reply.keys.iter().any(|it| it.ttl_ms.is_some()))
    }

    fn has_store(self) -> bool {
        self.services()
            .node
            .metadata
            .image()
            .topic_by_id(MetadataImage::KEYS_TOPIC_ID)
            .is_some()
    }

    /// The first value creates the store.
    async fn ask_store(
        self,
        keys: Vec<Bytes>,
        action: KeyAction,
    ) -> Result<StreamReply, BrokerError> {
        if !self.has_store() {
            self.check_supported()?;
            let controller = self.services().node.controller()?;
            match action {
                KeyAction::Set(_) => {
                    let create = Change::CreateKeysTopic(CreateKeysTopic {});
                    Box::pin(controller.change_and_wait(create, None)).await?;
                }
                _ => Box::pin(controller.catch_up()).await?,
            }
            if !self.has_store() {
                let keys = vec![KeyItem::default(); keys.len()];
                return Ok(StreamReply {
                    keys,
                    ..StreamReply::default()
                });
            }
        }
        let call = Operation::Keys(KeyCall {
            keys,
            action: Some(action),
        });
        self.services()
            .streams
            .call(MetadataImage::KEYS_TOPIC_ID, call)
            .await
    }

    /// Lists keys from a cursor on, each with whether it is a stream. Returns the next cursor, or 0
    /// at the end.
    pub fn scan(self, cursor: u64, count: u64) -> Reply<'a, (u64, Vec<(Bytes, bool)>)> {
        Box::pin(async move {
            self.session.caller().check_authenticated()?;
            let scan = KeyAction::Scan(ScanKeys { cursor, count });
            let StreamReply {
                count: next, keys, ..
            } = self.ask_store(Vec::new(), scan).await?;
            let values = keys.into_iter().map(|it| (it.key, false));
            let values = values.filter(|it| {
                self.session
                    .may_describe(Resource::Key(&resource_of(&it.0)))
            });
            let (image, end) = (
                self.services().node.metadata.image(),
                if next == 0 { u64::MAX } else { next },
            );
            let streams = image.topics().filter(|it| is_enabled(it));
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
