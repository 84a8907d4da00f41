//! Append calls: a stream of append requests to a follower, and its responses in the same order.

use std::{collections::VecDeque, pin::Pin, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt, TryFutureExt, TryStreamExt,
    future::pending,
    stream::{self, BoxStream},
};
use quipu_model::{NodeId, PartitionKey};
use quipu_proto::peer::v1::{End, Request, answer, request::Kind};
use quipu_replication::{
    AppendRequest, AppendResponse, AppendResponseStream, MIN_PACED_BYTES, TransportError,
};
use tokio::time::{Instant, Sleep, sleep_until};

use super::{
    convert::{from_append_answer, to_append, to_group},
    cost,
    dial::{LinkClass, Peer},
    link::{Call, FlushPolicy, Link, QueuePermit},
};

/// The maximum number of unanswered bytes of a call, not counting its last request. The limit
/// leaves capacity for other groups.
const MAX_CALL_BYTES: usize = 8 << 20;
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Starts a call. The first requests determine the link: a single request without entries is a
/// heartbeat and uses the control link, everything else uses the data link.
pub(super) fn append(
    peer: Arc<Peer>,
    key: PartitionKey,
    requests: BoxStream<'static, AppendRequest>,
    timeout: Duration,
) -> AppendResponseStream {
    let target = peer.node;
    begin(peer, key, requests, timeout)
        .try_flatten_stream()
        .map_err(move |reason| TransportError {
            node: target,
            reason,
        })
        .boxed()
}

async fn begin(
    peer: Arc<Peer>,
    key: PartitionKey,
    mut requests: BoxStream<'static, AppendRequest>,
    timeout: Duration,
) -> Result<BoxStream<'static, Result<AppendResponse, String>>, String> {
    let Some(first) = requests.next().await else {
        return Ok(stream::empty().boxed());
    };
    let first = to_append(first);
    let second = if first.entries.is_empty() {
        requests.next().now_or_never()
    } else {
        None
    };
    let is_heartbeat = matches!(second, Some(None));
    let link = peer.link(if is_heartbeat {
        LinkClass::Control
    } else {
        LinkClass::Data
    })?;
    let request = Request {
        group: Some(to_group(key)),
        last: is_heartbeat,
        kind: Some(Kind::Append(first)),
        ..Request::default()
    };
    let second = stream::iter(second.flatten());
    let call = AppendCall {
        call: link.call()?,
        permits: VecDeque::new(),
        open_bytes: 0,
        link,
        node: peer.node,
        requests: (!is_heartbeat).then(|| second.chain(requests).boxed()),
        pending_request: Some(request),
        flush_policy: if is_heartbeat {
            FlushPolicy::Linger
        } else {
            FlushPolicy::Immediate
        },
        timeout,
        timer: None,
        finished: false,
    };
    Ok(stream::unfold(call, |mut call| async {
        let answer = call.next().await?;
        call.finished |= answer.is_err();
        Some((answer, call))
    })
    .boxed())
}

struct AppendCall {
    /// Declared before `permits`, so that it is dropped first. The cancellation of the call is then
    /// queued before any request that uses the released capacity.
    call: Call,
    /// The permits of the unanswered requests, each with its cost and its time.
    permits: VecDeque<(usize, Instant, QueuePermit)>,
    open_bytes: usize,
    link: Arc<Link>,
    node: NodeId,
    /// `None` after the last request.
    requests: Option<BoxStream<'static, AppendRequest>>,
    /// The next request, which waits for capacity.
    pending_request: Option<Request>,
    flush_policy: FlushPolicy,
    timeout: Duration,
    /// Fires no later than about the deadline of the next answer. It outlives that answer, so that
    /// a busy call does not set a timer for each request.
    timer: Option<Pin<Box<Sleep>>>,
    finished: bool,
}

enum Event {
    Answer(Result<answer::Kind, String>),
    Request(Option<AppendRequest>),
    QueuePermit(Result<QueuePermit, String>),
    DeadlineReached,
}

impl AppendCall {
    async fn next(&mut self) -> Option<Result<AppendResponse, String>> {
        while !self.finished {
            match self.event().await {
                Event::Answer(Ok(answer)) => return self.answer(answer),
                Event::Answer(Err(reason)) | Event::QueuePermit(Err(reason)) => {
                    return Some(Err(reason));
                }
                Event::QueuePermit(Ok(permit)) => self.send(permit),
                Event::Request(Some(request)) => {
                    self.pending_request = Some(request_of_kind(Kind::Append(to_append(request))));
                }
                Event::Request(None) => {
                    self.requests = None;
                    self.pending_request = Some(request_of_kind(Kind::End(End {})));
                }
                Event::DeadlineReached => {
                    // The deadline may have moved, because a response arrived or the socket made
                    // progress.
                    self.timer = None;
                    let deadline = self.call.deadline(self.timeout);
                    if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                        let (node, timeout) = (self.node, self.timeout);
                        return Some(Err(format!(
                            "node {node} did not answer within {timeout:?}"
                        )));
                    }
                }
            }
        }
        None
    }

    async fn event(&mut self) -> Event {
        if self.timer.is_none() {
            let deadline = self.call.deadline(self.timeout);
            // An unanswered ping moves the deadline with the time, so it can stay just ahead.
            let earliest = || Instant::now() + self.timeout.min(MIN_CHECK_INTERVAL);
            self.timer = deadline.map(|deadline| Box::pin(sleep_until(deadline.max(earliest()))));
        }
        let requests = self
            .requests
            .as_mut()
            .filter(|_| self.pending_request.is_none() && self.open_bytes < MAX_CALL_BYTES);
        tokio::select! {
            biased;
            answer = self.call.answer() => Event::Answer(answer),
            permit = reserve_for(&self.link, self.pending_request.as_ref()) => Event::QueuePermit(permit),
            request = next_request(requests) => Event::Request(request),
            () = wait_for(self.timer.as_mut()) => Event::DeadlineReached,
        }
    }

    fn send(&mut self, permit: QueuePermit) {
        let Some(request) = self.pending_request.take() else {
            return;
        };
        let cost = cost(&request);
        if matches!(request.kind, Some(Kind::Append(_))) {
            self.permits
                .push_back((cost, Instant::now(), Arc::clone(&permit)));
            self.open_bytes += cost;
        }
        self.call.send(request, cost, permit, self.flush_policy);
    }

    fn answer(&mut self, answer: answer::Kind) -> Option<Result<AppendResponse, String>> {
        match answer {
            answer::Kind::Append(answer) => {
                if let Some((cost, sent_at, _)) = self.permits.pop_front() {
                    self.open_bytes -= cost;
                    // A larger request may be part of a catch-up.
                    if cost < MIN_PACED_BYTES {
                        self.link.record_append(sent_at);
                    }
                }
                return Some(from_append_answer(answer));
            }
            answer::Kind::Done(_) => {}
            answer::Kind::Failed(reason) => return Some(Err(reason)),
            _ => return Some(Err("the response does not match the request".to_owned())),
        }
        self.finished = true;
        None
    }
}

fn request_of_kind(kind: Kind) -> Request {
    Request {
        kind: Some(kind),
        ..Request::default()
    }
}

async fn reserve_for(link: &Link, request: Option<&Request>) -> Result<QueuePermit, String> {
    match request {
        Some(request) => link.reserve(cost(request)).await,
        None => pending().await,
    }
}

async fn next_request(
    requests: Option<&mut BoxStream<'static, AppendRequest>>,
) -> Option<AppendRequest> {
    match requests {
        Some(requests) => requests.next().await,
        None => pending().await,
    }
}

async fn wait_for(timer: Option<&mut Pin<Box<Sleep>>>) {
    match timer {
        Some(timer) => timer.await,
        None => pending().await,
    }
}
