//! Answers one HTTP request, within the memory budget of the node.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use http::{HeaderMap, Request, Response, header::CONTENT_TYPE};
use http_body_util::Full;
use hyper::body::Incoming;
use quipu_broker::api::{MAX_TINY_REQUEST_BYTES, MemoryPermit, Session};
use tokio::task::unconstrained;
use uuid::Uuid;

use crate::{
    actions,
    body::{busy, reserve},
    client::{Authenticated, Client},
    error::{Code, Result, invalid},
    login::Login,
    params::{Params, is_identifier},
    queue::Caller,
    signature::Signature,
    wire::{Protocol, fault, header, structure_bytes},
};

/// The maximum length of a host name with a port.
const MAX_HOST_BYTES: usize = 260;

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
        let Authenticated {
            session,
            login,
            body,
            memory,
        } = self.authenticate(&head, body).await?;
        let caller = self.caller(session, login, &head.headers)?;
        if !self.shared.api.is_ready() {
            return Err(Code::ServiceUnavailable.error("the node is starting: retry shortly"));
        }
        let meter = caller.session.request_meter();
        if let Some(meter) = &meter {
            tokio::time::sleep(meter.throttle_time()).await;
        }
        let (action, params) = protocol.decode(&head, &body)?;
        drop(body);
        // The parameters are already in memory, so the request must not wait for its permit.
        let structure = unconstrained(reserve(&caller.session, structure_bytes(&params)))
            .now_or_never()
            .ok_or_else(busy)??;
        let must_complete = actions::must_complete(&action);
        let (client, resources) = (Arc::clone(self), (memory, structure));
        let work = async move {
            // Work that outlives its connection still counts against the limits.
            let _resources = resources;
            let (movers, params) = (&client.shared.movers, Params(&params));
            let performing = std::pin::pin!(actions::perform(&caller, movers, &action, params));
            let (result, mut memory) = match meter {
                Some(meter) => meter.run(performing).await?,
                None => performing.await?,
            };
            let text = protocol.encode(&action, result, id);
            if memory.is_none() && text.len() > MAX_TINY_REQUEST_BYTES {
                memory = Some(caller.session.records().take_response_memory(text.len())?);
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

    fn caller(&self, session: Session, login: Login, headers: &HeaderMap) -> Result<Caller> {
        let signature = Signature::parse(headers);
        let region = signature.map(|it| it.region).filter(|it| is_identifier(it));
        let host = header(headers, "host")
            .filter(|host| host.len() <= MAX_HOST_BYTES)
            .ok_or_else(|| invalid("the Host header is missing or invalid"))?;
        let is_https = self.is_encrypted || header(headers, "x-forwarded-proto") == Some("https");
        Ok(Caller {
            session: Arc::new(session),
            login,
            endpoint: format!("{}://{host}", if is_https { "https" } else { "http" }),
            region: region.map(str::to_owned),
        })
    }
}
