//! The receiving end of a link: handles the requests of another node and queues the answers.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use quipu_model::{LeaderEpoch, NodeId, PartitionKey};
use quipu_proto::peer::v1::{
    Answer, Answers, Append, AppendAnswer, Done, Led, Request, Requests, TimeAnswer, answer,
    request::Kind,
};
use quipu_replication::{CopyResponse, Partition, Response};
use tokio::{
    sync::{Notify, mpsc},
    task::AbortHandle,
};
use tonic::Status;

use super::{
    Host, MAX_LINK_BYTES, MAX_LINK_CALLS, QuickMap, TARGET_MESSAGE_BYTES, convert, cost,
    frame::copied_bytes,
};
use crate::company::wait_for_company;

/// The maximum number of answers in one message.
const MAX_ANSWERS_PER_MESSAGE: usize = 8192;

/// A call that is not finished.
#[derive(Debug)]
struct OpenCall {
    /// The channel for further requests of an append call. `None` after the last request.
    requests: Option<mpsc::UnboundedSender<Append>>,
    /// The costs of its unanswered requests, in order.
    costs: VecDeque<usize>,
    work: AbortHandle,
}

impl OpenCall {
    /// Passes a request to the task of an append call. `last` ends the requests of the call.
    fn forward(&mut self, append: Append, last: bool) {
        if let Some(requests) = &self.requests {
            // If the receiver is gone, the call is about to finish.
            drop(requests.send(append));
        }
        self.requests.take_if(|_| last);
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        self.work.abort();
    }
}

#[derive(Debug, Default)]
struct State {
    /// The queued answers, each with the cost of the requests that it answers. The cost is released
    /// when the answer is sent.
    answers: VecDeque<(Answer, usize)>,
    /// The answer to the latest request for the time of day.
    time: Option<TimeAnswer>,
    calls: QuickMap<u64, OpenCall>,
    last_call: u64,
    open_bytes: usize,
    ended: Option<Status>,
}

/// A stream that another node opened, with its open calls.
#[derive(Debug)]
pub(super) struct InboundLink {
    pub(super) from: NodeId,
    host: Arc<dyn Host>,
    /// No more requests are read while the unanswered ones have at least this size, in bytes.
    max_link_bytes: usize,
    state: Mutex<State>,
    wake: Notify,
    /// Notified when capacity is released.
    freed: Notify,
}

impl InboundLink {
    pub(super) fn new(from: NodeId, host: Arc<dyn Host>, max_link_bytes: usize) -> Arc<Self> {
        Arc::new(Self {
            from,
            host,
            max_link_bytes,
            state: Mutex::default(),
            wake: Notify::new(),
            freed: Notify::new(),
        })
    }

    /// Ends the stream. Only the first status counts.
    pub(super) fn end(&self, status: Status) {
        let mut state = self.state.lock();
        state.ended.get_or_insert(status);
        state.calls.clear();
        state.answers.clear();
        drop(state);
        self.wake.notify_one();
    }

    /// Waits until there is capacity for more requests.
    pub(super) async fn wait_for_capacity(&self) {
        while self.state.lock().open_bytes >= self.max_link_bytes {
            self.freed.notified().await;
        }
    }

    /// Waits for answers and returns them as a message.
    ///
    /// # Errors
    /// Returns the status of the stream if it has ended.
    pub(super) async fn answers(&self) -> Result<Answers, Status> {
        loop {
            wait_for_company(|| Some(self.state.lock().answers.len())).await;
            {
                let mut state = self.state.lock();
                if let Some(status) = &state.ended {
                    return Err(status.clone());
                }
                let count = state.next_message();
                let time = state.time.take();
                if count > 0 || time.is_some() {
                    let (answers, costs): (Vec<_>, Vec<_>) = state.answers.drain(..count).unzip();
                    state.open_bytes -= costs.iter().sum::<usize>();
                    self.freed.notify_one();
                    return Ok(Answers {
                        hello: None,
                        answers,
                        time,
                    });
                }
            }
            self.wake.notified().await;
        }
    }

    /// Handles a message from the other node.
    ///
    /// # Errors
    /// Returns an error if the message violates the protocol or its limits. The caller must then
    /// end the stream.
    pub(super) fn handle_requests(self: &Arc<Self>, message: Requests) -> Result<(), String> {
        if let Some(asked) = message.time_asked {
            let flush_ms = self.host.timing().delays().disk.as_millis();
            let answer = TimeAnswer {
                flush_ms: u32::try_from(flush_ms).unwrap_or(u32::MAX),
                cannot_reach_back: !self.host.on_ping(self.from),
                ..self.host.clock().answer(asked)
            };
            self.state.lock().time = Some(answer);
            self.wake.notify_one();
        }
        for request in message.requests {
            if request.group.is_some() {
                self.begin_call(request)?;
            } else {
                self.continue_call(request)?;
            }
        }
        if !message.led.is_empty() {
            let led = message.led.iter().map(from_led);
            let led = led.collect::<Result<_, _>>()?;
            self.host.on_leaders_announced(self.from, led);
        }
        if let Some(full) = message.disk_full {
            self.host.on_disk_full_announced(self.from, full);
        }
        Ok(())
    }

    /// Handles the first request of a call.
    fn begin_call(self: &Arc<Self>, request: Request) -> Result<(), String> {
        let cost = cost(&request);
        let call = request.call;
        let key = convert::from_group(&request.group.unwrap_or_default())?;
        let partition = self.host.partition(key);
        let mut state = self.state.lock();
        state.begin_call(call)?;
        state.reserve(cost)?;
        let Some(partition) = partition else {
            state.answer(
                call,
                failed(format!("there is no replica of {key} on this node")),
                cost,
            );
            drop(state);
            self.wake.notify_one();
            return Ok(());
        };
        // The spawned task needs this lock to answer, so it cannot answer before the call is in the
        // table.
        let costs = VecDeque::from([cost]);
        let inbound = Arc::clone(self);
        let Some(Kind::Append(append)) = request.kind else {
            let work = tokio::spawn(inbound.run_call(call, partition, request.kind));
            let open = OpenCall {
                requests: None,
                costs,
                work: work.abort_handle(),
            };
            state.calls.insert(call, open);
            return Ok(());
        };
        let (sender, receiver) = mpsc::unbounded_channel();
        let work = tokio::spawn(inbound.run_append_call(call, partition, receiver));
        let mut open = OpenCall {
            requests: Some(sender),
            costs,
            work: work.abort_handle(),
        };
        open.forward(append, request.last);
        state.calls.insert(call, open);
        Ok(())
    }

    /// Handles a later request of a call, or its end. The call may have finished already, because
    /// the other node may not have received the last answer yet.
    fn continue_call(&self, request: Request) -> Result<(), String> {
        let cost = cost(&request);
        let call = request.call;
        let mut state = self.state.lock();
        if call > state.last_call {
            return Err(format!("call {call} continues without a first request"));
        }
        let Some(open) = state.calls.get_mut(&call) else {
            return Ok(());
        };
        match request.kind {
            Some(Kind::Append(append)) => {
                open.costs.push_back(cost);
                open.forward(append, request.last);
                state.reserve(cost)?;
            }
            Some(Kind::End(_)) => open.requests = None,
            Some(Kind::Cancel(_)) => {
                let freed = open.costs.iter().sum::<usize>();
                state.calls.remove(&call);
                state.open_bytes -= freed;
            }
            _ => {
                return Err(format!(
                    "call {call} continues with a request that is not an append"
                ));
            }
        }
        Ok(())
    }

    async fn run_call(self: Arc<Self>, call: u64, partition: Partition, kind: Option<Kind>) {
        let answer = self.respond(partition, kind).await;
        self.finish(call, answer.unwrap_or_else(failed));
    }

    /// Handles a call with a single request. The rate for catch-up limits the copy of a backlog.
    async fn respond(
        &self,
        partition: Partition,
        kind: Option<Kind>,
    ) -> Result<answer::Kind, String> {
        let permit = match &kind {
            Some(Kind::Copy(copy)) if !copy.is_new => {
                Some(self.host.catch_up_throttle().acquire().await)
            }
            _ => None,
        };
        let response = partition.receive(convert::from_request(kind)?).await;
        let response = response.map_err(|error| error.to_string())?;
        if let Some(permit) = permit
            && let Response::Copy(CopyResponse::Batches { bytes, .. }) = &response
        {
            permit.consume(bytes.len(), partition.slowdown());
        }
        Ok(convert::to_answer(response))
    }

    async fn run_append_call(
        self: Arc<Self>,
        call: u64,
        partition: Partition,
        mut requests: mpsc::UnboundedReceiver<Append>,
    ) {
        // Each group checks its own batches, so that the checksums of a link use all cores.
        let inbound = Arc::clone(&self);
        let requests = stream::poll_fn(move |cx| {
            requests.poll_recv(cx).map(|append| {
                let checked = convert::from_append(append?);
                checked.map_err(|it| inbound.finish(call, failed(it))).ok()
            })
        });
        let mut answers = partition.receive_appends(requests.boxed());
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(answer) => self.answer(call, convert::to_append_answer(answer)),
                Err(error) => return self.finish(call, failed(error)),
            }
        }
        self.finish(call, answer::Kind::Done(Done {}));
    }

    fn answer(&self, call: u64, answer: AppendAnswer) {
        let mut state = self.state.lock();
        if let Some(open) = state.calls.get_mut(&call) {
            let cost = open.costs.pop_front().unwrap_or_default();
            state.answer(call, answer::Kind::Append(answer), cost);
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Queues the last answer of a call and removes the call.
    fn finish(&self, call: u64, kind: answer::Kind) {
        let mut state = self.state.lock();
        if let Some(open) = state.calls.remove(&call) {
            let cost = open.costs.iter().sum();
            state.answer(call, kind, cost);
        }
        drop(state);
        self.wake.notify_one();
    }
}

impl State {
    /// Records the id of a new call.
    ///
    /// # Errors
    /// Returns an error if the id is not greater than all previous ones, or if too many calls are
    /// open.
    fn begin_call(&mut self, call: u64) -> Result<(), String> {
        if call <= self.last_call {
            return Err(format!("call {call} does not have a new id"));
        }
        if self.calls.len() >= MAX_LINK_CALLS {
            return Err(format!("more than {MAX_LINK_CALLS} calls are open"));
        }
        self.last_call = call;
        Ok(())
    }

    /// Counts a request as unanswered.
    ///
    /// # Errors
    /// Returns an error if the stream has ended, or if the unanswered requests exceed
    /// `MAX_LINK_BYTES`.
    fn reserve(&mut self, cost: usize) -> Result<(), String> {
        if self.ended.is_some() {
            return Err("the stream has ended".to_owned());
        }
        if self.open_bytes > 0 && self.open_bytes + cost > MAX_LINK_BYTES {
            return Err(format!(
                "more than {MAX_LINK_BYTES} bytes of requests are not answered"
            ));
        }
        self.open_bytes += cost;
        Ok(())
    }

    /// Returns the number of answers that fit into the next message.
    fn next_message(&self) -> usize {
        let mut bytes = 0;
        let fits = |(answer, _): &&(Answer, usize)| {
            let room = bytes < TARGET_MESSAGE_BYTES;
            bytes += copied_bytes(answer).map_or(0, Bytes::len);
            room
        };
        let most = self.answers.iter().take(MAX_ANSWERS_PER_MESSAGE);
        most.take_while(fits).count()
    }

    fn answer(&mut self, call: u64, kind: answer::Kind, cost: usize) {
        let kind = Some(kind);
        self.answers.push_back((Answer { call, kind }, cost));
    }
}

fn failed(reason: impl std::fmt::Display) -> answer::Kind {
    answer::Kind::Failed(reason.to_string())
}

fn from_led(led: &Led) -> Result<(PartitionKey, LeaderEpoch), String> {
    let group = led
        .group
        .as_ref()
        .ok_or("an announced leader without a group")?;
    Ok((
        convert::from_group(group)?,
        LeaderEpoch::new(led.leader_epoch),
    ))
}
