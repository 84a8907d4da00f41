//! A transaction with streams, on the node of its client.
//!
//! The node first describes each write in a form that any node can repeat. The keyspace stores
//! those steps with the first one, and [completes them](crate::completion) if this node fails.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use quipu_keys::{
    Grant,
    keyspace::{Access, Era, HOLD_TIMEOUT, Remainder},
};
use quipu_metadata::BrokerError;
use quipu_model::{
    RecordBatch, SchemaUses, TopicConfig, TopicId,
    batch::{BatchBuilder, Compression},
};
use quipu_node::{Records, Sequenced};
use quipu_proto::{internal::v1::EntryId, peer::v1::StreamCall};
use tokio::time::Instant;

use crate::{
    fields::NewEntries,
    operations::{Append, Subject},
    peer::{Served, message_of},
    streams::Streams,
};

/// The stored form of the steps after the first one.
#[derive(Message)]
pub(crate) struct StoredSteps {
    #[prost(message, repeated, tag = "1")]
    pub(crate) steps: Vec<StoredStep>,
}

#[derive(Message)]
pub(crate) struct StoredStep {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bool, tag = "2")]
    pub(crate) creates: bool,
    /// Without the id of a topic, it is for any stream with the key.
    #[prost(message, optional, tag = "3")]
    pub(crate) call: Option<StreamCall>,
}

/// The stream of a step.
#[derive(Clone, Copy, Debug)]
pub struct Destination<'a> {
    pub key: &'a [u8],
    /// The step does nothing to any other stream with the key.
    pub only: Option<TopicId>,
    pub creates: bool,
}

/// Entries that a stream stores once, however often they arrive.
#[derive(Clone, Debug)]
pub struct SealedEntries(RecordBatch);

impl SealedEntries {
    pub fn count(&self) -> u64 {
        self.0.header().record_count.into()
    }

    pub fn batch_bytes(&self) -> usize {
        self.0.bytes().len()
    }

    /// # Errors
    /// Returns an error if a topic needs keys or schemas, which the entries lack.
    pub fn check(&self, config: &TopicConfig) -> Result<(), BrokerError> {
        if config.schemas.is_on() {
            let mut uses = SchemaUses::new(config.schemas);
            self.0
                .validate_with_schemas(config.cleanup.compact, &mut uses)?;
        } else if config.cleanup.compact {
            self.0.validate_keyed_records()?;
        }
        Ok(())
    }
}

/// If it is dropped after its first step, the cluster runs its stored steps.
#[derive(Debug)]
pub struct Transaction {
    streams: Arc<Streams>,
    hold: Grant,
    /// The hold lasts for at least its timeout after this time.
    confirmed: Instant,
    /// The producer of the last batch.
    producer: Option<Sequenced>,
    stored: StoredSteps,
}

impl Streams {
    /// Waits for the earlier transactions on some streams.
    ///
    /// # Errors
    /// Returns a definite error after 15 seconds.
    pub fn begin(
        self: &Arc<Self>,
        access: Access,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<Transaction, BrokerError>> {
        Box::pin(async move {
            Ok(Transaction {
                confirmed: Instant::now(),
                hold: self.keys.acquire(access, keys).await?,
                streams: Arc::clone(self),
                producer: None,
                stored: StoredSteps::default(),
            })
        })
    }

    /// Returns the id of the first entry.
    pub fn add_sealed(
        &self,
        topic: TopicId,
        entries: &SealedEntries,
    ) -> BoxFuture<'_, Result<EntryId, BrokerError>> {
        self.call(topic, Subject::default(), Append(entries.0.clone()))
    }
}

impl Transaction {
    pub fn era(&self) -> Era {
        self.hold.era
    }

    /// The caller polls this future for as long as it continues the transaction.
    pub fn keep(&self) -> BoxFuture<'static, Infallible> {
        let (keys, hold) = (Arc::clone(&self.streams.keys), self.hold.id);
        Box::pin(async move { keys.keep_hold(hold).await })
    }

    /// Returns whether this node may run a further step. After a pause, the cluster can have run it
    /// and the next ones, which a late trim or deletion would undo.
    pub async fn may_continue(&mut self) -> bool {
        let now = Instant::now();
        if now - self.confirmed >= HOLD_TIMEOUT / 2 {
            if !Box::pin(self.streams.keys.renew(self.hold.id)).await {
                return false;
            }
            self.confirmed = now;
        }
        true
    }

    /// Adds a step that stores entries. A stream must get its batches in the order of these calls.
    ///
    /// # Errors
    /// Returns an error if the node needs a producer id, and the metadata cannot be changed.
    pub async fn push_entries(
        &mut self,
        to: Destination<'_>,
        entries: &NewEntries,
    ) -> Result<SealedEntries, BrokerError> {
        let (node, producers) = (&self.streams.node, &self.streams.producers);
        let producer = producers.next(node, self.producer).await?;
        self.producer = Some(producer);
        let mut batch = BatchBuilder::with_capacity(Compression::None, entries.batch_bytes());
        entries.append_to(&mut batch, node.now());
        batch.set_producer(producer.id, producer.epoch, producer.next);
        let batch = batch.build()?;
        self.push(to, &Subject::default(), &Append(batch.clone()));
        Ok(SealedEntries(batch))
    }

    /// Adds a step. A repetition of the operation must lose no entry.
    pub fn push(&mut self, to: Destination<'_>, subject: &Subject, operation: &impl Served) {
        let topic_id = to.only.map(|it| Bytes::copy_from_slice(it.as_bytes()));
        self.stored.steps.push(StoredStep {
            key: Bytes::copy_from_slice(to.key),
            creates: to.creates,
            call: Some(StreamCall {
                topic_id: topic_id.unwrap_or_default(),
                token: 0,
                operation: Some(message_of(operation, subject)),
            }),
        });
    }

    /// Removes the steps for the streams that `is_obsolete` selects by their keys.
    pub fn forget(&mut self, is_obsolete: impl Fn(&[u8]) -> bool) {
        self.stored.steps.retain(|it| !is_obsolete(&it.key));
    }

    /// Returns what the first step must store.
    pub fn remainder(&self) -> Remainder {
        Remainder {
            hold: self.hold.id,
            steps: self.stored.encode_to_vec().into(),
        }
    }

    /// Ends a transaction whose steps have all run, or whose first one has not. Returns whether it
    /// has certainly had its streams until now.
    pub fn end(self) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            let has_ended = self.streams.keys.release(self.hold.id).await;
            if has_ended {
                self.streams.producers.give_back(self.producer);
            }
            has_ended
        })
    }
}
