//! Reading of requests from a connection.

use std::{
    future::{pending, poll_fn},
    io,
    mem::replace,
    pin::Pin,
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::FutureExt;
use quipu_broker::{
    BrokerError,
    api::{ClientMemory, MAX_SMALL_REQUEST_BYTES, MAX_TINY_REQUEST_BYTES, MemoryPermit, Traffic},
};
use quipu_transport::Progress;
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::{Instant, Sleep, sleep},
};

use crate::{
    config::KafkaConfig,
    wire::messages::{
        fetch_request::FetchRequest, produce_request::ProduceRequest,
        sasl_authenticate_request::SaslAuthenticateRequest, share_fetch_request::ShareFetchRequest,
    },
};

/// A request without its length prefix.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) bytes: Bytes,
    /// The memory of the node that the request holds while it is processed.
    pub(crate) memory: MemoryPermit,
}

/// What a connection brings next.
#[derive(Debug)]
pub(crate) enum Next {
    Request(Frame),
    /// The first request of the connection that counts against this quota follows. It holds no
    /// memory yet. The client id is missing if it has not arrived with the start of the request.
    First {
        traffic: Traffic,
        client_id: Option<String>,
    },
    End,
}

/// The reason why no more requests are read from a connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("the connection broke: {0}")]
    Io(#[from] io::Error),
    #[error("the connection ended in the middle of a request")]
    Truncated,
    #[error("the client uses TLS, but this port does not: set security.protocol=PLAINTEXT")]
    Tls,
    #[error("the client uses HTTP, but this port is for Kafka clients")]
    Http,
    #[error("the request length of {length} bytes is invalid: the maximum is {max} bytes")]
    BadLength { length: i32, max: usize },
    #[error("the request was incomplete after {0:?}")]
    Timeout(Duration),
    #[error("the request has stopped arriving, and other clients need its memory")]
    Stalled,
    #[error("the client sent no request for {0:?}")]
    Idle(Duration),
    #[error(transparent)]
    Memory(#[from] BrokerError),
}

/// Reads requests one after the other. It holds no memory between requests.
#[derive(Debug)]
pub(crate) struct FrameReader<S> {
    stream: S,
    buffer: BytesMut,
    /// The start of the current timeout: the arrival of the next request's first bytes, or the last
    /// activity of an idle connection.
    waiting_since: Instant,
    /// It outlives a read, because postponing a timer takes no lock of the runtime.
    timer: Pin<Box<Sleep>>,
    /// Whether a request has arrived. Until then, `request_timeout` also limits the idle time.
    has_received: bool,
    has_produced: bool,
    has_fetched: bool,
    incoming: Option<IncomingFrame>,
    progress: Progress,
}

/// A request whose length is known, but which is not complete yet.
#[derive(Debug)]
struct IncomingFrame {
    length: usize,
    /// The number of bytes for which there is memory. It grows up to `length`.
    reserved: usize,
    /// The memory, and the part of the address's share.
    memory: MemoryPermit,
    /// Held by a large request until it is complete.
    _admission: Option<MemoryPermit>,
    /// Set while the request waits for more memory, also if the wait was cancelled.
    growing_since: Option<Instant>,
}

impl IncomingFrame {
    /// The minimum number of bytes by which the memory of a large request grows.
    const MIN_GROWTH_BYTES: usize = 64 << 10;

    /// Starts to receive a request. A client can declare a length without sending the bytes, so a
    /// large request gets most of its memory only as the bytes arrive. A tiny request (up to
    /// `MAX_TINY_REQUEST_BYTES`) gets its memory only when it is complete. Incomplete tiny requests
    /// and larger requests from the same address therefore cannot block it.
    async fn begin(length: usize, memory: &ClientMemory) -> Result<Self, BrokerError> {
        let mut incoming = Self {
            length,
            reserved: 0,
            memory: MemoryPermit::default(),
            _admission: None,
            growing_since: None,
        };
        if length > MAX_TINY_REQUEST_BYTES {
            incoming.memory = memory.admit_request(length).await;
            if length > MAX_SMALL_REQUEST_BYTES {
                incoming._admission = Some(memory.admit_large_request(length).await?);
            }
            incoming.grow(memory).await?;
        }
        Ok(incoming)
    }

    /// The length of the part that may arrive before the request needs more memory.
    fn allowed_bytes(&self) -> usize {
        match self.length <= MAX_TINY_REQUEST_BYTES {
            true => self.length,
            false => self.reserved,
        }
    }

    /// Whether the request needs more memory, if `received` bytes have arrived.
    fn needs_memory(&self, received: usize) -> bool {
        self.reserved < self.length && received >= 4 + self.allowed_bytes()
    }

    /// How many more bytes may be read, if `received` bytes have arrived.
    fn readable_bytes(&self, received: usize) -> usize {
        match self.allowed_bytes() {
            allowed if allowed < self.length => (4 + allowed).saturating_sub(received),
            // The next requests may arrive in the same read.
            _ => usize::MAX,
        }
    }

    /// Waits for more memory. A small request reserves its full length. A large request doubles its
    /// reservation, in steps between `MIN_GROWTH_BYTES` and `MAX_SMALL_REQUEST_BYTES`. Returns how
    /// long the request waited, including cancelled calls.
    async fn grow(&mut self, memory: &ClientMemory) -> Result<Duration, BrokerError> {
        if self.length <= MAX_TINY_REQUEST_BYTES {
            // The request is complete, so it has no timeout to extend.
            self.memory = memory.reserve_for_request(self.length).await?;
            self.reserved = self.length;
            return Ok(Duration::ZERO);
        }
        let started = *self.growing_since.get_or_insert_with(Instant::now);
        let growth = match self.length <= MAX_SMALL_REQUEST_BYTES {
            true => self.length,
            false => {
                let growth = self.reserved;
                growth.clamp(Self::MIN_GROWTH_BYTES, MAX_SMALL_REQUEST_BYTES)
            }
        };
        let growth = growth.min(self.length - self.reserved);
        self.memory.merge(memory.reserve_for_request(growth).await?);
        self.reserved += growth;
        self.growing_since = None;
        Ok(started.elapsed())
    }
}

/// The size of the length, the API key and the version. The key determines the maximum length.
pub(crate) const HEADER_BYTES: usize = 8;
/// The room in the buffer beyond the current request.
const READ_AHEAD_BYTES: usize = 2 << 10;
/// The lowest rate at which a client may send a large request, in bytes per second.
const MIN_BYTES_PER_SECOND: usize = 64 << 10;
/// The maximum size of all requests except Produce. They contain only names and numbers.
const MAX_NON_PRODUCE_BYTES: usize = 4 << 20;
/// The maximum size of SASL messages, and of all requests before authentication.
pub(crate) const MAX_AUTHENTICATION_BYTES: usize = 64 << 10;

impl<S: AsyncRead + Unpin> FrameReader<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            buffer: BytesMut::new(),
            waiting_since: Instant::now(),
            timer: Box::pin(sleep(Duration::ZERO)),
            has_received: false,
            has_produced: false,
            has_fetched: false,
            incoming: None,
            progress: Progress::default(),
        }
    }

    /// Continues after the authentication, which has read the bytes `received` of the next request.
    pub(crate) fn after_authentication(stream: S, received: &[u8]) -> Self {
        Self {
            buffer: received.into(),
            has_received: true,
            ..Self::new(stream)
        }
    }

    /// Returns the stream for writing. Splitting it would need a lock.
    pub(crate) fn stream(&mut self) -> &mut S {
        &mut self.stream
    }

    /// Restarts the idle timeout. Has no effect while a request is arriving.
    pub(crate) fn touch(&mut self) {
        if self.buffer.is_empty() {
            self.waiting_since = Instant::now();
        }
    }

    /// Restarts the timeout after the broker itself has paused reading.
    pub(crate) fn resume(&mut self) {
        self.waiting_since = Instant::now();
    }

    /// Returns the next request if all of it is in the buffer, and the node has memory for it.
    pub(crate) fn next_buffered(
        &mut self,
        memory: &ClientMemory,
        config: &KafkaConfig,
    ) -> Result<Option<Next>, FrameError> {
        match self.buffer.split_first_chunk::<4>() {
            Some((length, rest)) if rest.len() >= u32::from_be_bytes(*length) as usize => {
                self.next(memory, config).now_or_never().transpose()
            }
            _ => Ok(None),
        }
    }

    /// Resolves only if the client closes the connection without a further request. Cancel safe.
    pub(crate) async fn end(&mut self) -> Result<Next, FrameError> {
        if self.buffer.is_empty() {
            self.buffer.reserve(READ_AHEAD_BYTES);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Ok(Next::End);
            }
        }
        pending().await
    }

    /// Announces the request at the start of the buffer if it is the first one of its quota.
    fn first_of_quota(&mut self) -> Option<Next> {
        let (traffic, is_known) = match (&self.buffer[4..]).get_i16() {
            ProduceRequest::KEY => (Traffic::Produce, &mut self.has_produced),
            FetchRequest::KEY | ShareFetchRequest::KEY => (Traffic::Fetch, &mut self.has_fetched),
            _ => return None,
        };
        (!replace(is_known, true)).then(|| Next::First {
            traffic,
            client_id: client_id(&self.buffer),
        })
    }

    /// Cancel safe.
    pub(crate) async fn next(
        &mut self,
        memory: &ClientMemory,
        config: &KafkaConfig,
    ) -> Result<Next, FrameError> {
        loop {
            if self.incoming.is_none() && self.buffer.len() >= HEADER_BYTES {
                let length = check_length(&self.buffer, config.max_request_bytes)?;
                if let Some(first) = self.first_of_quota() {
                    return Ok(first);
                }
                self.incoming = Some(IncomingFrame::begin(length, memory).await?);
                if length > MAX_TINY_REQUEST_BYTES {
                    // Time spent waiting for memory does not count towards the client's timeout.
                    self.resume();
                    self.progress.restart();
                }
            }
            if let Some(incoming) = &mut self.incoming
                && incoming.needs_memory(self.buffer.len())
            {
                self.waiting_since += incoming.grow(memory).await?;
                continue;
            }
            let needed_bytes = self
                .incoming
                .as_ref()
                .map_or(0, |incoming| 4 + incoming.length);
            if let Some(IncomingFrame { length, memory, .. }) =
                self.incoming.take_if(|_| self.buffer.len() >= needed_bytes)
            {
                self.buffer.advance(4);
                let bytes = self.buffer.split_to(length).freeze();
                if self.buffer.is_empty() {
                    self.buffer = BytesMut::new();
                }
                self.waiting_since = Instant::now();
                self.has_received = true;
                return Ok(Next::Request(Frame { bytes, memory }));
            }
            if !self.read_more(needed_bytes, memory, config).await? {
                return Ok(Next::End);
            }
        }
    }

    /// Reads available bytes. Returns `false` at the end of the connection.
    async fn read_more(
        &mut self,
        needed_bytes: usize,
        memory: &ClientMemory,
        config: &KafkaConfig,
    ) -> Result<bool, FrameError> {
        let is_idle = self.buffer.is_empty();
        let timeout = match is_idle {
            true if self.has_received => config.idle_timeout,
            true => config.request_timeout.min(config.idle_timeout),
            // Only received bytes extend the deadline. Otherwise, a client could hold memory longer
            // just by declaring a large length.
            false => {
                let received = self.buffer.len() / MIN_BYTES_PER_SECOND;
                config.request_timeout + Duration::from_secs(received as u64)
            }
        };
        let missing = needed_bytes.saturating_sub(self.buffer.len());
        // The whole buffer is allocated at once, so nothing is copied later. The system provides
        // its pages only when they are written. The start of the next request comes with the same
        // read.
        if self.buffer.capacity() - self.buffer.len() < missing.max(1) {
            self.buffer.reserve(missing + READ_AHEAD_BYTES);
        }
        let incoming = self.incoming.as_ref();
        let readable = incoming.map_or(usize::MAX, |it| it.readable_bytes(self.buffer.len()));
        let mut unfilled = (&mut self.buffer).limit(readable);
        let (timer, deadline) = (&mut self.timer, self.waiting_since + timeout);
        let expiry = async {
            timer.as_mut().reset(deadline);
            timer.as_mut().await;
        };
        let has_memory = incoming.is_some_and(|it| it.reserved > 0);
        let stalled = poll_fn(|cx| {
            self.progress
                .poll_stalled(cx, || memory.exceeds_request_share())
        });
        let read = tokio::select! {
            biased;
            read = self.stream.read_buf(&mut unfilled) => Some(read?),
            () = expiry => None,
            () = stalled, if has_memory => return Err(FrameError::Stalled),
        };
        match read {
            Some(0) if is_idle => Ok(false),
            Some(0) => Err(FrameError::Truncated),
            Some(bytes) => {
                self.progress.note_received(bytes);
                if is_idle {
                    self.waiting_since = Instant::now();
                }
                Ok(true)
            }
            None if is_idle => Err(FrameError::Idle(timeout)),
            None => Err(FrameError::Timeout(timeout)),
        }
    }
}

/// Returns the client id in the first bytes of a request, where it follows the correlation id.
fn client_id(head: &[u8]) -> Option<String> {
    let (length, rest) = head.get(HEADER_BYTES + 4..)?.split_first_chunk()?;
    let length = usize::try_from(i16::from_be_bytes(*length)).unwrap_or(0);
    Some(str::from_utf8(rest.get(..length)?).ok()?.to_owned())
}

/// Returns the length of a request from its first bytes. Fails if the length is invalid or the
/// client uses another protocol.
pub(crate) fn check_length(mut head: &[u8], max: usize) -> Result<usize, FrameError> {
    const METHODS: [&[u8]; 7] = [
        b"GET ", b"POST", b"PUT ", b"HEAD", b"OPTI", b"DELE", b"PRI ",
    ];
    if head.starts_with(&[0x16, 0x03]) {
        return Err(FrameError::Tls);
    }
    if METHODS.iter().any(|method| head.starts_with(method)) {
        return Err(FrameError::Http);
    }
    let length = head.get_i32();
    let max = match head.get_i16() {
        ProduceRequest::KEY => max,
        SaslAuthenticateRequest::KEY => max.min(MAX_AUTHENTICATION_BYTES),
        _ => max.min(MAX_NON_PRODUCE_BYTES),
    };
    match usize::try_from(length) {
        Ok(bytes) if (HEADER_BYTES..=max).contains(&bytes) => Ok(bytes),
        _ => Err(FrameError::BadLength { length, max }),
    }
}
