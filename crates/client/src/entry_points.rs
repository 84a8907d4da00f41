//! The methods of [`Client`] that create the types which themselves use a client.

use std::sync::Arc;

use crate::{
    Client, ConsumerRecord, DeadLetterQueue, Failure, Handler, OwnedRecord, Queue, RejectedOutput,
    Reply, Requester, RequesterConfig, Responder, Result, Scheduler, StatefulHandler,
    Subscriptions, Table, TableConfig, TableDecodeError, TransformConfig, Work, Worker,
    WorkerConfig,
};

impl Client {
    /// Refers to the [`Queue`] whose group has the name of the topic. This does not create the
    /// queue.
    pub fn queue(&self, topic: &str) -> Queue {
        Queue::new(self, topic)
    }

    /// Refers to the [`Queue`] of a group. Each group receives all messages of the topic.
    pub fn queue_with_group(&self, topic: &str, group: &str) -> Queue {
        Queue::with_group(self, topic, group)
    }

    /// Starts a [`Worker`] that calls `handler` for each message of a queue. [`Worker::start`] has
    /// the details.
    ///
    /// # Errors
    /// Returns the errors of [`Worker::start`].
    pub async fn worker(&self, config: WorkerConfig, handler: impl Handler) -> Result<Worker> {
        Worker::start(self, config, handler).await
    }

    /// Starts a [`Worker`] that stores the output of `handler` exactly once for each input record.
    /// [`Worker::transform`] has the details.
    ///
    /// # Errors
    /// Returns the errors of [`Worker::transform`].
    pub async fn transform<F, Fut>(&self, config: TransformConfig, handler: F) -> Result<Worker>
    where
        F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<OwnedRecord>, Failure>> + Send + 'static,
    {
        Worker::transform(self, config, handler).await
    }

    /// Like [`Client::transform`], with a choice of what happens to a record whose output the
    /// topic does not accept.
    ///
    /// # Errors
    /// Returns the errors of [`Worker::transform`].
    pub async fn transform_with<F, Fut>(
        &self,
        config: TransformConfig,
        on_rejected: RejectedOutput,
        handler: F,
    ) -> Result<Worker>
    where
        F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Vec<OwnedRecord>, Failure>> + Send + 'static,
    {
        Worker::transform_with(self, config, on_rejected, handler).await
    }

    /// Like [`Client::transform`], for a handler with keyed state and a periodic tick.
    /// [`Worker::transform_with_state`] has the details.
    ///
    /// # Errors
    /// Returns the errors of [`Worker::transform_with_state`].
    pub async fn transform_with_state(
        &self,
        config: TransformConfig,
        handler: impl StatefulHandler,
    ) -> Result<Worker> {
        Worker::transform_with_state(self, config, handler).await
    }

    /// Reads a topic into a [`Table`], with `decode` for each value. `config` is the name of the
    /// topic, or a [`TableConfig`].
    ///
    /// This returns when the table has each record that was acknowledged before the call, however
    /// long that takes.
    ///
    /// # Errors
    /// Returns an error if the topic does not exist, if the end of a partition is not known within
    /// the request timeout, and for the [errors of a table](Table#errors).
    pub async fn table<V, F, Fut>(
        &self,
        config: impl Into<TableConfig>,
        decode: F,
    ) -> Result<Table<V>>
    where
        V: Send + Sync + 'static,
        F: Fn(ConsumerRecord) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<V, TableDecodeError>> + Send + 'static,
    {
        Table::start(self, config.into(), decode).await
    }

    /// Creates a [`Requester`], which sends requests and waits for their replies.
    ///
    /// # Errors
    /// Returns the errors of [`Requester::start`].
    pub async fn requester(&self, config: RequesterConfig) -> Result<Requester> {
        Requester::start(self, config).await
    }

    /// Starts a [`Worker`] that replies to requests. [`Responder::start`] has the details.
    ///
    /// # Errors
    /// Returns the errors of [`Worker::start`].
    pub async fn responder<F, Fut>(&self, config: WorkerConfig, handler: F) -> Result<Worker>
    where
        F: Fn(Arc<Work>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Reply, Failure>> + Send,
    {
        Responder::start(self, config, handler).await
    }

    /// Refers to the dead-letter topic with this name.
    pub fn dead_letter_queue(&self, topic: impl Into<String>) -> DeadLetterQueue {
        DeadLetterQueue::new(self, topic)
    }

    /// Returns a client that publishes records later or periodically.
    pub fn scheduler(&self) -> Scheduler {
        Scheduler::new(self)
    }

    /// Returns a client for the push subscriptions of all topics.
    pub fn subscriptions(&self) -> Subscriptions {
        Subscriptions::new(self)
    }
}
