//! Tells a dead connection from a slow one.
//!
//! On a slow link, a ping and its answer wait behind megabytes of records. A fixed timeout for the
//! answer would either close such a link, or notice a lost machine late. So a connection fails only
//! if no byte at all arrives while an answer is due. A slow broker gets more time on the next one.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};

use super::frames::{Frame, FrameScanner};

/// The slowest upload that keeps its connection: a quarter of a link of 1 Mbit/s.
const MIN_BYTES_PER_SECOND: u32 = 32 << 10;
/// The most that the delay of a link adds to the allowed silence.
const MAX_DELAY: Duration = Duration::from_secs(8);
/// How much longer a full socket may take nothing. The system reports free space in large steps.
const BLOCKED_WRITE_TIMEOUT: Duration = Duration::from_secs(20);

/// The time since which a broker has lost its connections to silence, and has sent nothing.
#[derive(Debug, Default)]
pub(crate) struct Silence(Mutex<Option<Instant>>);

impl Silence {
    pub(super) fn begin(&self) {
        self.0.lock().get_or_insert_with(Instant::now);
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Returns the extra time for the first bytes of a new connection. It starts at zero, so that
    /// it does not delay a failover.
    pub(super) fn grace(&self) -> Duration {
        let since = *self.0.lock();
        since.map_or(Duration::ZERO, |it| it.elapsed().min(MAX_DELAY))
    }
}

/// An HTTP/2 connection that fails when the broker falls silent.
pub(super) struct Watched<T> {
    stream: T,
    /// The allowed silence on a fast link.
    timeout: Duration,
    silence: Arc<Silence>,
    /// See [`Silence::grace`]. `None` after the first bytes.
    grace: Option<Duration>,
    sent: FrameScanner,
    received: FrameScanner,
    ping: Option<Ping>,
    /// The size of the largest frame that was sent after the last ping.
    largest_frame: u32,
    /// How long the last ping has taken, or the current one while bytes arrived.
    delay: Duration,
    /// While the socket is full, not even a ping is sent.
    blocked_since: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

/// A ping without an answer.
struct Ping {
    sent_at: Instant,
    silent_since: Instant,
    /// The time for the largest frame before the ping. A broker reacts only to whole frames.
    upload: Duration,
}

impl<T> Watched<T> {
    pub(super) fn new(stream: T, timeout: Duration, silence: Arc<Silence>) -> Self {
        Self {
            stream,
            timeout,
            grace: Some(silence.grace()),
            silence,
            sent: FrameScanner::after_preface(),
            received: FrameScanner::default(),
            ping: None,
            largest_frame: 0,
            delay: Duration::ZERO,
            blocked_since: None,
            timer: Box::pin(sleep(timeout)),
        }
    }

    fn on_sent(&mut self, mut bytes: &[u8], cx: &Context<'_>) {
        while let Some(frame) = self.sent.next(&mut bytes) {
            match frame {
                Frame::Ping => {
                    let (now, bytes) = (Instant::now(), std::mem::take(&mut self.largest_frame));
                    self.ping = Some(Ping {
                        sent_at: now,
                        silent_since: now,
                        upload: Duration::from_secs(bytes.into()) / MIN_BYTES_PER_SECOND,
                    });
                    // The same task reads. Its next read starts the timer.
                    cx.waker().wake_by_ref();
                }
                Frame::Pong => {}
                Frame::Other { bytes } => self.largest_frame = self.largest_frame.max(bytes),
            }
        }
    }

    fn on_received(&mut self, mut bytes: &[u8]) {
        if self.grace.take().is_some() {
            *self.silence.0.lock() = None;
        }
        self.blocked_since = None;
        if let Some(ping) = &mut self.ping {
            ping.silent_since = Instant::now();
            self.delay = self.delay.max(ping.silent_since - ping.sent_at);
        }
        while let Some(frame) = self.received.next(&mut bytes) {
            if let Frame::Pong = frame
                && let Some(ping) = self.ping.take()
            {
                self.delay = ping.silent_since - ping.sent_at;
            }
        }
    }

    /// Returns an error once the connection has been silent for too long.
    fn poll_silence(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let (since, extra) = match (self.blocked_since, &self.ping) {
            (Some(since), _) => (since, BLOCKED_WRITE_TIMEOUT),
            (None, Some(ping)) => (ping.silent_since, ping.upload),
            (None, None) => return Poll::Pending,
        };
        let allowed = self.timeout + extra + self.grace.unwrap_or(self.delay.min(MAX_DELAY));
        if self.timer.deadline() != since + allowed {
            self.timer.as_mut().reset(since + allowed);
        }
        ready!(self.timer.as_mut().poll(cx));
        self.silence.begin();
        let message = format!("the connection was silent for {allowed:.1?}");
        Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, message))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Watched<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        if Pin::new(&mut self.stream)
            .poll_read(cx, buffer)?
            .is_pending()
        {
            return self.poll_silence(cx).map(Err);
        }
        self.on_received(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Watched<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Poll::Ready(written) = Pin::new(&mut self.stream).poll_write_vectored(cx, slices)?
        else {
            self.blocked_since.get_or_insert_with(Instant::now);
            return self.poll_silence(cx).map(Err);
        };
        // A full socket has room again only if the other side has taken bytes.
        if self.blocked_since.take().is_some()
            && let Some(ping) = &mut self.ping
        {
            ping.silent_since = Instant::now();
        }
        let mut left = written;
        for slice in slices {
            let part = &slice[..left.min(slice.len())];
            self.on_sent(part, cx);
            left -= part.len();
        }
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
        time::timeout,
    };

    use super::*;
    use crate::dial::frames::PREFACE_BYTES;

    const SECOND: Duration = Duration::from_secs(1);

    fn frame(kind: u8, flags: u8, bytes: u32) -> Vec<u8> {
        let header = [&bytes.to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 0]].concat();
        [header, vec![6; bytes as usize]].concat()
    }

    /// Returns both ends of a connection on which the client has sent data, and then a ping.
    async fn pinged(
        data_bytes: u32,
        silence: Arc<Silence>,
    ) -> (Watched<DuplexStream>, DuplexStream) {
        let (client, broker) = duplex(2 << 20);
        let mut client = Watched::new(client, SECOND, silence);
        let sent = [
            vec![6; PREFACE_BYTES],
            frame(0, 0, data_bytes),
            frame(6, 0, 8),
        ];
        client.write_all(&sent.concat()).await.unwrap();
        (client, broker)
    }

    #[tokio::test(start_paused = true)]
    async fn silence_after_a_ping_fails_once_the_upload_had_its_time() {
        for (data_bytes, seconds) in [(0, 1), (1 << 20, 33)] {
            let ((mut client, _broker), began) =
                (pinged(data_bytes, Arc::default()).await, Instant::now());
            client.read_u8().await.unwrap_err();
            assert_eq!(began.elapsed().as_secs(), seconds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_download_keeps_the_connection_and_only_the_answer_ends_the_watch() {
        for (last, is_answered) in [(frame(6, 1, 8), true), (frame(6, 0, 8), false)] {
            let (mut client, mut broker) = pinged(0, Arc::default()).await;
            for byte in [frame(0, 0, 100), last].concat() {
                timeout(SECOND / 2, client.read_u8()).await.unwrap_err();
                broker.write_u8(byte).await.unwrap();
                assert_eq!(client.read_u8().await.unwrap(), byte);
            }
            let stays_open = timeout(60 * SECOND, client.read_u8()).await.is_err();
            assert_eq!(stays_open, is_answered);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silent_broker_gets_more_time_until_it_answers() {
        let silence = Arc::<Silence>::default();
        for _ in 0..2 {
            for seconds in [1, 1, 2, 4, 8, 9, 9] {
                let (mut client, _broker) = pinged(0, Arc::clone(&silence)).await;
                let began = Instant::now();
                client.read_u8().await.unwrap_err();
                assert_eq!(began.elapsed().as_secs(), seconds);
            }
            let (mut client, mut broker) = pinged(0, Arc::clone(&silence)).await;
            broker.write_u8(0).await.unwrap();
            client.read_u8().await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn socket_that_stays_full_fails() {
        let (client, _broker) = duplex(8);
        let written = Watched::new(client, SECOND, Arc::default())
            .write_all(&[0; 9])
            .await;
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
