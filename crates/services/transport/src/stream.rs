//! An established connection, with or without TLS.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use prometheus_client::metrics::gauge::Gauge;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::TlsStream;
use tokio_util::either::Either;

use crate::{
    cutoff::{Cutoff, Direction},
    pending::PendingConnection,
    socket::Socket,
};

/// The maximum ciphertext that waits for the socket, and therefore the size of one system call.
const MAX_UNSENT_BYTES: usize = 256 << 10;

type Io = Either<TcpStream, Box<TlsStream<Socket>>>;

/// A connection. Written bytes may stay in a buffer until the stream is flushed.
///
/// On a secure node, reads and writes fail with [`io::ErrorKind::ConnectionAborted`] if the
/// connection is evicted or not authenticated in time, or if its certificate becomes invalid.
#[derive(Debug)]
pub struct Stream {
    io: Io,
    pending: PendingConnection,
    cutoff: Option<Arc<Cutoff>>,
    counted_in: Option<Gauge>,
}

impl Stream {
    pub(crate) fn plaintext(tcp: TcpStream, pending: PendingConnection) -> Self {
        Self {
            io: Either::Left(tcp),
            cutoff: pending.cutoff(),
            pending,
            counted_in: None,
        }
    }

    pub(crate) fn encrypted(
        mut tls: TlsStream<Socket>,
        pending: PendingConnection,
        cutoff: Arc<Cutoff>,
    ) -> Self {
        match &mut tls {
            TlsStream::Client(tls) => tls.get_mut().1.set_buffer_limit(Some(MAX_UNSENT_BYTES)),
            TlsStream::Server(tls) => tls.get_mut().1.set_buffer_limit(Some(MAX_UNSENT_BYTES)),
        }
        Self {
            io: Either::Right(Box::new(tls)),
            pending,
            cutoff: Some(cutoff),
            counted_in: None,
        }
    }

    /// Counts the connection in `gauge` while it is open.
    pub(crate) fn counted_in(mut self, gauge: &Gauge) -> Self {
        gauge.inc();
        self.counted_in = Some(gauge.clone());
        self
    }

    /// Returns the handle that lifts the limits before authentication.
    pub fn pending(&self) -> &PendingConnection {
        &self.pending
    }

    /// Returns whether the kernel is known to have sent all written bytes. This slows later writes
    /// down, and must precede a shutdown.
    pub fn has_sent_all(&self) -> bool {
        #[cfg(target_os = "linux")]
        {
            use rustix::event::{PollFd, PollFlags, Timespec, poll};

            let tcp = match &self.io {
                Either::Left(tcp) => tcp,
                Either::Right(tls) => &tls.get_ref().0.tcp,
            };
            // With this mark, a socket is writable only while no byte waits.
            socket2::SockRef::from(tcp).set_tcp_notsent_lowat(1).is_ok()
                && poll(
                    &mut [PollFd::new(tcp, PollFlags::OUT)],
                    Some(&Timespec::default()),
                ) == Ok(1)
        }
        #[cfg(not(target_os = "linux"))]
        false
    }

    /// Wakes the task when the connection is authenticated or ended. Fails if it has ended.
    pub(crate) fn watch(&self, direction: Direction, cx: &Context<'_>) -> io::Result<()> {
        self.cutoff
            .as_ref()
            .map_or(Ok(()), |cutoff| cutoff.watch(direction, cx))
    }

    fn poll_io<T>(
        &mut self,
        direction: Direction,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut Io>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if let Some(cutoff) = &self.cutoff {
            cutoff.check()?;
        }
        let polled = poll(Pin::new(&mut self.io), cx);
        if polled.is_pending() {
            self.watch(direction, cx)?;
        }
        polled
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        if let Some(gauge) = &self.counted_in {
            gauge.dec();
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.poll_io(Direction::Read, cx, |io, cx| io.poll_read(cx, buffer)) {
            // Many clients close without a TLS alert. Each protocol detects truncated messages.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Poll::Ready(Ok(()))
            }
            polled => polled,
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_io(Direction::Write, cx, |io, cx| io.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_io(Direction::Write, cx, |io, cx| {
            io.poll_write_vectored(cx, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(Direction::Write, cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(Direction::Write, cx, AsyncWrite::poll_shutdown)
    }
}
