//! The pipelined produce stream. It is polled by its connection and needs no task of its own.

use std::{
    collections::{HashMap, VecDeque},
    fmt,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quipu_broker::{
    BrokerError, Reason,
    api::{Appended, Prepared, Session, Ticket, Work},
};
use quipu_model::PartitionKey;
use quipu_proto::v1::{ProduceRequest, ProduceResponse};
use quipu_transport::{HolderShare, Lease};
use tokio::time::{Sleep, sleep};
use tonic::Status;

use crate::{addresses, convert, produce, produce_body::ProduceBody};

/// The maximum number of requests in flight per stream.
const MAX_IN_FLIGHT_REQUESTS: usize = 1024;
/// No more requests are read while those in flight have at least this size, in bytes.
const MAX_IN_FLIGHT_BYTES: usize = 16 << 20;

/// Reads requests, starts their appends in order, and responds as they are acknowledged.
pub(crate) struct ProduceStream {
    session: Session,
    requests: ProduceBody,
    /// Runs while the client exceeds its quota. No requests are read in the meantime.
    throttle_timer: Option<Pin<Box<Sleep>>>,
    /// A checked request that waits for an overloaded node. No requests are read in the meantime.
    queued: Option<(ResponseHeader, Prepared, BoxFuture<'static, Ticket>)>,
    /// Runs while the requests of the client's user or address hold their share of the memory. No
    /// requests are read in the meantime.
    memory_turn: Option<BoxFuture<'static, Lease>>,
    /// The size of the last request, which is the estimate for the next one.
    last_bytes: usize,
    in_flight: InFlight,
    stop: BoxFuture<'static, ()>,
    input: InputState,
}

/// Whether more requests are read, and the status with which the stream ends after the last
/// response.
enum InputState {
    Open,
    Ended(Option<Status>),
    Done,
}

impl fmt::Debug for ProduceStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProduceStream").finish_non_exhaustive()
    }
}

impl ProduceStream {
    pub(crate) fn new(session: Session, requests: ProduceBody) -> Self {
        Self {
            stop: Box::pin(session.stopping()),
            in_flight: InFlight::new(session.memory().request_share()),
            memory_turn: None,
            last_bytes: 0,
            session,
            requests,
            throttle_timer: None,
            queued: None,
            input: InputState::Open,
        }
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>) {
        while matches!(self.input, InputState::Open) && !self.is_queued(cx) {
            if self.stop.as_mut().poll_unpin(cx).is_ready() {
                let status = BrokerError::shutting_down().into();
                self.input = InputState::Ended(Some(status));
                return;
            }
            if self.in_flight.is_full() || self.is_throttled(cx) {
                return;
            }
            let Poll::Ready(_turn) = self.poll_memory(cx) else {
                return;
            };
            match self.requests.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(request))) => self.begin(request, cx),
                Poll::Ready(Some(Err(status))) => self.input = InputState::Ended(Some(status)),
                Poll::Ready(None) => self.input = InputState::Ended(None),
                Poll::Pending => return,
            }
        }
    }

    /// Resolves when there is memory for another request. The lease keeps it from the other streams
    /// that have waited.
    fn poll_memory(&mut self, cx: &mut Context<'_>) -> Poll<Option<Lease>> {
        let (share, bytes) = (&self.in_flight.share, self.last_bytes);
        if self.memory_turn.is_none() && share.fits(bytes) {
            return Poll::Ready(None);
        }
        let turn = self.memory_turn.get_or_insert_with(|| {
            let share = share.clone();
            Box::pin(async move { share.take(bytes).await })
        });
        let lease = std::task::ready!(turn.poll_unpin(cx));
        self.memory_turn = None;
        Poll::Ready(Some(lease))
    }

    /// Starts the queued request if its turn has come, or if the stream has little in flight.
    fn is_queued(&mut self, cx: &mut Context<'_>) -> bool {
        let Some((header, prepared, mut turn)) = self.queued.take() else {
            return false;
        };
        match turn.poll_unpin(cx) {
            Poll::Ready(ticket) => self.in_flight.begin(header, prepared, Some(ticket), cx),
            Poll::Pending if self.is_light(&prepared) => {
                self.in_flight.begin(header, prepared, None, cx)
            }
            Poll::Pending => self.queued = Some((header, prepared, turn)),
        }
        self.queued.is_some()
    }

    fn is_light(&self, prepared: &Prepared) -> bool {
        Work::of(1, prepared.size()).is_light(self.in_flight.count + 1)
    }

    fn is_throttled(&mut self, cx: &mut Context<'_>) -> bool {
        let timer = self.throttle_timer.as_mut();
        if timer.is_some_and(|throttle_timer| throttle_timer.poll_unpin(cx).is_pending()) {
            return true;
        }
        self.throttle_timer = None;
        false
    }

    fn begin(&mut self, request: ProduceRequest, cx: &mut Context<'_>) {
        let correlation_id = request.correlation_id;
        let (throttle, prepared) = produce::prepare(&self.session, request);
        self.last_bytes = prepared.as_ref().map_or(0, Prepared::size);
        if !throttle.is_zero() {
            self.throttle_timer = Some(Box::pin(sleep(throttle)));
        }
        let header = ResponseHeader {
            correlation_id,
            throttle,
        };
        match prepared {
            Ok(prepared) if self.is_light(&prepared) => {
                self.in_flight.begin(header, prepared, None, cx)
            }
            Ok(prepared) => match self.session.records().admit(Work::of(1, prepared.size())) {
                Ok(ticket) => self.in_flight.begin(header, prepared, Some(ticket), cx),
                Err(turn) => self.queued = Some((header, prepared, turn)),
            },
            // Only a new stream can have new credentials. The earlier requests get their responses
            // first, so the client knows that the others had no effect.
            Err(error) if error.reason == Reason::Unauthenticated => {
                self.input = InputState::Ended(Some(error.into()));
            }
            Err(error) => {
                let response = header.into_response(Err(error));
                self.in_flight.ready.push_back(response);
            }
        }
    }
}

impl Stream for ProduceStream {
    type Item = Result<ProduceResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            // Read requests before polling appends: new requests then share the next sync with the
            // pending ones.
            self.poll_requests(cx);
            let was_full = self.in_flight.is_full();
            self.in_flight.poll(cx);
            if let Some(mut response) = self.in_flight.ready.pop_front() {
                if let Some(error) = &mut response.error {
                    addresses::in_error(self.session.listener(), error);
                }
                return Poll::Ready(Some(Ok(response)));
            }
            // The completed appends freed capacity, but their responses may have to wait for
            // earlier ones. Continue reading requests, because nothing else would wake this task.
            if was_full && !self.in_flight.is_full() {
                continue;
            }
            if !self.in_flight.is_empty() {
                return Poll::Pending;
            }
            return match std::mem::replace(&mut self.input, InputState::Done) {
                InputState::Open => {
                    self.input = InputState::Open;
                    Poll::Pending
                }
                InputState::Ended(Some(status)) => Poll::Ready(Some(Err(status))),
                InputState::Ended(None) | InputState::Done => Poll::Ready(None),
            };
        }
    }
}

/// A running append. Returns the position and size of its request with the result.
type AppendFuture = BoxFuture<'static, (RequestPosition, usize, Result<Appended, BrokerError>)>;

/// The partition of a request and its sequence number in the stream.
#[derive(Clone, Copy)]
struct RequestPosition {
    key: PartitionKey,
    number: u64,
}

/// The fields of a response besides the result.
#[derive(Clone, Copy)]
struct ResponseHeader {
    correlation_id: u64,
    throttle: Duration,
}

impl ResponseHeader {
    fn into_response(self, result: Result<Appended, BrokerError>) -> ProduceResponse {
        convert::produce_response(self.correlation_id, self.throttle, result)
    }
}

/// A request that waits for its response, or for the responses to earlier requests in its
/// partition.
struct PendingResponse {
    number: u64,
    header: ResponseHeader,
    response: Option<ProduceResponse>,
}

/// Requests whose appends have started and that are not answered yet.
struct InFlight {
    share: HolderShare,
    appends: FuturesUnordered<AppendFuture>,
    /// The pending responses of each partition, in the order of the requests.
    partition_queues: HashMap<PartitionKey, VecDeque<PendingResponse>>,
    ready: VecDeque<ProduceResponse>,
    next_number: u64,
    count: usize,
    bytes: usize,
}

impl InFlight {
    fn new(share: HolderShare) -> Self {
        Self {
            share,
            appends: FuturesUnordered::new(),
            partition_queues: HashMap::new(),
            ready: VecDeque::new(),
            next_number: 0,
            count: 0,
            bytes: 0,
        }
    }

    fn is_full(&self) -> bool {
        self.count + self.ready.len() >= MAX_IN_FLIGHT_REQUESTS || self.bytes >= MAX_IN_FLIGHT_BYTES
    }

    fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Starts an append. Polling it once reserves its place after the earlier appends of the
    /// partition.
    fn begin(
        &mut self,
        header: ResponseHeader,
        prepared: Prepared,
        ticket: Option<Ticket>,
        cx: &mut Context<'_>,
    ) {
        let position = RequestPosition {
            key: prepared.key(),
            number: self.next_number,
        };
        let size = prepared.size();
        self.next_number += 1;
        self.count += 1;
        self.bytes += size;
        self.partition_queues
            .entry(position.key)
            .or_default()
            .push_back(PendingResponse {
                number: position.number,
                header,
                response: None,
            });
        let lease = self.share.count(size);
        let mut append: AppendFuture = Box::pin(async move {
            let _held = (ticket, lease);
            (position, size, prepared.append().await)
        });
        match append.poll_unpin(cx) {
            Poll::Ready((position, size, result)) => self.finish(position, size, result),
            Poll::Pending => self.appends.push(append),
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some((position, size, result))) = self.appends.poll_next_unpin(cx) {
            self.finish(position, size, result);
        }
    }

    /// Stores the result of an append and releases the responses of its partition that are next in
    /// order.
    fn finish(
        &mut self,
        position: RequestPosition,
        size: usize,
        result: Result<Appended, BrokerError>,
    ) {
        self.bytes -= size;
        let Some(queue) = self.partition_queues.get_mut(&position.key) else {
            return;
        };
        // The numbers in a queue increase, and the search usually finds the first element.
        if let Ok(at) = queue.binary_search_by_key(&position.number, |pending| pending.number) {
            let pending = &mut queue[at];
            pending.response = Some(pending.header.into_response(result));
        }
        while let Some(response) = queue.front_mut().and_then(|first| first.response.take()) {
            queue.pop_front();
            self.count -= 1;
            self.ready.push_back(response);
        }
        if queue.is_empty() {
            self.partition_queues.remove(&position.key);
        }
    }
}
