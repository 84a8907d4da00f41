//! Answers one HTTP request, within the memory budget of the node.

use std::{net::IpAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderMap, Request, Response, header::CONTENT_TYPE};
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use quipu_broker::api::{BrokerApi, MAX_TINY_REQUEST_BYTES, MemoryPermit, Session};
use quipu_transport::ConnectionSlot;
use tokio::{task::unconstrained, time::timeout};
use uuid::Uuid;

use crate::{
    actions,
    config::SqsConfig,
    error::{Code, Result, SqsError, invalid},
    params::{Params, is_identifier},
    queue::Caller,
    signature::{self, Signature},
    wire::{Protocol, fault, header, structure_bytes},
};

/// The maximum size of a body. Escaping can triple the size of a message of 1 MiB.
const MAX_BODY_BYTES: usize = 4 << 20;
/// A message is in memory as a parameter, as a record and in a batch.
const BODY_COPIES: usize = 3;
/// How long a body waits for more memory. Incomplete bodies could otherwise block each other.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum length of a host name with a port.
const MAX_HOST_BYTES: usize = 260;

/// The client of a connection.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) api: BrokerApi,
    pub(crate) config: Arc<SqsConfig>,
    pub(crate) address: IpAddr,
    pub(crate) _slot: ConnectionSlot,
}

/// The body of a response. It holds its memory until the connection has written it.
struct ResponseBody {
    text: String,
    _memory: Option<MemoryPermit>,
}

impl AsRef<[u8]> for ResponseBody {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl Client {
    pub(crate) async fn respond(
        self: &Arc<Self>,
        request: Request<Incoming>,
    ) -> http::Result<Response<Full<Bytes>>> {
        let (protocol, id) = (Protocol::of(request.headers()), Uuid::new_v4());
        let response = Response::builder()
            .header(CONTENT_TYPE, protocol.content_type())
            .header("x-amzn-requestid", id.to_string());
        match self.handle(request, protocol, id).await {
            Ok(body) => response.body(Bytes::from_owner(body).into()),
            Err(error) => {
                tracing::debug!(peer = %self.address, ?error, "an SQS request failed");
                let code = format!("{};{}", error.code.query_name(), fault(error.code));
                response
                    .status(error.code.status())
                    .header("x-amzn-query-error", code)
                    .body(protocol.encode_error(&error, id).into())
            }
        }
    }

    async fn handle(
        self: &Arc<Self>,
        request: Request<Incoming>,
        protocol: Protocol,
        id: Uuid,
    ) -> Result<ResponseBody> {
        let (head, body) = request.into_parts();
        let caller = self.caller(&head.headers)?;
        let (body, memory) = timeout(self.config.client_timeout, read_body(body, &caller.session))
            .await
            .map_err(|_| Code::RequestTimeout.error("the body did not arrive in time: retry"))??;
        if let Some(key) = &self.config.access_key {
            signature::verify(key, &head, &body, caller.session.now())?;
        }
        if !self.api.is_ready() {
            return Err(Code::ServiceUnavailable.error("the node is starting: retry shortly"));
        }
        let (action, params) = protocol.decode(&head, &body)?;
        drop(body);
        // The parameters are already in memory, so the request must not wait for its permit.
        let structure = unconstrained(reserve(&caller.session, structure_bytes(&params)))
            .now_or_never()
            .ok_or_else(busy)??;
        let must_complete = actions::must_complete(&action);
        let resources = (Arc::clone(self), memory, structure);
        let work = async move {
            // Work that outlives its connection still counts against the limits.
            let _resources = resources;
            let (result, mut memory) = actions::perform(&caller, &action, Params(&params)).await?;
            let text = protocol.encode(&action, result, id);
            if memory.is_none() && text.len() > MAX_TINY_REQUEST_BYTES {
                memory = Some(caller.session.take_response_memory(text.len())?);
            }
            Ok(ResponseBody {
                text,
                _memory: memory,
            })
        };
        match must_complete {
            true => tokio::spawn(work)
                .await
                .map_err(|error| Code::InternalFailure.error(error.to_string()))?,
            false => Box::pin(work).await,
        }
    }

    fn caller(&self, headers: &HeaderMap) -> Result<Caller> {
        let signature = Signature::parse(headers);
        let key_id = signature
            .as_ref()
            .map(|it| it.key_id)
            .filter(|it| is_identifier(it));
        let region = signature.map(|it| it.region).filter(|it| is_identifier(it));
        let host = header(headers, "host")
            .filter(|host| host.len() <= MAX_HOST_BYTES)
            .ok_or_else(|| invalid("the Host header is missing or invalid"))?;
        let scheme = header(headers, "x-forwarded-proto").filter(|it| *it == "https");
        Ok(Caller {
            session: Arc::new(self.api.session(self.address, key_id.unwrap_or_default())),
            endpoint: format!("{}://{host}", scheme.unwrap_or("http")),
            region: region.unwrap_or("us-east-1").to_owned(),
        })
    }
}

fn busy() -> SqsError {
    Code::RequestThrottled.error("the node is busy: retry shortly")
}

async fn reserve(session: &Session, bytes: usize) -> Result<MemoryPermit> {
    // The connection limit bounds tiny requests, so consumers never wait behind producers.
    if bytes <= MAX_TINY_REQUEST_BYTES {
        return Ok(MemoryPermit::default());
    }
    let memory = session.memory();
    let mut permit = memory.admit_request(bytes).await;
    permit.merge(memory.reserve_for_request(bytes).await?);
    Ok(permit)
}

async fn read_body(mut body: Incoming, session: &Session) -> Result<(Vec<u8>, MemoryPermit)> {
    let too_large = || Code::RequestEntityTooLarge.error("the request exceeds 4 MiB: send less");
    // A chunked body has no declared length.
    let length = body.size_hint().exact().unwrap_or(MAX_BODY_BYTES as u64);
    let length = usize::try_from(length)
        .ok()
        .filter(|it| *it <= MAX_BODY_BYTES)
        .ok_or_else(too_large)?;
    let (mut bytes, mut permit) = (Vec::new(), MemoryPermit::default());
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| invalid(format!("the body is incomplete: {error}")))?;
        let data = frame.into_data().unwrap_or_default();
        if bytes.len() + data.len() > length {
            return Err(too_large());
        }
        // Memory is taken as bytes arrive, because a client can declare a length and send nothing.
        if bytes.len() + data.len() > bytes.capacity() {
            let capacity = (2 * (bytes.len() + data.len())).min(length);
            let reserving = reserve(session, BODY_COPIES * (capacity - bytes.capacity()));
            permit.merge(
                timeout(MEMORY_TIMEOUT, reserving)
                    .await
                    .map_err(|_| busy())??,
            );
            bytes.reserve_exact(capacity - bytes.len());
        }
        bytes.extend_from_slice(&data);
    }
    Ok((bytes, permit))
}
