//! Reads and writes a connection while its commands run.
//!
//! Many clients send a whole pipeline before they read a reply, so writing must not block reading.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use quipu_broker::api::{MemoryPermit, redis::Popped};
use quipu_transport::{Progress, Stream};
use tokio::{
    io::{AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, Sleep, sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::task_tracker::TaskTrackerToken};

use crate::client::{FREE_BYTES, User};

/// The time for a client to accept some of the replies that wait for it.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for a client to read the last reply.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
const SEND_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The replies that may wait before the connection pauses.
pub(crate) const MAX_OUTPUT_BYTES: usize = 64 << 20;
const FIRST_READ_BYTES: usize = 4 << 10;
const MIN_READ_BYTES: usize = 1 << 10;

pub(crate) struct Socket {
    pub(crate) stream: Stream,
    is_encrypted: bool,
    pub(crate) input: BytesMut,
    pub(crate) output: BytesMut,
    /// The size of the input at which reading pauses.
    pub(crate) input_limit: usize,
    /// Doubles whenever a read fills the buffer.
    read_bytes: usize,
    pub(crate) progress: Progress,
    pub(crate) is_read_closed: bool,
    /// Later replies are discarded.
    pub(crate) is_write_closed: bool,
    needs_flush: bool,
    written_bytes: u64,
    /// The pops whose replies are not sent, each with the written bytes at the end of its reply.
    unsent: VecDeque<(u64, Popped)>,
    /// Whether a reply has had stream entries that no client can read again.
    pub(crate) takes_entries: bool,
    /// The bytes that were written for jobs since the connection was last idle.
    burst_bytes: usize,
    /// The last write of so many jobs that the client may not have had room for them.
    last_backlog: Option<Instant>,
    stall: Option<Pin<Box<Sleep>>>,
    /// The memory of the output, with its size.
    reserved: (MemoryPermit, usize),
    left: CancellationToken,
}

impl Socket {
    pub(crate) fn new(stream: Stream, is_encrypted: bool, left: CancellationToken) -> Self {
        Self {
            stream,
            is_encrypted,
            input: BytesMut::new(),
            output: BytesMut::new(),
            input_limit: FREE_BYTES,
            read_bytes: FIRST_READ_BYTES,
            progress: Progress::default(),
            is_read_closed: false,
            is_write_closed: false,
            needs_flush: false,
            written_bytes: 0,
            unsent: VecDeque::new(),
            takes_entries: false,
            burst_bytes: 0,
            last_backlog: None,
            stall: None,
            reserved: Default::default(),
            left,
        }
    }

    /// Is ready when bytes have arrived, or when none will.
    fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_read_closed {
            return Poll::Ready(());
        }
        let room = self.input_limit.saturating_sub(self.input.len());
        if room == 0 {
            return Poll::Pending;
        }
        if self.input.capacity() - self.input.len() < MIN_READ_BYTES.max(self.read_bytes / 4) {
            self.input
                .reserve(self.read_bytes.max(self.input.len()).min(room));
        }
        let spare = self.input.capacity() - self.input.len();
        let read = ready!(pin!(self.stream.read_buf(&mut self.input)).poll(cx));
        self.progress.note_received(*read.as_ref().unwrap_or(&0));
        match read {
            Ok(0) | Err(_) => {
                self.is_read_closed = true;
                self.left.cancel();
            }
            Ok(read) if read == spare && read >= self.read_bytes / 2 => {
                self.read_bytes = FREE_BYTES.min(self.read_bytes * 2);
            }
            Ok(_) => {}
        }
        Poll::Ready(())
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            // TLS buffers what it has accepted.
            let is_written = |it: &(u64, Popped)| it.0 <= self.written_bytes;
            if self.output.is_empty() || self.unsent.front().is_some_and(is_written) {
                ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
                while self.unsent.pop_front_if(|it| is_written(it)).is_some() {}
            }
            if self.output.is_empty() {
                return Poll::Ready(Ok(()));
            }
            // A flush that is cut short would not tell which of several replies it has sent.
            let length = match self.unsent.front() {
                Some((end, _)) if self.is_encrypted => (end - self.written_bytes) as usize,
                _ => self.output.len(),
            };
            let written =
                ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output[..length]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            if self.takes_entries || !self.unsent.is_empty() {
                self.burst_bytes += written;
                if self.burst_bytes > FREE_BYTES {
                    self.last_backlog = Some(Instant::now());
                }
            }
            self.output.advance(written);
            self.written_bytes += written as u64;
            (self.stall, self.needs_flush) = (None, true);
        }
    }

    /// Is ready when all replies are written or discarded.
    fn poll_output(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.output.is_empty() && !self.needs_flush && self.unsent.is_empty() {
            return Poll::Ready(());
        }
        let is_large = self.output.len() > FREE_BYTES || self.reserved.1 > 0;
        let mut has_stalled = false;
        let is_written = !self.is_write_closed
            && match self.poll_write(cx) {
                Poll::Ready(result) => result.is_ok(),
                Poll::Pending => {
                    ready!(
                        self.stall
                            .get_or_insert_with(|| Box::pin(sleep(STALL_TIMEOUT)))
                            .as_mut()
                            .poll(cx)
                    );
                    has_stalled = true;
                    false
                }
            };
        if !is_written && !self.is_write_closed {
            // The kernel can still have commands of a client that has closed.
            self.is_write_closed = true;
            self.is_read_closed |= has_stalled;
            self.left.cancel();
        }
        if is_large || !is_written {
            (self.output, self.reserved) = Default::default();
        }
        (self.stall, self.needs_flush) = (None, false);
        Poll::Ready(())
    }

    /// Writes replies until there is more input, or until there will be none.
    pub(crate) async fn receive(&mut self) {
        poll_fn(|cx| self.poll_receive(cx)).await;
    }

    /// Like [`Self::receive`], for a request that holds memory. Returns `false` if it has stalled
    /// while its holder `exceeds_share`.
    pub(crate) async fn receive_rest(&mut self, exceeds_share: impl Fn() -> bool) -> bool {
        poll_fn(|cx| match self.poll_receive(cx) {
            Poll::Ready(()) => Poll::Ready(true),
            Poll::Pending => self
                .progress
                .poll_stalled(cx, &exceeds_share)
                .map(|()| false),
        })
        .await
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (output, input) = (self.poll_output(cx), self.poll_input(cx));
        if output.is_ready() && input.is_pending() {
            self.burst_bytes = 0;
        }
        input
    }

    /// Reads before each step of a command, so that a pop knows whether its client has left.
    fn poll_command<T>(
        &mut self,
        command: Pin<&mut impl Future<Output = T>>,
        cx: &mut Context<'_>,
    ) -> Poll<T> {
        while !self.is_read_closed && self.poll_input(cx).is_ready() {}
        command.poll(cx)
    }

    /// Reads while a command waits.
    pub(crate) async fn reading_beside<T>(
        &mut self,
        mut command: Pin<&mut impl Future<Output = T>>,
    ) -> T {
        poll_fn(|cx| self.poll_command(command.as_mut(), cx)).await
    }

    /// Writes and reads while a command waits.
    pub(crate) async fn beside<T>(&mut self, mut command: Pin<&mut impl Future<Output = T>>) -> T {
        poll_fn(|cx| {
            let polled = self.poll_command(command.as_mut(), cx);
            if polled.is_pending() {
                let _ = self.poll_output(cx);
            }
            polled
        })
        .await
    }

    /// Takes memory for the replies that wait. Without it, waits until they are written.
    pub(crate) async fn limit_output(&mut self, user: Option<&User>) {
        if self.output.len() <= FREE_BYTES + self.reserved.1 {
            return;
        }
        let bytes = self.output.len() - self.reserved.1;
        match user
            .filter(|_| self.output.len() <= MAX_OUTPUT_BYTES)
            .and_then(|it| it.reserve(bytes))
        {
            Some(permit) => {
                self.reserved.0.merge(permit);
                self.reserved.1 += bytes;
            }
            None => poll_fn(|cx| self.poll_output(cx)).await,
        }
    }

    /// Keeps a pop until the output so far is sent.
    pub(crate) fn keep(&mut self, popped: Popped) {
        // The kernel accepts a first write after the client has left, which would count as sent.
        self.is_write_closed |= self.is_read_closed && !self.output.is_empty();
        let end = self.written_bytes + self.output.len() as u64;
        self.unsent.push_back((end, popped));
    }

    /// Writes the output if it has jobs, for as long as the client reads.
    pub(crate) async fn send_popped(&mut self) {
        if self.takes_entries || !self.unsent.is_empty() {
            poll_fn(|cx| self.poll_output(cx)).await;
        }
    }

    /// Returns the pops whose replies are not sent. They never will be.
    pub(crate) fn take_unsent(&mut self) -> Vec<Popped> {
        self.is_write_closed |= !self.unsent.is_empty();
        self.unsent.drain(..).map(|it| it.1).collect()
    }

    /// Keeps `hold` while the kernel has jobs for the client, until the node is `stopping`.
    pub(crate) async fn close(
        mut self,
        hold: TaskTrackerToken,
        stopping: impl Future<Output = ()>,
    ) {
        let is_recent = |it: Instant| it.elapsed() < STALL_TIMEOUT;
        let hold = self.last_backlog.is_some_and(is_recent).then_some(hold);
        let _ = timeout(LINGER_TIMEOUT, poll_fn(|cx| self.poll_output(cx))).await;
        if let Some(_hold) = hold {
            let sending = async {
                while !self.is_read_closed && !self.stream.has_sent_all() {
                    let _ = timeout(SEND_POLL_INTERVAL, self.discard_input()).await;
                }
            };
            tokio::select! {
                _ = timeout(STALL_TIMEOUT, sending) => {}
                () = stopping => {}
            }
        }
        if !self.is_write_closed {
            let _ = timeout(LINGER_TIMEOUT, self.stream.shutdown()).await;
        }
        let _ = timeout(LINGER_TIMEOUT, self.discard_input()).await;
    }

    /// Waits until the client closes. A closed socket answers input with a reset, which discards
    /// the replies that the kernel still has.
    async fn discard_input(&mut self) {
        while !self.is_read_closed {
            self.input.clear();
            self.receive().await;
        }
    }
}
