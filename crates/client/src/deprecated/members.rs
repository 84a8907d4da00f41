//! Deprecated methods and constants of current types.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    Admin, Assignor, Client, DedupHandler, Error, ErrorKind, ErrorReason, GroupConsumer,
    GroupOffset, Handler, Offset, ProducerId, RecordMetadata, Result, SequencedProducer, Work,
    Worker, WorkerConfig,
};

/// An [`ErrorKind`] without [`ErrorKind::Tls`]. It is no alias, so that a `match` stays exhaustive.
#[deprecated(note = "use `ErrorKind`")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// [`ErrorKind::Broker`].
    Broker(ErrorReason),
    /// [`ErrorKind::Unreachable`] or [`ErrorKind::Tls`].
    Unreachable,
    /// [`ErrorKind::TimedOut`].
    TimedOut,
    /// [`ErrorKind::Closed`].
    Closed,
    /// [`ErrorKind::InvalidArgument`].
    InvalidArgument,
    /// [`ErrorKind::Malformed`].
    Malformed,
}

impl Error {
    /// Returns [`Error::kind`] as a [`Reason`].
    #[deprecated(note = "use `kind`")]
    pub fn reason(&self) -> Reason {
        match self.kind() {
            ErrorKind::Broker(reason) => Reason::Broker(reason),
            ErrorKind::Unreachable | ErrorKind::Tls => Reason::Unreachable,
            ErrorKind::TimedOut => Reason::TimedOut,
            ErrorKind::Closed => Reason::Closed,
            ErrorKind::InvalidArgument => Reason::InvalidArgument,
            ErrorKind::Malformed => Reason::Malformed,
        }
    }
}

/// Deprecated: it only keeps `producer.send(record).await?.await?` valid. The record is already
/// acknowledged, so the second `await` returns at once.
impl Future for RecordMetadata {
    type Output = Result<Self>;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready(Ok(*self))
    }
}

impl Admin {
    /// Calls [`Admin::list_group_offsets`].
    #[deprecated(note = "use `list_group_offsets`")]
    pub async fn group_offsets(&self, group: &str) -> Result<Vec<GroupOffset>> {
        self.list_group_offsets(group).await
    }

    /// Calls [`Admin::alter_group_offsets`].
    #[deprecated(note = "use `alter_group_offsets`")]
    pub async fn set_group_offsets(&self, group: &str, offsets: &[GroupOffset]) -> Result<()> {
        self.alter_group_offsets(group, offsets).await
    }
}

impl Assignor {
    /// Another name for [`Assignor::RackAware`].
    #[deprecated(note = "use `RackAware`")]
    #[allow(non_upper_case_globals, reason = "it replaces a variant")]
    pub const Rack: Self = Self::RackAware;
}

impl Client {
    /// Calls [`Client::sequenced_producer`].
    #[deprecated(note = "use `sequenced_producer`")]
    pub fn numbered_producer(
        &self,
        topic: &str,
        partition: u32,
        id: ProducerId,
    ) -> SequencedProducer {
        self.sequenced_producer(topic, partition, id)
    }
}

impl<H: Handler> DedupHandler<H> {
    /// Calls [`DedupHandler::by_id`].
    #[deprecated(note = "use `by_id`")]
    pub fn by(
        window: usize,
        handler: H,
        id_of: impl Fn(&Work) -> Option<Bytes> + Send + Sync + 'static,
    ) -> Self {
        Self::by_id(window, handler, id_of)
    }
}

impl GroupConsumer {
    /// Calls [`GroupConsumer::mark_processed`].
    #[deprecated(note = "use `mark_processed`")]
    pub fn stop_at(&mut self, topic: &str, partition: u32, next: Offset) {
        self.mark_processed(topic, partition, next);
    }
}

impl Worker {
    /// Calls [`Worker::wait`].
    #[deprecated(note = "use `wait`")]
    pub async fn ended(&mut self) -> Result<()> {
        self.wait().await
    }
}

impl WorkerConfig {
    /// Another name for [`WorkerConfig::MAX_RETRY_DELAY`].
    #[deprecated(note = "use `MAX_RETRY_DELAY`")]
    pub const LONGEST_DELAY: Duration = Self::MAX_RETRY_DELAY;
    /// Another name for [`WorkerConfig::MAX_RETRIES`].
    #[deprecated(note = "use `MAX_RETRIES`")]
    pub const MOST_RETRIES: usize = Self::MAX_RETRIES;
}
