//! An established stream to another node: its queue of requests and its open calls.

use std::{
    collections::{VecDeque, hash_map::Entry},
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::{Stream, stream};
use parking_lot::{Mutex, MutexGuard};
use quipu_model::{LeaderEpoch, PartitionKey};
use quipu_proto::peer::v1::{
    Answer, Answers, Cancel, Led, Request, Requests, answer, request::Kind,
};
use quipu_storage::io::Pace;
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};

use super::{
    MAX_LINK_CALLS, QuickMap, TARGET_MESSAGE_BYTES,
    capacity::{Capacity, QueuePermit},
    convert::to_group,
    frame::{ChunkedBytes, MAX_SLICE_BYTES, encode_requests},
    pings::Pings,
    width::Traffic,
};
use crate::company::wait_for_company;

/// How long a heartbeat waits for the heartbeats of other groups, to share a message with them.
const HEARTBEAT_LINGER: Duration = Duration::from_millis(10);
/// The maximum number of led groups that one message announces.
const MAX_LED_GROUPS_PER_MESSAGE: usize = 8192;
/// The reason to close a data link that is no longer needed. Its idle groups see no error.
pub(super) const RETIRED: &str = "it was no longer needed";

#[derive(Debug)]
struct QueuedRequest {
    request: Request,
    cost: usize,
    /// `None` for a cancellation.
    permit: Option<QueuePermit>,
}

/// The state of an open call.
#[derive(Debug)]
struct CallState {
    answers: mpsc::UnboundedSender<answer::Kind>,
    /// The number of requests so far. `sent` counts those that the socket accepted, and `answered`
    /// those that the peer answered.
    queued: u64,
    sent: u64,
    answered: u64,
    /// The id of the call in the protocol, assigned when its first request is sent.
    wire_id: Option<u64>,
    /// The time from which the timeout of the next answer counts.
    due_since: Instant,
}

#[derive(Debug)]
struct State {
    queue: VecDeque<QueuedRequest>,
    queued_bytes: usize,
    /// The call and the permit of each request in the message that is being written.
    writing: Vec<(u64, Option<QueuePermit>)>,
    traffic: Traffic,
    /// The time until which the queue may wait for more requests. `None` sends it immediately.
    linger_until: Option<Instant>,
    led: QuickMap<PartitionKey, LeaderEpoch>,
    disk_full: Option<bool>,
    /// The value to send with the next request for the peer's time of day.
    time_asked: Option<u64>,
    calls: QuickMap<u64, CallState>,
    last_call: u64,
    /// The ids of the calls that the peer may know, by wire id.
    calls_by_wire_id: QuickMap<u64, u64>,
    last_wire_id: u64,
    /// The time at which the socket last accepted data.
    last_write_at: Instant,
    /// The time of the last message from the peer, and of the last one that answered a call.
    last_message_at: Instant,
    last_result_at: Option<Instant>,
    pings: Pings,
    broken: Option<Arc<str>>,
}

#[derive(Debug)]
pub(super) struct Link {
    state: Mutex<State>,
    wake: Notify,
    pub(super) capacity: Capacity,
    /// An answer to an append waits for a flush of the other node, and for the queue of the link.
    pace: Pace,
    opened_at: Instant,
}

/// Whether a request may wait for others to share a message with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlushPolicy {
    /// Waits for at most [`HEARTBEAT_LINGER`].
    Linger,
    Immediate,
}

impl Link {
    pub(super) fn new(capacity: Capacity) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(State {
                queue: VecDeque::new(),
                queued_bytes: 0,
                writing: Vec::new(),
                traffic: Traffic::default(),
                linger_until: None,
                led: QuickMap::default(),
                disk_full: None,
                time_asked: None,
                calls: QuickMap::default(),
                last_call: 0,
                calls_by_wire_id: QuickMap::default(),
                last_wire_id: 0,
                last_write_at: Instant::now(),
                last_message_at: Instant::now(),
                last_result_at: None,
                pings: Pings::default(),
                broken: None,
            }),
            wake: Notify::new(),
            capacity,
            pace: Pace::default(),
            opened_at: Instant::now(),
        })
    }

    /// Counts the answer to an append that a producer waits for.
    pub(super) fn record_append(&self, sent_at: Instant) {
        let now = Instant::now();
        self.pace.record(now - self.opened_at, now - sent_at);
    }

    /// See [`Pace::slowdown`].
    pub(super) fn slowdown(&self) -> Option<f64> {
        self.pace.slowdown(self.opened_at.elapsed())
    }

    /// Returns what the link has sent since the last call.
    pub(super) fn take_traffic(&self) -> Traffic {
        std::mem::take(&mut self.state.lock().traffic)
    }

    pub(super) fn is_retired(&self) -> bool {
        self.state.lock().broken.as_deref() == Some(RETIRED)
    }

    pub(super) fn last_message_at(&self) -> Instant {
        self.state.lock().last_message_at
    }

    /// Returns whether the peer has answered a call on this link within some time.
    pub(super) fn has_results(&self, within: Duration) -> bool {
        let last = self.state.lock().last_result_at;
        last.is_some_and(|at| at.elapsed() < within)
    }

    pub(super) fn with_pings<T>(&self, access: impl FnOnce(&mut Pings) -> T) -> T {
        access(&mut self.state.lock().pings)
    }

    /// Closes the link. Every open call fails with `reason`, and releases its capacity.
    pub(super) fn close(&self, reason: &str) {
        let mut state = self.state.lock();
        state.broken.get_or_insert_with(|| reason.into());
        state.calls.clear();
        state.queue.clear();
        state.writing.clear();
        drop(state);
        self.wake.notify_one();
    }

    fn broken_link_error(&self) -> String {
        let state = self.state.lock();
        let broken = state.broken.as_deref();
        format!("the link broke: {}", broken.unwrap_or("it was closed"))
    }

    /// Announces groups that this node leads to the other node.
    pub(super) fn announce(&self, led: &[(PartitionKey, LeaderEpoch)]) {
        let mut state = self.state.lock();
        for (key, epoch) in led {
            let newest = state.led.entry(*key).or_insert(*epoch);
            *newest = (*newest).max(*epoch);
        }
        state.linger_until = None;
        drop(state);
        self.wake.notify_one();
    }

    /// Announces to the other node whether the disk of this node is full.
    pub(super) fn announce_disk_full(&self, full: bool) {
        let mut state = self.state.lock();
        state.disk_full = Some(full);
        state.linger_until = None;
        drop(state);
        self.wake.notify_one();
    }

    /// Requests the time of day of the other node. The answer repeats `time_asked`.
    pub(super) fn ping(&self, time_asked: u64) {
        let mut state = self.state.lock();
        state.pings.send(time_asked);
        state.time_asked = Some(time_asked);
        state.linger_until = None;
        drop(state);
        self.wake.notify_one();
    }

    /// Opens a call. The peer learns of it with its first request.
    ///
    /// # Errors
    /// Returns an error if the link is broken or has too many open calls.
    pub(super) fn call(self: &Arc<Self>) -> Result<Call, String> {
        let (sender, answers) = mpsc::unbounded_channel();
        let mut state = self.state.lock();
        if state.broken.is_some() {
            drop(state);
            return Err(self.broken_link_error());
        }
        if state.calls.len() >= MAX_LINK_CALLS {
            return Err(format!("{MAX_LINK_CALLS} calls are open on the link"));
        }
        state.last_call += 1;
        let id = state.last_call;
        let call_state = CallState {
            answers: sender,
            queued: 0,
            sent: 0,
            answered: 0,
            wire_id: None,
            due_since: Instant::now(),
        };
        state.calls.insert(id, call_state);
        drop(state);
        Ok(Call {
            link: Arc::clone(self),
            id,
            answers,
        })
    }

    fn queue(
        &self,
        mut state: MutexGuard<'_, State>,
        queued: QueuedRequest,
        flush_policy: FlushPolicy,
    ) {
        let (was_idle, lingered_until) = (state.is_idle(), state.linger_until);
        state.linger_until = match flush_policy {
            FlushPolicy::Immediate => None,
            FlushPolicy::Linger if was_idle => Some(Instant::now() + HEARTBEAT_LINGER),
            FlushPolicy::Linger => state.linger_until,
        };
        state.queued_bytes += queued.cost;
        state.queue.push_back(queued);
        let is_due_sooner = was_idle || state.linger_until != lingered_until;
        drop(state);
        if is_due_sooner {
            self.wake.notify_one();
        }
    }

    /// Returns the frames of the stream: `first`, which contains the hello, and then the queued
    /// requests.
    pub(super) fn body(
        self: &Arc<Self>,
        first: &Requests,
    ) -> impl Stream<Item = ChunkedBytes> + use<> {
        let start = (Arc::clone(self), encode_requests(first));
        stream::unfold(start, |(link, mut pieces)| async move {
            if pieces.is_empty() {
                link.mark_sent();
                pieces = encode_requests(&link.outgoing().await?);
            }
            link.state.lock().last_write_at = Instant::now();
            Some((ChunkedBytes::frame_from(&mut pieces), (link, pieces)))
        })
    }

    /// Returns the next message, or `None` if the link is broken.
    async fn outgoing(&self) -> Option<Requests> {
        loop {
            self.wait_until_due().await?;
            let queued = || Some(self.state.lock().queued_bytes).filter(|it| *it < MAX_SLICE_BYTES);
            wait_for_company(queued).await;
            let message = self.state.lock().next_message();
            if message != Requests::default() {
                return Some(message);
            }
        }
    }

    async fn wait_until_due(&self) -> Option<()> {
        loop {
            let linger_until = {
                let state = self.state.lock();
                if state.broken.is_some() {
                    return None;
                }
                let idle = state.is_idle();
                let linger_until = state.linger_until.filter(|until| *until > Instant::now());
                if !idle && linger_until.is_none() {
                    return Some(());
                }
                linger_until.filter(|_| !idle)
            };
            match linger_until {
                None => self.wake.notified().await,
                Some(until) => {
                    tokio::select! {
                        () = self.wake.notified() => {}
                        () = tokio::time::sleep_until(until) => {}
                    }
                }
            }
        }
    }

    /// Records that the socket accepted a whole message.
    fn mark_sent(&self) {
        let now = Instant::now();
        let state = &mut *self.state.lock();
        for (call, _permit) in state.writing.drain(..) {
            if let Some(call_state) = state.calls.get_mut(&call) {
                if call_state.sent <= call_state.answered {
                    call_state.due_since = now;
                }
                call_state.sent += 1;
            }
        }
    }

    /// Delivers answers to their calls.
    ///
    /// # Errors
    /// Returns an error if an answer does not belong to a request.
    pub(super) fn handle_answers(&self, message: Answers) -> Result<(), String> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let state = &mut *state;
        state.last_message_at = now;
        if !message.answers.is_empty() {
            state.last_result_at = Some(now);
        }
        for Answer { call, kind } in message.answers {
            if call > state.last_wire_id {
                return Err(format!(
                    "the node answered call {call}, which does not exist"
                ));
            }
            // The caller may have dropped the call in the meantime.
            let Some(id) = state.calls_by_wire_id.get(&call) else {
                continue;
            };
            if let Entry::Occupied(mut call_state) = state.calls.entry(*id) {
                let kind = kind.unwrap_or_else(|| answer::Kind::Failed(UNKNOWN_ANSWER.to_owned()));
                if matches!(kind, answer::Kind::Append(_)) {
                    let call_state = call_state.get_mut();
                    if call_state.answered == call_state.queued {
                        return Err(format!("the node sent too many answers to call {call}"));
                    }
                    call_state.answered += 1;
                    call_state.due_since = now;
                    // Sending does not fail, because a dropped call is removed from the table
                    // first.
                    drop(call_state.answers.send(kind));
                } else {
                    drop(call_state.remove().answers.send(kind));
                    state.calls_by_wire_id.remove(&call);
                }
            }
        }
        Ok(())
    }
}

const UNKNOWN_ANSWER: &str =
    "the answer is of a kind that this version does not know: upgrade this node";

impl State {
    /// Whether there is nothing to send.
    fn is_idle(&self) -> bool {
        self.queue.is_empty()
            && self.led.is_empty()
            && self.disk_full.is_none()
            && self.time_asked.is_none()
    }

    /// Returns the wire id of a call, or `None` if the call is over. Wire ids must increase on the
    /// stream, but calls may send their first requests in a different order than they were opened.
    /// The id is therefore assigned with the first request.
    fn wire_id(&mut self, id: u64) -> Option<u64> {
        let call_state = self.calls.get_mut(&id)?;
        if call_state.wire_id.is_none() {
            self.last_wire_id += 1;
            call_state.wire_id = Some(self.last_wire_id);
            self.calls_by_wire_id.insert(self.last_wire_id, id);
        }
        call_state.wire_id
    }

    fn next_message(&mut self) -> Requests {
        let mut message = Requests {
            time_asked: self.time_asked.take(),
            requests: Vec::with_capacity(self.queue.len().min(256)),
            ..Requests::default()
        };
        let mut bytes = 0;
        while let Some(next) = self.queue.front() {
            if bytes > 0 && bytes + next.cost > TARGET_MESSAGE_BYTES {
                break;
            }
            let Some(mut next) = self.queue.pop_front() else {
                break;
            };
            self.queued_bytes -= next.cost;
            // The request of a cancellation already contains the wire id.
            if !matches!(next.request.kind, Some(Kind::Cancel(_))) {
                let id = next.request.call;
                let Some(wire_id) = self.wire_id(id) else {
                    // The call was dropped or has finished.
                    continue;
                };
                next.request.call = wire_id;
                self.writing.push((id, next.permit));
            }
            bytes += next.cost;
            message.requests.push(next.request);
        }
        self.traffic.bytes += bytes;
        self.traffic.requests += message.requests.len();
        let announced: Vec<_> = self
            .led
            .keys()
            .take(MAX_LED_GROUPS_PER_MESSAGE)
            .copied()
            .collect();
        for key in announced {
            message.led.extend(self.led.remove(&key).map(|epoch| Led {
                group: Some(to_group(key)),
                leader_epoch: epoch.get(),
            }));
        }
        message.disk_full = self.disk_full.take();
        if self.is_idle() {
            self.linger_until = None;
        }
        message
    }
}

/// The caller's handle of a call. Dropping it cancels the call.
#[derive(Debug)]
pub(super) struct Call {
    link: Arc<Link>,
    id: u64,
    answers: mpsc::UnboundedReceiver<answer::Kind>,
}

impl Call {
    /// Queues the next request of the call and sets its `call` field. Does nothing if the peer
    /// ended the call or the link broke; [`Call::answer`] reports that.
    pub(super) fn send(
        &self,
        mut request: Request,
        cost: usize,
        permit: QueuePermit,
        flush_policy: FlushPolicy,
    ) {
        request.call = self.id;
        let mut state = self.link.state.lock();
        let Some(call_state) = state.calls.get_mut(&self.id) else {
            return;
        };
        if !matches!(request.kind, Some(Kind::End(_))) {
            if call_state.queued == call_state.answered {
                call_state.due_since = Instant::now();
            }
            call_state.queued += 1;
        }
        let permit = Some(permit);
        let queued = QueuedRequest {
            request,
            cost,
            permit,
        };
        self.link.queue(state, queued, flush_policy);
    }

    /// Waits for the next answer.
    ///
    /// # Errors
    /// Returns an error if the link is broken.
    pub(super) async fn answer(&mut self) -> Result<answer::Kind, String> {
        poll_fn(|cx| self.poll_answer(cx)).await
    }

    pub(super) fn poll_answer(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<answer::Kind, String>> {
        let answer = self.answers.poll_recv(cx);
        answer.map(|it| it.ok_or_else(|| self.link.broken_link_error()))
    }

    /// Returns the time by which the next answer must arrive if the peer may take `timeout`.
    /// Returns `None` if no answer is due. While requests wait in the queue, every write to the
    /// socket extends the deadline, because the peer cannot answer yet. So does the time that the
    /// bytes of the socket take to arrive.
    pub(super) fn deadline(&self, timeout: Duration) -> Option<Instant> {
        let state = self.link.state.lock();
        let call_state = state.calls.get(&self.id)?;
        let since = if call_state.answered >= call_state.queued {
            return None;
        } else if call_state.sent > call_state.answered {
            call_state.due_since
        } else {
            call_state.due_since.max(state.last_write_at)
        };
        Some(since + timeout + state.pings.delay())
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut state = self.link.state.lock();
        let Some(call_state) = state.calls.remove(&self.id) else {
            return;
        };
        if let Some(wire_id) = call_state.wire_id {
            state.calls_by_wire_id.remove(&wire_id);
            let request = Request {
                call: wire_id,
                kind: Some(Kind::Cancel(Cancel {})),
                ..Request::default()
            };
            let queued = QueuedRequest {
                request,
                cost: super::REQUEST_OVERHEAD_BYTES,
                permit: None,
            };
            // Lets the peer release the resources of the call. The cancellation is queued after the
            // requests of the call, so it arrives last.
            self.link.queue(state, queued, FlushPolicy::Immediate);
        }
    }
}
