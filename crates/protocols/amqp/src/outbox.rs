//! The frames that wait for the socket of a connection.
//!
//! Adding frames never waits, so a channel can renew its locks while its client does not read. The
//! sources of frames wait instead: consumers for [`Outbox::has_room`], and the reader of the
//! connection for [`Outbox::takes_replies`].

use std::{io, time::Duration};

use bytes::BytesMut;
use parking_lot::Mutex;
use quipu_broker::api::MemoryPermit;
use tokio::{
    io::{AsyncWrite, AsyncWriteExt},
    sync::Notify,
    time::timeout,
};

use crate::wire::{Arguments, Reply, put_heartbeat};

const MAX_WAITING_BYTES: usize = 256 << 10;
const MAX_REPLY_BYTES: usize = 1 << 20;
/// An idle connection keeps no larger buffer.
const MAX_KEPT_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
struct Waiting {
    bytes: BytesMut,
    /// The part of the bytes that are not deliveries.
    reply_bytes: usize,
    memory: Vec<MemoryPermit>,
    /// Whether the last frame of the connection was added.
    has_ended: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    waiting: Mutex<Waiting>,
    added: Notify,
    taken: Notify,
}

impl Outbox {
    pub(crate) fn reply(
        &self,
        channel: u16,
        reply: Reply,
        arguments: impl FnOnce(Arguments<'_>) -> Arguments<'_>,
    ) {
        self.add(None, |out| reply.put(out, channel, arguments));
    }

    /// Adds frames. They are deliveries if they come with their memory.
    pub(crate) fn add(&self, memory: Option<MemoryPermit>, frames: impl FnOnce(&mut BytesMut)) {
        let mut waiting = self.waiting.lock();
        if waiting.has_ended {
            return;
        }
        let before = waiting.bytes.len();
        frames(&mut waiting.bytes);
        match memory {
            Some(memory) => waiting.memory.push(memory),
            None => waiting.reply_bytes += waiting.bytes.len() - before,
        }
        if before == 0 {
            self.added.notify_one();
        }
    }

    /// Adds the last frame, after which [`Outbox::write`] ends.
    pub(crate) fn end_with(
        &self,
        reply: Reply,
        arguments: impl FnOnce(Arguments<'_>) -> Arguments<'_>,
    ) {
        let mut waiting = self.waiting.lock();
        if !std::mem::replace(&mut waiting.has_ended, true) {
            reply.put(&mut waiting.bytes, 0, arguments);
            self.added.notify_one();
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.waiting.lock().has_ended
    }

    async fn wait_until(&self, condition: impl Fn(&Waiting) -> bool) {
        loop {
            let taken = self.taken.notified();
            if condition(&self.waiting.lock()) {
                return;
            }
            taken.await;
        }
    }

    pub(crate) async fn has_room(&self) {
        self.wait_until(|it| it.bytes.len() < MAX_WAITING_BYTES)
            .await;
    }

    pub(crate) async fn takes_replies(&self) {
        self.wait_until(|it| it.reply_bytes < MAX_REPLY_BYTES).await;
    }

    /// Writes the frames, and a heartbeat after each pause of half the `heartbeat` interval.
    pub(crate) async fn write(
        &self,
        socket: &mut (impl AsyncWrite + Unpin),
        heartbeat: Option<Duration>,
    ) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        loop {
            let (memory, has_ended) = {
                let mut waiting = self.waiting.lock();
                std::mem::swap(&mut waiting.bytes, &mut bytes);
                waiting.reply_bytes = 0;
                (std::mem::take(&mut waiting.memory), waiting.has_ended)
            };
            self.taken.notify_waiters();
            socket.write_all(&bytes).await?;
            socket.flush().await?;
            drop(memory);
            match bytes.capacity() > MAX_KEPT_BYTES {
                true => bytes = BytesMut::new(),
                false => bytes.clear(),
            }
            match heartbeat {
                _ if has_ended => return Ok(()),
                None => self.added.notified().await,
                Some(interval) => {
                    if timeout(interval / 2, self.added.notified()).await.is_err() {
                        self.add(None, put_heartbeat);
                    }
                }
            }
        }
    }
}
