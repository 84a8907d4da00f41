//! The transactions with streams, and the checks of their steps before the first one.

use std::convert::Infallible;

use bytes::Bytes;
use futures::future::BoxFuture;
use quipu_keys::keyspace::{Access, Command, Step, Watch};
use quipu_metadata::{BrokerError, Reason};
use quipu_model::{TopicConfig, acl::Operation as Right};
use quipu_streams::{
    Destination, EntryId, NewEntries, SealedEntries, Subject, Transaction, TrimStream, topic_of,
};

use super::{
    RedisCalls, Reply, StreamError, StreamRequest, Writable, check_one_partition, invalid,
};
use crate::api::Resource;

/// A transaction that has its streams. If it is dropped after its first step, the cluster runs the
/// steps that it has planned.
#[derive(Debug)]
pub struct OpenTransaction(pub(super) Transaction);

/// The subject of a planned step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Planned<'a> {
    pub key: &'a [u8],
    pub group: &'a [u8],
    pub consumer: &'a [u8],
    /// Whether the step creates a missing stream.
    pub creates: bool,
}

impl OpenTransaction {
    /// The caller polls this future for as long as it continues the transaction.
    pub fn keep(&self) -> BoxFuture<'static, Infallible> {
        self.0.keep()
    }

    /// Returns `false` if the remaining steps must be left to the cluster.
    pub async fn may_continue(&mut self) -> bool {
        self.0.may_continue().await
    }

    /// Removes the planned steps for the streams that `is_obsolete` selects by their keys.
    pub fn forget(&mut self, is_obsolete: impl Fn(&[u8]) -> bool) {
        self.0.forget(is_obsolete);
    }

    /// Returns the step that runs the commands for keys, and stores the planned steps.
    pub fn first_step(&self, commands: Vec<Command>, watches: Vec<Watch>) -> Step {
        Step::Leading(commands, watches, self.0.remainder())
    }

    /// Ends a transaction whose steps have all run, or whose first one has not. Returns whether it
    /// has certainly had its streams until now.
    pub fn end(self) -> BoxFuture<'static, bool> {
        self.0.end()
    }
}

impl<'a> RedisCalls<'a> {
    /// Returns whether all nodes can complete a transaction with streams.
    pub fn completes_transactions(self) -> bool {
        self.services().keys.has_holds()
    }

    /// Waits for the earlier transactions on some streams. An error is definite.
    pub fn begin(self, access: Access, keys: Vec<Bytes>) -> Reply<'a, OpenTransaction> {
        Box::pin(async move {
            self.session.caller().check_authenticated()?;
            self.services().node.check_ready()?;
            let beginning = self.services().streams.begin(access, keys);
            Ok(OpenTransaction(beginning.await?))
        })
    }

    /// Returns the limit for [`NewEntries::push`] that holds for the stream with a key, or for the
    /// one that replaces it.
    pub fn max_batch_bytes(self, key: &[u8], is_replaced: bool) -> usize {
        let known = topic_of(key).ok().and_then(|it| self.known_topic(&it));
        let bytes = match known.filter(|_| !is_replaced) {
            Some(topic) => topic.config.max_message_bytes,
            None => {
                let image = self.services().node.metadata.image();
                let mut config = TopicConfig::default();
                if let Some(bytes) = image.cluster_config.given().get("message.max.bytes") {
                    // The controller has checked the value.
                    let _ = config.set("max.message.bytes", bytes);
                }
                config.max_message_bytes
            }
        };
        bytes as usize
    }

    /// # Errors
    /// Returns an error if the stream with a key would refuse a trim.
    pub fn check_trim(self, key: &[u8], trim: &TrimStream) -> Result<(), StreamError> {
        match self
            .known_topic(&topic_of(key)?)
            .filter(|it| !self.is_unclaimed(it))
        {
            Some(topic) => self.check_enabled(&topic).and(Writable(topic).check(trim)),
            None => Ok(()),
        }
    }

    fn destination(self, step: Planned<'_>) -> Result<Destination<'_>, StreamError> {
        let name = topic_of(step.key)?;
        Ok(Destination {
            key: step.key,
            only: self.only.map(|it| it.0),
            creates: step.creates && self.session.may_create_topic(name.as_str()),
        })
    }

    /// Plans an operation. After [`RedisCalls::only`], it reaches no other stream.
    ///
    /// # Errors
    /// Returns an error if the client lacks a right, or if the stream would refuse the operation.
    pub fn plan<O: StreamRequest>(
        self,
        open: &mut OpenTransaction,
        step: Planned<'_>,
        operation: &O,
    ) -> Result<(), StreamError> {
        let subject = Subject {
            group: Bytes::copy_from_slice(step.group),
            consumer: Bytes::copy_from_slice(step.consumer),
        };
        let name = topic_of(step.key)?;
        self.authorize(&name, &subject, O::ON_TOPIC, O::ON_GROUP)?;
        if let Some(topic) = self.known_topic(&name).filter(|it| !self.is_unclaimed(it)) {
            check_one_partition(&topic)?;
            if O::ON_TOPIC == Right::Delete {
                self.check_enabled(&topic)?;
            }
        }
        open.0.push(self.destination(step)?, &subject, operation);
        Ok(())
    }

    /// Plans the addition of entries, which [`RedisCalls::add_sealed`] then performs.
    pub fn plan_entries(
        self,
        open: &'a mut OpenTransaction,
        step: Planned<'a>,
        entries: NewEntries,
        max_bytes: usize,
    ) -> Reply<'a, SealedEntries> {
        Box::pin(async move {
            let name = topic_of(step.key)?;
            self.session
                .check(Right::Write, Resource::Topic(name.as_str()))?;
            let sealed = open
                .0
                .push_entries(self.destination(step)?, &entries)
                .await?;
            if sealed.batch_bytes() > max_bytes {
                let message = format!(
                    "the entry exceeds the {max_bytes} bytes that topic {name} accepts: send a smaller one, or raise max.message.bytes"
                );
                return Err(BrokerError::new(Reason::BatchTooLarge, message).into());
            }
            if let Some(topic) = self.known_topic(&name).filter(|it| !self.is_unclaimed(it)) {
                check_one_partition(&topic)?;
                topic.check_unmirrored("takes no writes")?;
                if topic.closed_by().is_some() {
                    return Err(invalid(format!("topic {name} is being deleted")));
                }
                sealed.check(&topic.config)?;
            }
            Ok(sealed)
        })
    }

    /// Like [`RedisCalls::add`], for planned entries.
    pub fn add_sealed(
        self,
        stream: &'a Writable,
        entries: &'a SealedEntries,
    ) -> Reply<'a, EntryId> {
        Box::pin(async move {
            self.session
                .throttle(entries.count(), entries.batch_bytes())
                .await;
            let storing = self.services().streams.add_sealed(stream.0.id, entries);
            storing.await.map_err(|error| stream.addition_error(error))
        })
    }
}
