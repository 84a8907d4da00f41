//! Limits the memory of messages that have not arrived completely.
//!
//! The gRPC library buffers a message until it is complete, and the request memory budget applies
//! only afterwards. A client could therefore use any amount of memory with messages that it never
//! completes. To prevent this, a message that arrives in several parts must first reserve its
//! declared length from a separate budget.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::Request;
use http_body::Frame;
use quipu_model::{Holder, TopicConfig};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{error::Elapsed, timeout},
};
use tonic::{Status, body::Body, server::NamedService};
use tower::Service;

use crate::{
    connections::ConnectionPermit,
    progress::Progress,
    shares::{HolderShare, Lease, Shares},
    status::overloaded,
};

/// The maximum size of a message: the largest batch and the fields around it. The gRPC library
/// rejects a longer message as soon as it knows the length.
pub const MAX_MESSAGE_BYTES: usize = TopicConfig::MAX_MESSAGE_BYTES_LIMIT as usize + (64 << 10);
/// The maximum time for which a message waits for memory. Waiting messages use up the flow-control
/// window of their connection. The messages that hold the memory may need that window to complete,
/// which would deadlock without a timeout.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(5);

/// The memory of a message.
#[derive(Debug)]
pub struct ArrivalPermit {
    share: HolderShare,
    _lease: Lease,
    _memory: Option<OwnedSemaphorePermit>,
}

/// The memory for incomplete messages.
#[derive(Debug)]
pub struct ArrivalLimits {
    budget: Arc<Semaphore>,
    shares: Shares,
}

impl ArrivalLimits {
    pub fn new(shares: Shares) -> Self {
        let budget = Arc::new(Semaphore::new(shares.total()));
        Self { budget, shares }
    }

    /// Returns whether the messages of a holder have more memory than they leave free.
    pub fn is_exceeded_by(&self, holder: Holder) -> bool {
        self.shares.of(holder).is_exceeded()
    }

    /// Waits for memory for a message of a client. A message that exceeds the budget needs all of
    /// it.
    pub async fn reserve(self: Arc<Self>, holder: Holder, bytes: usize) -> ArrivalPermit {
        let bytes = bytes.min(self.shares.total());
        let share = self.shares.of(holder);
        let _lease = share.take(bytes).await;
        // The length of a gRPC message has 32 bits, and the semaphore is never closed.
        let taking = Arc::clone(&self.budget).acquire_many_owned(bytes as u32);
        let _memory = taking.await.ok();
        ArrivalPermit {
            share,
            _lease,
            _memory,
        }
    }
}

/// Wraps a service and limits the memory of its incomplete messages.
#[derive(Clone, Debug)]
pub(crate) struct LimitedArrivals<S> {
    pub(crate) limits: Arc<ArrivalLimits>,
    pub(crate) service: S,
}

impl<S: NamedService> NamedService for LimitedArrivals<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<Request<Body>>> Service<Request<Body>> for LimitedArrivals<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = S::Future;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> S::Future {
        let connection = request.extensions().get::<Arc<ConnectionPermit>>();
        let Some(client) = connection.cloned() else {
            return self.service.call(request);
        };
        let limits = Arc::clone(&self.limits);
        let limited =
            request.map(|body| Body::new(ArrivingBody::new(body, limits, move || client.holder())));
        self.service.call(limited)
    }
}

type Reservation = BoxFuture<'static, Result<ArrivalPermit, Elapsed>>;

/// A request body that delivers a part of an incomplete message only when there is memory for the
/// whole message.
struct ArrivingBody<H> {
    body: Body,
    limits: Arc<ArrivalLimits>,
    /// The call is authenticated only after the body has been created.
    holder: H,
    message: Message,
    /// The memory of the current message.
    held: Option<ArrivalPermit>,
    progress: Progress,
    /// A part that waits for memory.
    waiting: Option<(Frame<Bytes>, Reservation)>,
}

impl<H> ArrivingBody<H> {
    fn new(body: Body, limits: Arc<ArrivalLimits>, holder: H) -> Self {
        Self {
            body,
            limits,
            holder,
            message: Message::default(),
            held: None,
            progress: Progress::default(),
            waiting: None,
        }
    }

    /// Returns the next part from the client, or an error if its message must give up its memory.
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let part = http_body::Body::poll_frame(Pin::new(&mut self.body), cx);
        let Some(held) = self.held.as_ref().filter(|_| part.is_pending()) else {
            return part;
        };
        ready!(self.progress.poll_stalled(cx, || held.share.is_exceeded()));
        self.held = None;
        let message =
            "the message has stopped arriving, and other clients need its memory: send it again";
        Poll::Ready(Some(Err(overloaded(message.to_owned()))))
    }
}

impl<H: Fn() -> Holder + Unpin> http_body::Body for ArrivingBody<H> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if this.waiting.is_none() {
            let frame = match ready!(this.poll_part(cx)) {
                Some(Ok(frame)) => frame,
                end => return Poll::Ready(end),
            };
            let before = this.message.number;
            if let Some(data) = frame.data_ref() {
                this.message.advance(data);
                this.progress.note_received(data.len());
            }
            if this.message.number != before || this.message.missing == 0 {
                this.held = None;
            }
            let Message {
                length, missing, ..
            } = this.message;
            if missing == 0 || length > MAX_MESSAGE_BYTES || this.held.is_some() {
                return Poll::Ready(Some(Ok(frame)));
            }
            let reserving = Arc::clone(&this.limits).reserve((this.holder)(), length);
            this.waiting = Some((frame, Box::pin(timeout(MEMORY_TIMEOUT, reserving))));
        }
        if let Some((_, reserving)) = &mut this.waiting {
            this.held = ready!(reserving.as_mut().poll(cx)).ok();
            this.progress.restart();
        }
        let has_memory = this.held.is_some();
        let delivered = this.waiting.take().map(|(frame, _)| match has_memory {
            true => Ok(frame),
            false => Err(no_memory_error()),
        });
        Poll::Ready(delivered)
    }

    fn is_end_stream(&self) -> bool {
        self.waiting.is_none() && self.body.is_end_stream()
    }
}

fn no_memory_error() -> Status {
    overloaded(
        "not enough memory to receive this message: retry shortly, or give the broker more --memory".to_owned(),
    )
}

/// The position in a sequence of gRPC messages. Each has a prefix of a flag and its length.
#[derive(Debug, Default)]
struct Message {
    /// The received bytes of the prefix.
    prefix: [u8; Self::PREFIX_BYTES],
    prefix_bytes: usize,
    /// The number of messages whose prefix has arrived.
    number: u64,
    length: usize,
    /// The number of bytes of the message that have not arrived.
    missing: usize,
}

impl Message {
    const PREFIX_BYTES: usize = 5;

    /// Skips received bytes.
    fn advance(&mut self, mut data: &[u8]) {
        while !data.is_empty() {
            if self.missing > 0 {
                let skipped = self.missing.min(data.len());
                self.missing -= skipped;
                data = &data[skipped..];
                continue;
            }
            self.prefix[self.prefix_bytes] = data[0];
            self.prefix_bytes += 1;
            data = &data[1..];
            if self.prefix_bytes == Self::PREFIX_BYTES {
                let [_, length @ ..] = self.prefix;
                self.length = u32::from_be_bytes(length) as usize;
                self.missing = self.length;
                self.prefix_bytes = 0;
                self.number += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, StreamExt, channel::mpsc};
    use http_body_util::{BodyExt, StreamBody};

    use super::*;

    /// Returns the body of a request from `client`, and a sender for its parts.
    fn body(limits: &Arc<ArrivalLimits>, client: [u8; 4]) -> (mpsc::UnboundedSender<Bytes>, Body) {
        let (sender, parts) = mpsc::unbounded();
        let frames = parts.map(|part| Ok::<_, Status>(Frame::data(part)));
        let body = Body::new(StreamBody::new(frames));
        let limited =
            ArrivingBody::new(body, Arc::clone(limits), move || Holder::at(client.into()));
        (sender, Body::new(limited))
    }

    /// Returns the size of the next part if it is delivered now.
    fn delivered(body: &mut Body) -> Option<usize> {
        let frame = body.frame().now_or_never()??;
        frame.unwrap().into_data().ok().map(|data| data.len())
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_messages_of_one_address_wait_for_its_memory() {
        const FIRST: [u8; 4] = [10, 0, 0, 1];
        // An address may use 100 bytes.
        let limits = Arc::new(ArrivalLimits::new(Shares::new(200)));
        let start = Bytes::from_static(&[0, 0, 0, 0, 80, 1, 1]);
        let (stalled, mut stalled_body) = body(&limits, FIRST);
        stalled.unbounded_send(start.clone()).unwrap();
        assert_eq!(delivered(&mut stalled_body), Some(7));
        let (waiting, mut waiting_body) = body(&limits, FIRST);
        waiting.unbounded_send(start.clone()).unwrap();
        assert_eq!(delivered(&mut waiting_body), None);

        // Complete messages and other addresses do not wait.
        let (complete, mut complete_body) = body(&limits, FIRST);
        complete
            .unbounded_send(Bytes::from_static(&[0, 0, 0, 0, 1, 1]))
            .unwrap();
        assert_eq!(delivered(&mut complete_body), Some(6));
        let (other, mut other_body) = body(&limits, [10, 0, 0, 2]);
        other.unbounded_send(start.clone()).unwrap();
        assert_eq!(delivered(&mut other_body), Some(7));

        // A message that waits for too long fails.
        let (late, mut late_body) = body(&limits, FIRST);
        late.unbounded_send(start).unwrap();
        let error = late_body.frame().await.unwrap().unwrap_err();
        assert!(error.message().contains("--memory"), "{error}");

        stalled.unbounded_send(vec![1; 78].into()).unwrap();
        assert_eq!(delivered(&mut stalled_body), Some(78));
        assert_eq!(delivered(&mut waiting_body), Some(7));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stalled_message_beyond_its_share_loses_its_memory() {
        let limits = Arc::new(ArrivalLimits::new(Shares::new(3 << 20)));
        let begin = |host: u8| {
            let (sender, mut body) = body(&limits, [10, 0, 0, host]);
            let start_of_1_mib = Bytes::from_static(&[0, 0, 0x10, 0, 0]);
            sender.unbounded_send(start_of_1_mib).unwrap();
            assert_eq!(delivered(&mut body), Some(5));
            (sender, body)
        };
        let (_stalled, mut stalled_body) = begin(1);
        let within_share = timeout(Duration::from_secs(60), stalled_body.frame());
        assert!(within_share.await.is_err());

        let ((slow, mut slow_body), _third) = (begin(2), begin(3));
        for _ in 0..10 {
            let pause = timeout(Duration::from_millis(900), slow_body.frame());
            assert!(pause.await.is_err());
            slow.unbounded_send(vec![0; 16 << 10].into()).unwrap();
            assert_eq!(delivered(&mut slow_body), Some(16 << 10));
        }
        let error = stalled_body.frame().await.unwrap().unwrap_err();
        assert!(error.message().contains("stopped arriving"), "{error}");
        begin(4);
    }

    #[test]
    fn messages_are_followed_across_parts() {
        let mut message = Message::default();
        message.advance(&[0, 0, 0]);
        assert_eq!((message.number, message.missing), (0, 0));
        message.advance(&[0, 3, 7]);
        assert_eq!((message.number, message.length, message.missing), (1, 3, 2));
        // The rest, an empty message, and the start of another one.
        message.advance(&[7, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 7]);
        assert_eq!((message.number, message.length), (3, 256));
        assert_eq!(message.missing, 255);
    }
}
