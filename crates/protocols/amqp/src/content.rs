//! The messages that a connection has received in part.

use bytes::{Bytes, BytesMut};
use quipu_broker::api::MemoryPermit;
use quipu_transport::Lease;
use tokio::time::Instant;

use crate::channel::Publish;

/// The message that a channel is receiving.
pub(crate) enum Content {
    None,
    AwaitsHeader(Publish),
    AwaitsBody(Incomplete),
    /// The number of bytes that remain of a message that was refused.
    Discarded(u64),
}

/// The memory of a message, and its part of the holder's share while it is incomplete.
pub(crate) struct Reserved {
    pub(crate) memory: MemoryPermit,
    pub(crate) share: Option<Lease>,
}

/// A message whose body is arriving.
pub(crate) struct Incomplete {
    publish: Publish,
    pub(crate) size: usize,
    /// The first parts.
    pub(crate) body: BytesMut,
    pub(crate) deadline: Instant,
    _share: Option<Lease>,
}

impl Incomplete {
    pub(crate) fn new(
        publish: Publish,
        size: usize,
        reserved: Reserved,
        deadline: Instant,
    ) -> Self {
        let memory = reserved.memory;
        Self {
            publish: Publish { memory, ..publish },
            size,
            body: BytesMut::new(),
            deadline,
            _share: reserved.share,
        }
    }

    pub(crate) fn into_publish(mut self, body: Bytes) -> Publish {
        self.publish.message.body = body;
        self.publish
    }
}
