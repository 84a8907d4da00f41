//! Lets concurrent calls for keys share a request, which costs both sides more than its call.
//!
//! A call joins a bundle, and lets the other tasks run once. The first one that continues sends all
//! that have joined, so no call waits for a timer or for the answer to another one. The callers
//! drive the request together, and it ends with the last of them.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use prost::Message;
use quipu_proto::v1;
use tokio::{sync::oneshot, task::yield_now};
use tonic::{Request, Status, client::Grpc};

use super::{EncodedCall, MAX_RESPONSE_BYTES, Verbatim};
use crate::{
    broker_channel::BrokerChannel,
    error::{Error, Result},
};

pub(crate) const READ_KEYS: &str = "/quipu.v1.Records/ReadKeys";
pub(crate) const APPEND_TO_KEYS: &str = "/quipu.v1.Records/AppendToKeys";

/// The limit of a broker.
const MAX_CALLS: usize = 64;
/// A larger call gains nothing from a bundle.
const MAX_CALL_BYTES: usize = 4 << 10;

/// `ReadKeysRequest` or `AppendToKeysRequest`, with encoded calls.
#[derive(Message)]
struct Calls {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    calls: Vec<Bytes>,
}

/// `KeyResults`, with encoded responses.
#[derive(Message)]
struct Answers {
    #[prost(message, repeated, tag = "1")]
    results: Vec<Answer>,
}

#[derive(Message)]
struct Answer {
    #[prost(uint32, tag = "1")]
    index: u32,
    #[prost(message, optional, tag = "2")]
    error: Option<v1::Error>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    read: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    appended: Option<Bytes>,
}

/// The node and the method for several calls.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub(crate) address: &'a str,
    pub(crate) path: &'static str,
}

/// The connection and the metadata of a request.
pub(crate) struct Envelope {
    pub(crate) channel: BrokerChannel,
    pub(crate) metadata: Request<()>,
}

/// The bundles that calls can join.
#[derive(Default)]
pub(crate) struct Bundles(Mutex<Vec<Weak<Bundle>>>);

struct Bundle {
    address: Arc<str>,
    path: &'static str,
    /// `None` once the request is sent.
    members: Arc<Mutex<Option<Vec<Member>>>>,
    sending: Shared<BoxFuture<'static, ()>>,
}

struct Member {
    call: EncodedCall,
    answer: oneshot::Sender<Result<Bytes>>,
}

impl Bundles {
    /// Sends a call, and returns its encoded response. `open` is called if it begins a request.
    pub(crate) async fn send(
        &self,
        target: Target<'_>,
        call: &EncodedCall,
        open: impl FnOnce() -> Result<Envelope>,
    ) -> Result<Bytes> {
        if call.request.len() > MAX_CALL_BYTES {
            return send_alone(open()?, call).await;
        }
        let (answer, mut answered) = oneshot::channel();
        let call = EncodedCall {
            path: call.path,
            request: call.request.clone(),
            attempts: 0.into(),
        };
        let bundle = self.join(target, Member { call, answer }, open)?;
        yield_now().await;
        let answer = tokio::select! {
            biased;
            answer = &mut answered => answer,
            () = bundle.sending.clone() => answered.await,
        };
        answer.unwrap_or_else(|_| {
            let address = target.address;
            Err(Error::unreachable(format_args!(
                "{address} has ended a request without an answer"
            )))
        })
    }

    fn join(
        &self,
        target: Target<'_>,
        member: Member,
        open: impl FnOnce() -> Result<Envelope>,
    ) -> Result<Arc<Bundle>> {
        let all = &mut *self.0.lock();
        all.retain(|it| it.upgrade().is_some_and(|it| it.has_room()));
        for bundle in all.iter().filter_map(Weak::upgrade) {
            if *bundle.address == *target.address
                && bundle.path == target.path
                && let Some(members) = &mut *Arc::clone(&bundle.members).lock()
            {
                members.push(member);
                return Ok(bundle);
            }
        }
        let (envelope, members) = (open()?, Arc::new(Mutex::new(Some(vec![member]))));
        let (joined, path) = (Arc::clone(&members), target.path);
        let address = Arc::clone(&envelope.channel.address);
        let sending = async move {
            let members = joined.lock().take().unwrap_or_default();
            send_all(envelope, path, members).await;
        };
        let bundle = Arc::new(Bundle {
            address,
            path,
            members,
            sending: sending.boxed().shared(),
        });
        all.push(Arc::downgrade(&bundle));
        Ok(bundle)
    }
}

impl Bundle {
    fn has_room(&self) -> bool {
        let members = self.members.lock();
        members.as_ref().is_some_and(|it| it.len() < MAX_CALLS)
    }
}

async fn send_alone(envelope: Envelope, call: &EncodedCall) -> Result<Bytes> {
    let Envelope { channel, metadata } = envelope;
    let sent = call.send(channel.clone(), metadata).await;
    sent.map_err(|status| failure(&channel, &status))
}

async fn send_all(envelope: Envelope, path: &'static str, mut members: Vec<Member>) {
    members.retain(|it| !it.answer.is_closed());
    if members.len() <= 1 {
        if let Some(Member { call, answer }) = members.pop() {
            drop(answer.send(send_alone(envelope, &call).await));
        }
        return;
    }
    let calls = members.iter().map(|it| it.call.request.clone()).collect();
    let mut waiting: Vec<_> = members.into_iter().map(|it| Some(it.answer)).collect();
    if let Err(error) = exchange(envelope, path, &Calls { calls }, &mut waiting).await {
        for answer in waiting.into_iter().flatten() {
            drop(answer.send(Err(error.clone())));
        }
    }
}

async fn exchange(
    Envelope { channel, metadata }: Envelope,
    path: &'static str,
    calls: &Calls,
    waiting: &mut [Option<oneshot::Sender<Result<Bytes>>>],
) -> Result<()> {
    let request = metadata.map(|()| Bytes::from(calls.encode_to_vec()));
    let mut client = Grpc::new(channel.clone()).max_decoding_message_size(MAX_RESPONSE_BYTES);
    let opening = client.server_streaming(request, PathAndQuery::from_static(path), Verbatim);
    let opened = opening.await.map_err(|it| failure(&channel, &it))?;
    let (mut messages, mut left) = (opened.into_inner(), waiting.len());
    // The calls have begun, whatever ends the stream.
    let broken = |status| failure(&channel, &status).into_indefinite();
    while let Some(message) = messages.message().await.map_err(broken)? {
        let Answers { results } = Answers::decode(message).map_err(|error| {
            let message = format_args!("the response to {path} is invalid: {error}");
            Error::malformed(message).into_indefinite()
        })?;
        left = left.saturating_sub(results.len());
        if left == 0 {
            // The last caller would leave before the end of the stream, and so reset it.
            drop(messages.message().await);
        }
        for it in results {
            let response = it.read.or(it.appended);
            let result = response.ok_or_else(|| Error::from_proto(it.error.unwrap_or_default()));
            if let Some(answer) = waiting.get_mut(it.index as usize).and_then(Option::take) {
                drop(answer.send(result));
            }
        }
    }
    Ok(())
}

fn failure(channel: &BrokerChannel, status: &Status) -> Error {
    channel.reachability.on_failure(&channel.address, status)
}
