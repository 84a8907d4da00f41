//! Lets the streams of a client's connection share a write to its socket.
//!
//! Each stream has its own task, and HTTP/2 flushes after nearly each of its frames. A consumer of
//! many partitions would thus cost a system call and a wake-up for each message. Small frames
//! therefore wait here until the tasks that are ready have run. No timer is involved.

use std::{
    io::{self, IoSlice},
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Poll, Wake, Waker, ready},
};

use bytes::{Buf, BytesMut};
use futures::task::AtomicWaker;
use tokio::{io::AsyncWrite, task::yield_now};

/// A larger write is worth its own system call, and is not copied.
const MAX_SHARED_BYTES: usize = 16 << 10;

/// The bytes that the connection has accepted and not yet written.
#[derive(Debug, Default)]
pub(super) struct SharedWrites {
    held: BytesMut,
    turn: Arc<Turn>,
    has_yielded: bool,
}

/// Wakes the connection after the other tasks have run, and tells that from its other wake-ups.
#[derive(Debug, Default)]
struct Turn {
    has_come: AtomicBool,
    connection: AtomicWaker,
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        self.has_come.store(true, Ordering::Release);
        self.connection.wake();
    }
}

impl SharedWrites {
    pub(super) fn poll_write(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len = slices.iter().map(|it| it.len()).sum();
        if self.held.len() + len > MAX_SHARED_BYTES {
            ready!(self.poll_send(stream, cx))?;
        }
        if len > MAX_SHARED_BYTES {
            return Pin::new(stream).poll_write_vectored(cx, slices);
        }
        for slice in slices {
            self.held.extend_from_slice(slice);
        }
        Poll::Ready(Ok(len))
    }

    /// Reports success for held bytes, because HTTP/2 would otherwise pass no further frames. It
    /// flushes whenever its task is woken, and that call writes them.
    pub(super) fn poll_flush(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.held.is_empty() {
            self.turn.connection.register(cx.waker());
            if !std::mem::replace(&mut self.has_yielded, true) {
                self.turn.has_come.store(false, Ordering::Release);
                let waker = Waker::from(Arc::clone(&self.turn));
                let _pending = pin!(yield_now()).poll(&mut Context::from_waker(&waker));
            }
            if !self.turn.has_come.load(Ordering::Acquire) {
                return Poll::Ready(Ok(()));
            }
        }
        ready!(self.poll_send(stream, cx))?;
        Pin::new(stream).poll_flush(cx)
    }

    /// Writes the held bytes at once.
    pub(super) fn poll_send(
        &mut self,
        stream: &mut (impl AsyncWrite + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(cx, &self.held))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.held.advance(written),
            }
        }
        // An idle connection keeps no buffer.
        (self.held, self.has_yielded) = (BytesMut::new(), false);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures::FutureExt;
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    use super::*;

    /// Writes and flushes a frame as HTTP/2 does.
    async fn send(shared: &mut SharedWrites, stream: &mut DuplexStream, mut frame: &[u8]) {
        while !frame.is_empty() {
            let writing = poll_fn(|cx| shared.poll_write(stream, cx, &[IoSlice::new(frame)]));
            frame = &frame[writing.await.unwrap()..];
        }
        poll_fn(|cx| shared.poll_flush(stream, cx)).await.unwrap();
    }

    /// Flushes whenever the task is woken, until nothing is held.
    async fn finish(shared: &mut SharedWrites, stream: &mut DuplexStream) {
        poll_fn(|cx| {
            ready!(shared.poll_flush(stream, cx)).unwrap();
            match shared.held.is_empty() {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        })
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn small_frames_leave_together_and_without_a_timer() {
        let ((mut near, mut far), mut shared) = (duplex(100), SharedWrites::default());
        let (began, mut received) = (tokio::time::Instant::now(), [0; 100]);
        for frame in [b"ab", b"cd", b"ef"] {
            send(&mut shared, &mut near, frame).await;
            assert!(far.read(&mut received).now_or_never().is_none());
        }
        finish(&mut shared, &mut near).await;
        let len = far.read(&mut received).await.unwrap();
        assert_eq!(&received[..len], b"abcdef");
        assert!(began.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn frames_of_each_size_keep_their_order_through_a_full_socket() {
        let ((mut near, mut far), mut shared) = (duplex(1000), SharedWrites::default());
        let most = MAX_SHARED_BYTES;
        let sizes = [10, most + 1, 10, most, 9000, 9000, 3 * most, 2000];
        let frames = Vec::from_iter((0u8..).zip(sizes).map(|(byte, len)| vec![byte; len]));
        let expected = frames.concat();
        tokio::spawn(async move {
            for frame in frames {
                send(&mut shared, &mut near, &frame).await;
                assert!(shared.held.len() <= most);
            }
            finish(&mut shared, &mut near).await;
        });
        let mut received = Vec::new();
        far.read_to_end(&mut received).await.unwrap();
        assert!(received == expected);
    }
}
