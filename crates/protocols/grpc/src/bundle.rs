//! Runs the calls for keys that one request carries, and streams their results.
//!
//! The calls have a task of their own. They wait for permits of the whole node, so they must go on
//! while a client reads no response.

use std::{
    pin::{Pin, pin},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use quipu_broker::{BrokerError, api::Session};
use quipu_proto::v1::{self, KeyResult, KeyResults, key_result::Outcome};
use tokio::{
    sync::mpsc,
    task::{JoinSet, yield_now},
    time::Instant,
};
use tonic::{Response, Status};

use crate::{addresses, convert::invalid_request_error, throttle::ResponseMemory};

const MAX_CALLS: usize = 64;
/// The memory of a running call, without its records.
const CALL_BYTES: usize = 4 << 10;
/// Calls that need not wait would otherwise keep the thread until the last one is done.
const MAX_TURN: Duration = Duration::from_millis(1);

/// What the calls of a request share.
#[derive(Debug)]
pub(crate) struct Bundle {
    pub(crate) session: Session,
    pub(crate) memory: ResponseMemory,
}

/// Makes one call.
pub(crate) type Call<Q> = for<'a> fn(&'a Bundle, Q) -> BoxFuture<'a, Result<Outcome, BrokerError>>;

/// The response. The calls end with it.
#[derive(Debug)]
pub(crate) struct Results {
    ready: mpsc::UnboundedReceiver<Vec<KeyResult>>,
    left: usize,
    _task: JoinSet<()>,
}

/// Begins the calls.
///
/// # Errors
/// Returns an error if there are too many calls, or if the client has no memory for them.
pub(crate) fn begin<Q: Send + 'static>(
    session: Session,
    requests: Vec<Q>,
    call: Call<Q>,
) -> Result<Response<Results>, BrokerError> {
    let left = requests.len();
    if !(1..=MAX_CALLS).contains(&left) {
        return Err(invalid_request_error(format!(
            "the request has {left} calls: send 1 to {MAX_CALLS} in one request"
        )));
    }
    let lease = session.memory().admit_arrived_request(left * CALL_BYTES)?;
    let (meter, memory) = (session.request_meter(), ResponseMemory::default());
    let bundle = Bundle {
        session,
        memory: memory.clone(),
    };
    let ((sender, ready), mut task) = (mpsc::unbounded_channel(), JoinSet::new());
    let running = async move {
        let _lease = lease;
        let calls = requests.into_iter().map(|it| call(&bundle, it)).collect();
        let running = pin!(run(&bundle.session, calls, sender));
        match meter {
            Some(meter) => meter.run(running).await,
            None => running.await,
        }
    };
    task.spawn(running.boxed());
    let mut response = Response::new(Results {
        ready,
        left,
        _task: task,
    });
    response.extensions_mut().insert(memory);
    Ok(response)
}

/// Results that are ready together share a message.
async fn run(
    session: &Session,
    calls: Vec<BoxFuture<'_, Result<Outcome, BrokerError>>>,
    sender: mpsc::UnboundedSender<Vec<KeyResult>>,
) {
    let mut running = FuturesUnordered::new();
    for (index, call) in (0..).zip(calls) {
        running.push(call.map(move |result| result_of(session, index, result)));
    }
    while let Some(first) = running.next().await {
        let (mut results, until) = (vec![first], Instant::now() + MAX_TURN);
        while Instant::now() < until
            && let Some(Some(result)) = running.next().now_or_never()
        {
            results.push(result);
        }
        // The receiver is dropped only with this task.
        let _ = sender.send(results);
        if Instant::now() >= until {
            yield_now().await;
        }
    }
}

fn result_of(session: &Session, index: u32, result: Result<Outcome, BrokerError>) -> KeyResult {
    let outcome = result.unwrap_or_else(|error| {
        let mut error = v1::Error::from(error);
        addresses::in_error(session.listener(), &mut error);
        Outcome::Error(error)
    });
    KeyResult {
        index,
        outcome: Some(outcome),
    }
}

impl Stream for Results {
    type Item = Result<KeyResults, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // The end of the stream shares a write with the last result.
        if self.left == 0 {
            return Poll::Ready(None);
        }
        let results = ready!(self.ready.poll_recv(cx));
        self.left -= results.as_ref().map_or(0, Vec::len);
        Poll::Ready(results.map(|results| Ok(KeyResults { results })))
    }
}
