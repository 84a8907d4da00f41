//! Append calls: a stream of append requests to a follower, and its responses in the same order.
//!
//! A group moves to another data link only while it has no unanswered request. So its requests
//! arrive in their order.

use std::{
    collections::VecDeque,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, Peekable},
};
use quipu_model::PartitionKey;
use quipu_proto::peer::v1::{End, Request, answer, request::Kind};
use quipu_replication::{
    AppendRequest, AppendResponse, AppendResponseStream, MIN_PACED_BYTES, TransportError,
};
use tokio::time::{Instant, Sleep, sleep_until};

use super::{
    capacity::QueuePermit,
    convert::{from_append_answer, to_append, to_group},
    cost,
    dial::{LinkClass, Peer},
    link::{Call, FlushPolicy, Link},
};

/// The maximum number of unanswered bytes of a call, not counting its last request. The limit
/// leaves capacity for other groups.
const MAX_CALL_BYTES: usize = 8 << 20;
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Sends the requests of a group. A single request without entries is a heartbeat and uses the
/// control link. Everything else uses the group's data link.
pub(super) fn append(
    peer: Arc<Peer>,
    key: PartitionKey,
    requests: BoxStream<'static, AppendRequest>,
    timeout: Duration,
    heartbeat_policy: FlushPolicy,
) -> AppendResponseStream {
    Box::pin(Appends {
        peer,
        key,
        requests: Some(requests.peekable()),
        call: None,
        timeout,
        heartbeat_policy,
        timer: None,
    })
}

struct Appends {
    peer: Arc<Peer>,
    key: PartitionKey,
    /// `None` after the last request.
    requests: Option<Peekable<BoxStream<'static, AppendRequest>>>,
    /// `None` until a request needs a link, and at the end.
    call: Option<AppendCall>,
    timeout: Duration,
    heartbeat_policy: FlushPolicy,
    /// Fires no later than about the deadline of the next answer. It outlives that answer, so that
    /// a busy call does not set a timer for each request.
    timer: Option<Pin<Box<Sleep>>>,
}

impl Stream for Appends {
    type Item = Result<AppendResponse, TransportError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let response = ready!(this.poll_response(cx));
        if !matches!(response, Ok(Some(_))) {
            (this.call, this.requests) = (None, None);
        }
        let node = this.peer.node;
        let response = response.map_err(|reason| TransportError { node, reason });
        Poll::Ready(response.transpose())
    }
}

impl Appends {
    fn poll_response(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<AppendResponse>, String>> {
        loop {
            match &mut self.call {
                Some(call) => match call.call.poll_answer(cx) {
                    Poll::Ready(Err(_)) if call.is_idle() && call.link.is_retired() => {
                        self.call = None;
                        continue;
                    }
                    Poll::Ready(answer) => {
                        return Poll::Ready(answer.and_then(|it| call.response(it)));
                    }
                    Poll::Pending => {}
                },
                None if self.requests.is_none() => return Poll::Ready(Ok(None)),
                None => {}
            }
            if self.poll_send(cx)?.is_pending() {
                return self.poll_timeout(cx).map(Err);
            }
        }
    }

    /// Passes one request to the link. If it must wait for answers, they wake the task.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), String>> {
        if let Some(call) = &mut self.call {
            ready!(call.poll_capacity(cx))?;
        }
        let Some(requests) = &mut self.requests else {
            return Poll::Pending;
        };
        let class = self.peer.data_link_of(self.key);
        if let Some(call) = &self.call
            && (call.open_bytes >= MAX_CALL_BYTES || (call.class != class && !call.is_idle()))
        {
            return Poll::Pending;
        }
        let next = ready!(requests.poll_next_unpin(cx));
        self.call.take_if(|it| it.class != class);
        match (next.map(to_append), &mut self.call) {
            (Some(append), Some(call)) => call.send(request_of_kind(Kind::Append(append))),
            (Some(append), None) => {
                let is_heartbeat = append.entries.is_empty()
                    && matches!(Pin::new(requests).poll_peek(cx), Poll::Ready(None));
                self.requests.take_if(|_| is_heartbeat);
                let call = self.call.insert(match is_heartbeat {
                    true => AppendCall::new(&self.peer, LinkClass::Control, self.heartbeat_policy)?,
                    false => AppendCall::new(&self.peer, class, FlushPolicy::Immediate)?,
                });
                call.send(Request {
                    group: Some(to_group(self.key)),
                    last: is_heartbeat,
                    ..request_of_kind(Kind::Append(append))
                });
            }
            (None, call) => {
                self.requests = None;
                if let Some(call) = call {
                    call.send(request_of_kind(Kind::End(End {})));
                }
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Returns the error when an answer is overdue.
    fn poll_timeout(&mut self, cx: &mut Context<'_>) -> Poll<String> {
        let Some(call) = self.call.as_ref().filter(|it| !it.permits.is_empty()) else {
            return Poll::Pending;
        };
        let (node, timeout) = (self.peer.node, self.timeout);
        loop {
            if let Some(timer) = &mut self.timer {
                ready!(timer.poll_unpin(cx));
            }
            // The deadline moves when a response arrives or the socket makes progress.
            let Some(deadline) = call.call.deadline(timeout) else {
                self.timer = None;
                return Poll::Pending;
            };
            let now = Instant::now();
            if deadline <= now {
                return Poll::Ready(format!("node {node} did not answer within {timeout:?}"));
            }
            // An unanswered ping moves the deadline with the time, so it can stay just ahead.
            let earliest = now + timeout.min(MIN_CHECK_INTERVAL);
            self.timer = Some(Box::pin(sleep_until(deadline.max(earliest))));
        }
    }
}

type Reserving = BoxFuture<'static, Result<QueuePermit, String>>;

/// The requests of a group on one link.
struct AppendCall {
    /// Declared before `permits`, so that it is dropped first. The cancellation of the call is then
    /// queued before any request that uses the released capacity.
    call: Call,
    /// The permits of the unanswered requests, each with its cost and its time.
    permits: VecDeque<(usize, Instant, QueuePermit)>,
    open_bytes: usize,
    link: Arc<Link>,
    class: LinkClass,
    flush_policy: FlushPolicy,
    /// The next request, if it waits for capacity.
    waiting: Option<(Request, Reserving)>,
}

impl AppendCall {
    fn new(peer: &Peer, class: LinkClass, flush_policy: FlushPolicy) -> Result<Self, String> {
        let link = peer.link(class)?;
        Ok(Self {
            call: link.call()?,
            permits: VecDeque::new(),
            open_bytes: 0,
            link,
            class,
            flush_policy,
            waiting: None,
        })
    }

    fn is_idle(&self) -> bool {
        self.permits.is_empty() && self.waiting.is_none()
    }

    /// [`Self::poll_capacity`] must be ready before the next request.
    fn send(&mut self, request: Request) {
        let cost = cost(&request);
        match self.link.capacity.try_reserve(cost) {
            Some(permit) => self.queue(request, cost, permit),
            None => {
                let link = Arc::clone(&self.link);
                self.waiting = Some((
                    request,
                    async move { link.capacity.reserve(cost).await }.boxed(),
                ));
            }
        }
    }

    fn poll_capacity(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), String>> {
        if let Some((request, reserving)) = &mut self.waiting {
            let permit = ready!(reserving.poll_unpin(cx))?;
            let (cost, request) = (cost(request), std::mem::take(request));
            self.waiting = None;
            self.queue(request, cost, permit);
        }
        Poll::Ready(Ok(()))
    }

    fn queue(&mut self, request: Request, cost: usize, permit: QueuePermit) {
        if matches!(request.kind, Some(Kind::Append(_))) {
            self.permits
                .push_back((cost, Instant::now(), Arc::clone(&permit)));
            self.open_bytes += cost;
        }
        self.call.send(request, cost, permit, self.flush_policy);
    }

    fn response(&mut self, answer: answer::Kind) -> Result<Option<AppendResponse>, String> {
        match answer {
            answer::Kind::Append(answer) => {
                if let Some((cost, sent_at, _)) = self.permits.pop_front() {
                    self.open_bytes -= cost;
                    // A larger request may be part of a catch-up.
                    if cost < MIN_PACED_BYTES {
                        self.link.record_append(sent_at);
                    }
                }
                from_append_answer(answer).map(Some)
            }
            answer::Kind::Done(_) => Ok(None),
            answer::Kind::Failed(reason) => Err(reason),
            _ => Err("the response does not match the request".to_owned()),
        }
    }
}

fn request_of_kind(kind: Kind) -> Request {
    Request {
        kind: Some(kind),
        ..Request::default()
    }
}
