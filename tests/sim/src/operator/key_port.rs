//! Connects the real Rust client to the machines, for the calls of keys.
//!
//! The gRPC port of a broker needs a real listener, so this module translates the calls for its
//! sessions. It also breaks some responses after their calls have taken effect. A machine that is
//! cut off from the others still answers clients.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered},
};
use http::{HeaderMap, Request, Response, Uri};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::TokioIo;
use prost::Message;
use quipu_broker::{
    BrokerError,
    api::{KeyAppend, KeyCondition, KeyRange, KeyRead, PartitionDescription, Session, TopicKey},
};
use quipu_client::{Client, ClientConfig};
use quipu_model::{Offset, TopicId, batch::Record};
use quipu_proto::v1::{self, append_to_key_request::Condition, key_result::Outcome};
use tokio::io::DuplexStream;
use tonic::{Status, body::Body, transport::Endpoint};
use tower::{BoxError, service_fn};

use super::site::{Place, Site};
use crate::{
    brokers::{
        node::{address_of, node_at},
        sockets,
    },
    network::Link,
};

const CLIENTS: Place = Place::new(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const BROKEN_PER_MILLE: u64 = 50;
/// Long histories then have several pages.
pub(super) const PAGE_BYTES: usize = 2000;
const PREFIX_BYTES: usize = 5;

/// The encoded messages of a response.
type Messages = BoxStream<'static, Vec<u8>>;
type Running<T> = BoxFuture<'static, Result<T, BrokerError>>;

/// The ports of all machines.
#[derive(Clone)]
pub(super) struct Ports {
    site: Arc<Site>,
    bundles: Arc<AtomicU64>,
}

impl Ports {
    pub(super) fn open(site: &Arc<Site>) -> Self {
        site.network.join(CLIENTS, 0);
        Self {
            site: Arc::clone(site),
            bundles: Arc::default(),
        }
    }

    /// Returns the number of requests that have carried several appends.
    pub(super) fn bundles(&self) -> u64 {
        self.bundles.load(Relaxed)
    }

    pub(super) fn client(&self, request_timeout: Duration) -> Client {
        let brokers = Vec::from_iter(self.site.serving().into_iter().map(address_of));
        let mut config = ClientConfig::new(&brokers.join(","));
        config.request_timeout = request_timeout;
        let ports = self.clone();
        let dial = move |address: &str| {
            let (ports, uri) = (ports.clone(), Uri::try_from(format!("http://{address}")));
            let at = node_at(address).expect("the machines have named this address");
            let endpoint = Endpoint::from(uri.expect("an address is a valid authority"));
            let connect = move |_: Uri| ports.clone().connect(at).boxed();
            endpoint.connect_with_connector_lazy(service_fn(connect))
        };
        Client::with_channels(config, dial).expect("a machine serves")
    }

    async fn connect(self, at: Place) -> Result<TokioIo<DuplexStream>, BoxError> {
        let link = Link {
            network: self.site.network.clone(),
            from: CLIENTS,
            boot: 0,
            to: at,
        };
        let accept = move || {
            let at = self.site.serving().into_iter().find(|it| *it == at)?;
            let session = Arc::new(self.site.session(at).ok()?);
            Some(service_fn(move |request: Request<Body>| {
                let responding = self.clone().respond(Arc::clone(&session), request);
                responding.map(Ok).boxed()
            }))
        };
        let socket = sockets::connect(link, CONNECT_TIMEOUT, accept).await?;
        Ok(TokioIo::new(socket))
    }

    async fn respond(self, session: Arc<Session>, request: Request<Body>) -> Response<Body> {
        let messages = match self.call(session, request).await {
            Ok(messages) => messages,
            Err(status) => return status.into_http(),
        };
        let frames = messages.map(move |message| {
            if self.site.rng.lock().per_mille(BROKEN_PER_MILLE) {
                return Err(Status::unavailable("the response is broken"));
            }
            let prefix = [&[0][..], &(message.len() as u32).to_be_bytes()].concat();
            Ok(Frame::data(Bytes::from([prefix, message].concat())))
        });
        let mut trailers = HeaderMap::new();
        let end = Status::ok("").add_header(&mut trailers);
        let end = stream::iter([end.map(|()| Frame::trailers(trailers))]);
        Response::new(Body::new(StreamBody::new(frames.chain(end))))
    }

    async fn call(
        &self,
        session: Arc<Session>,
        request: Request<Body>,
    ) -> Result<Messages, Status> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let response = match head.uri.path().trim_start_matches("/quipu.v1.") {
            "Admin/DescribeTopic" => describe(&session, &decode(&body)?)?.encode_to_vec(),
            "Records/ReadKey" => read(session, decode(&body)?).await?.encode_to_vec(),
            "Records/AppendToKey" => append(session, decode(&body)?).await?.encode_to_vec(),
            "Records/ReadKeys" => {
                let v1::ReadKeysRequest { calls } = decode(&body)?;
                let run = |call| read(Arc::clone(&session), call).boxed();
                return Ok(results(calls.into_iter().map(run), Outcome::Read));
            }
            "Records/AppendToKeys" => {
                self.bundles.fetch_add(1, Relaxed);
                let v1::AppendToKeysRequest { calls } = decode(&body)?;
                let run = |call| append(Arc::clone(&session), call).boxed();
                return Ok(results(calls.into_iter().map(run), Outcome::Appended));
            }
            other => return Err(Status::unimplemented(other)),
        };
        Ok(stream::iter([response]).boxed())
    }
}

fn decode<M: Message + Default>(body: &[u8]) -> Result<M, Status> {
    let message = body.get(PREFIX_BYTES..).unwrap_or_default();
    M::decode(message).map_err(|it| Status::internal(it.to_string()))
}

/// Runs the calls of a bundle together. Results that are ready together share a message.
fn results<T: 'static>(
    calls: impl Iterator<Item = Running<T>>,
    outcome: fn(T) -> Outcome,
) -> Messages {
    let running = FuturesUnordered::new();
    for (call, index) in calls.zip(0..) {
        running.push(call.map(move |result| v1::KeyResult {
            index,
            outcome: Some(result.map_or_else(|it| Outcome::Error(it.into()), outcome)),
        }));
    }
    let count = running.len();
    let message = |results| v1::KeyResults { results }.encode_to_vec();
    running.ready_chunks(count).map(message).boxed()
}

fn describe(
    session: &Session,
    request: &v1::DescribeTopicRequest,
) -> Result<v1::DescribeTopicResponse, BrokerError> {
    let (_, partitions) = session.topics().describe_topic(&request.name)?;
    let partition = |it: PartitionDescription| v1::PartitionDescription {
        partition: it.partition.get(),
        leader: it.leader.map(v1::Node::from),
        leader_epoch: it.leader_epoch.get(),
        damage: it.problem.unwrap_or_default(),
        ..Default::default()
    };
    Ok(v1::DescribeTopicResponse {
        topic: None,
        partitions: partitions.into_iter().map(partition).collect(),
    })
}

async fn read(
    session: Arc<Session>,
    request: v1::ReadKeyRequest,
) -> Result<v1::ReadKeyResponse, BrokerError> {
    let key = TopicKey {
        topic: &request.topic,
        topic_id: TopicId::parse(&request.topic_id),
        key: request.key,
    };
    let read = KeyRead {
        range: match request.last {
            true => KeyRange::Last,
            false => KeyRange::From(Offset::new(request.from_offset)),
        },
        max_bytes: PAGE_BYTES,
        partition: None,
    };
    let answer = session.plain().read_key(key, read).await?;
    Ok(v1::ReadKeyResponse {
        records: answer.result.records,
        next_offset: answer.result.next_offset.get(),
        has_more: answer.result.has_more,
        topic_id: answer.partition.topic.to_string(),
        forwarded: answer.is_forwarded,
        throttle_time_ms: 0,
    })
}

async fn append(
    session: Arc<Session>,
    request: v1::AppendToKeyRequest,
) -> Result<v1::AppendToKeyResponse, BrokerError> {
    let key = TopicKey {
        topic: &request.topic,
        topic_id: TopicId::parse(&request.topic_id),
        key: request.key,
    };
    let record = |it: v1::PlainRecord| Record {
        offset: Offset::ZERO,
        timestamp: session.now(),
        key: None,
        value: it.value,
        headers: Vec::new(),
    };
    let append = KeyAppend {
        records: request.records.into_iter().map(record).collect(),
        condition: match request.condition {
            Some(Condition::UnchangedSince(it)) => KeyCondition::UnchangedSince(Offset::new(it)),
            Some(Condition::NoRecord(_)) | None => KeyCondition::NoRecord,
        },
        id: request.append_id,
        is_first_attempt: request.first_attempt,
    };
    let answer = session.plain().append_to_key(key, append).await?;
    Ok(v1::AppendToKeyResponse {
        partition: answer.partition.partition.get(),
        offset: answer.result.offset.get(),
        next_offset: answer.result.next_offset.get(),
        duplicate: answer.result.is_duplicate,
        topic_id: answer.partition.topic.to_string(),
        forwarded: answer.is_forwarded,
        throttle_time_ms: 0,
    })
}
