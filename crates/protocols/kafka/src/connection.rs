//! The connection of a client. Requests start and are answered in the order in which they arrive.
//!
//! Produce requests are processed concurrently, so that consecutive ones share a sync. Any other
//! request starts after all previous ones are answered, and is answered before the next one starts,
//! as in Kafka. If the client exceeds its quota, the connection reads nothing until the throttle
//! time has passed. A new connection begins with the debt that the client's other ones have left.
//! It also reads nothing while a produce request waits for an overloaded node.

use std::{collections::VecDeque, io, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, OptionFuture},
    stream::FuturesUnordered,
};
use quipu_broker::{
    BrokerError,
    api::{MemoryPermit, Ticket, Work},
};
use quipu_transport::wait_for_company;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::{Instant, sleep_until, timeout},
};

use crate::{
    client::Client,
    config::KafkaConfig,
    dispatch::{Request, RequestError},
    frame::{Frame, FrameError, FrameReader, Next},
    gather::Gather,
    pipeline::Pipeline,
    reply::{Reply, write_all},
};

/// How long a request may wait for the memory that it needs in addition to its frame.
const EXTRA_MEMORY_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a connection was closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("not enough memory to decode the request: send smaller requests")]
    NoMemory,
    #[error("a request failed with an error that ends the connection")]
    RequestFailed,
    #[error(transparent)]
    Unauthenticated(#[from] BrokerError),
    #[error("the client sent {0} requests without authenticating")]
    TooManyRequests(usize),
    #[error("{}", quipu_broker::api::NO_SLOT)]
    NoSlot,
    #[error("the responses could not be sent: {0}")]
    Write(io::Error),
}

impl ConnectionError {
    /// Returns whether the error occurs in normal operation, for example when a client disconnects.
    pub(crate) fn is_expected(&self) -> bool {
        matches!(
            self,
            Self::Frame(FrameError::Io(_) | FrameError::Idle(_))
                | Self::Write(_)
                | Self::RequestFailed
        )
    }
}

/// The result of a request, and the memory of its frame if it is still held.
type CompletedRequest = (Reply, Option<MemoryPermit>);

/// A request that is being processed.
type RequestFuture = BoxFuture<'static, CompletedRequest>;

/// A request that was read, with its share of the node.
struct Accepted {
    request: Request,
    bytes: usize,
    memory: MemoryPermit,
    ticket: Option<Ticket>,
}

/// A connection and its requests in progress.
pub(crate) struct Connection<S> {
    frames: FrameReader<S>,
    config: Arc<KafkaConfig>,
    client: Arc<Client>,
    in_flight: Pipeline<CompletedRequest>,
    gather: Gather<Accepted>,
    /// A request that was read, but must not start before all others are answered.
    deferred: Option<Accepted>,
    /// A produce request that waits for its ticket.
    queued: Option<BoxFuture<'static, Accepted>>,
    /// Whether the current request must be answered before another one starts.
    exclusive: bool,
    /// Whether requests are being read. `false` while the client is throttled or has too many
    /// requests in flight.
    reading: bool,
    /// Whether no more requests are read. The connection is closed after the last response.
    closing: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(crate) fn new(frames: FrameReader<S>, client: Arc<Client>) -> Self {
        Self {
            frames,
            config: Arc::clone(&client.config),
            client,
            in_flight: Pipeline::new(),
            gather: Gather::new(),
            deferred: None,
            queued: None,
            exclusive: false,
            reading: true,
            closing: false,
        }
    }

    /// Serves the client until it disconnects, or until the node stops or is cut off. librdkafka
    /// asks only connected brokers for the leaders, so it would never leave such a node.
    ///
    /// # Errors
    /// Returns an error if the connection had to be closed.
    pub(crate) async fn serve(mut self) -> Result<(), ConnectionError> {
        let api = self.client.api.clone();
        let ending: BoxFuture<'_, ()> = Box::pin(async move {
            tokio::select! {
                () = api.stopping() => {}
                _ = api.dismissal() => {}
            }
        });
        // Each poll would take locks that all connections share. The set polls only after a wake.
        let mut ending = FuturesUnordered::from_iter([ending]);
        loop {
            let muted_until = self.client.muted_until();
            let is_blocked = self.deferred.is_some() || self.queued.is_some();
            let due = if self.closing || is_blocked || muted_until.is_some() {
                self.gather.take_all()
            } else {
                self.gather.take_due(self.in_flight.len())
            };
            for accepted in due {
                self.start_request(accepted);
            }
            if self.in_flight.is_empty() {
                self.exclusive = false;
                match self.deferred.take() {
                    Some(accepted) => self.start_request(accepted),
                    None if self.closing && self.queued.is_none() => return Ok(()),
                    None => {}
                }
            }
            let muted_until = self.client.muted_until();
            let wake_at = muted_until.or(self.gather.deadline());
            let can_read = !self.closing
                && !self.exclusive
                && muted_until.is_none()
                && self.deferred.is_none()
                && self.queued.is_none()
                && self.in_flight.len() + self.gather.len() < self.config.max_pipelined;
            if can_read && !self.reading {
                self.frames.resume();
            }
            self.reading = can_read;
            if can_read
                && let Some(next) = self
                    .frames
                    .next_buffered(&self.client.memory, &self.config)?
            {
                // The batches of these requests can share a round if the task does not yield.
                self.accept(next).await?;
                continue;
            }
            // A throttled connection must not keep its slot after its client has left.
            let is_watched = can_read || (muted_until.is_some() && !self.closing);
            let next = async {
                match can_read {
                    true => self.frames.next(&self.client.memory, &self.config).await,
                    false => self.frames.end().await,
                }
            };
            tokio::select! {
                Some(first) = self.in_flight.next() => self.send_responses(first).await?,
                Some(accepted) = OptionFuture::from(self.queued.as_mut()) => {
                    self.queued = None;
                    self.schedule(accepted);
                }
                next = next, if is_watched => match next {
                    Ok(next) => self.accept(next).await?,
                    // The client is waiting for responses, so it is not idle.
                    Err(FrameError::Idle(_)) if !self.in_flight.is_empty() => self.frames.touch(),
                    Err(error) => return Err(error.into()),
                },
                () = async { sleep_until(wake_at.unwrap_or_else(Instant::now)).await }, if wake_at.is_some() => {}
                _ = ending.next(), if !self.closing => self.closing = true,
            }
        }
    }

    async fn accept(&mut self, next: Next) -> Result<(), ConnectionError> {
        match next {
            Next::Request(frame) => self.accept_frame(frame).await?,
            Next::First { traffic, client_id } => {
                let session = &self.client.session;
                if let Some(client_id) = client_id {
                    session.set_client_id(&client_id);
                }
                self.client
                    .throttle(session.records().throttle_time(traffic));
            }
            Next::End => self.closing = true,
        }
        Ok(())
    }

    async fn accept_frame(&mut self, frame: Frame) -> Result<(), ConnectionError> {
        let bytes = frame.bytes.len();
        let request = Request::decode(frame.bytes, self.client.peer)?;
        let mut memory = frame.memory;
        if let Some(extra) = request.extra_memory() {
            // The request already holds memory. Without a timeout, such requests could wait for
            // each other's memory and block all clients.
            let reserving = self.client.memory.reserve_for_request(extra);
            let held = timeout(EXTRA_MEMORY_TIMEOUT, reserving).await;
            let held = held.map_err(|_| ConnectionError::NoMemory)?;
            memory.merge(held.map_err(FrameError::from)?);
        }
        let unanswered = self.in_flight.len() + self.gather.len() + 1;
        let work = request.batches().map(|it| Work::of(it, bytes));
        let work = work.filter(|it| !it.is_light(unanswered));
        let accept = move |ticket| Accepted {
            request,
            bytes,
            memory,
            ticket,
        };
        match work
            .map(|it| self.client.session.records().admit(it))
            .transpose()
        {
            Ok(ticket) => self.schedule(accept(ticket)),
            Err(turn) => self.queued = Some(turn.map(Some).map(accept).boxed()),
        }
        Ok(())
    }

    fn schedule(&mut self, accepted: Accepted) {
        if accepted.request.is_pipelined() {
            let (bytes, in_flight) = (accepted.bytes, self.in_flight.len());
            self.gather.add(accepted, bytes, in_flight);
        } else {
            self.deferred = Some(accepted);
        }
    }

    /// Starts a request. The first poll determines its order relative to later requests.
    fn start_request(&mut self, accepted: Accepted) {
        let Accepted {
            request,
            memory,
            ticket,
            ..
        } = accepted;
        self.exclusive = !request.is_pipelined();
        let client = Arc::clone(&self.client);
        // Requests that wait for other group members release their memory, because producers need
        // it. The coordinator limits the memory for its own copies separately.
        let memory = (!request.waits_for_others()).then_some(memory);
        let work: RequestFuture = Box::pin(async move {
            let _ticket = ticket;
            (request.handle(&client).await, memory)
        });
        match self.exclusive {
            true => self.in_flight.push(work),
            false => self.in_flight.start(work),
        }
    }

    /// Sends a response, together with the following ones if they are complete.
    async fn send_responses(&mut self, first: CompletedRequest) -> Result<(), ConnectionError> {
        let mut parts = VecDeque::new();
        let mut held = Vec::new();
        let mut is_last = false;
        let mut first = Some(first);
        let collect = || {
            while !is_last
                && let Some((reply, _request_memory)) = first.take().or_else(|| self.ready())
            {
                parts.extend(reply.parts);
                held.push(reply.memory);
                is_last = reply.is_last;
            }
            (!is_last && !self.in_flight.is_empty()).then_some(parts.len())
        };
        wait_for_company(collect).await;
        let written = write_all(self.frames.stream(), parts, self.config.request_timeout).await;
        written.map_err(ConnectionError::Write)?;
        if is_last {
            return Err(ConnectionError::RequestFailed);
        }
        self.frames.touch();
        Ok(())
    }

    fn ready(&mut self) -> Option<CompletedRequest> {
        let polled = self.in_flight.next().now_or_never();
        polled.flatten()
    }
}
