//! Authenticates and answers the requests of a connection, within the memory budget of the node.

use std::{
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, Request, Response, StatusCode,
    header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE},
};
use http_body_util::Full;
use hyper::body::Incoming;
use quipu_broker::api::{Authenticator, BrokerApi, MAX_TINY_REQUEST_BYTES, MemoryPermit, Session};
use quipu_transport::{
    ConnectionSlot, ConnectionSlots, HttpAnswer, HttpHandler, PendingConnection, read_body,
};
use tokio::time::{sleep, timeout};

use crate::{
    call::Call,
    error::{ApiError, Result},
    media,
};

/// The time limit for the body of a request, and from a response to the next request.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
/// A schema is in memory in the body, in the request, for the parser and in its stored form.
const BODY_COPIES: usize = 4;
/// How long a body waits for more memory. Incomplete bodies could otherwise block each other.
const MEMORY_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that all connections of a listener share.
pub(crate) struct Shared {
    pub(crate) api: BrokerApi,
    pub(crate) slots: ConnectionSlots,
}

pub(crate) struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) authenticator: Authenticator,
    pub(crate) pending: PendingConnection,
    /// On a secure node, the first authenticated request takes the slot.
    pub(crate) slot: OnceLock<ConnectionSlot>,
}

/// A large response, which holds its memory until the connection has written it.
struct Counted {
    text: String,
    _memory: MemoryPermit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

impl HttpHandler for Client {
    fn answer(self: Arc<Self>, request: Request<Incoming>) -> HttpAnswer {
        Box::pin(async move {
            let (metrics, media) = (
                self.shared.api.schema_metrics(),
                media::of_response(request.headers()),
            );
            metrics.requests.inc();
            let handled = match media {
                Some(_) => self.handle(request).await,
                None => Err(StatusCode::NOT_ACCEPTABLE.into()),
            };
            let media = HeaderValue::from_static(media.unwrap_or(media::DEFAULT));
            let mut response = Response::builder().header(CONTENT_TYPE, media);
            let error = match handled {
                Ok(body) => return response.body(Full::new(body)),
                Err(error) => error,
            };
            metrics
                .failed_requests
                .inc_by((error.status() >= 500).into());
            if error.status() == StatusCode::UNAUTHORIZED {
                response = response.header(WWW_AUTHENTICATE, "Basic realm=\"quipu\"");
            }
            let body = serde_json::to_string(&error).unwrap_or_default();
            response.status(error.status()).body(body.into())
        })
    }

    fn is_cut_off(&self) -> bool {
        self.shared.api.is_cut_off()
    }
}

impl Client {
    async fn handle(&self, request: Request<Incoming>) -> Result<Bytes> {
        let (head, body) = request.into_parts();
        let session = &self.authenticate(&head.headers).await?;
        let reserve = |bytes| reserve(session, BODY_COPIES * bytes);
        let exceeds_share = || session.memory().exceeds_request_share();
        let (body, _memory) = read_body(body, CLIENT_TIMEOUT, reserve, exceeds_share).await?;
        if !body.is_empty() {
            media::check_request(&head.headers)?;
        }
        let call = Call {
            session,
            query: head.uri.query().unwrap_or_default(),
            body: &body,
        };
        let routing = pin!(call.route(head.method.as_str(), head.uri.path()));
        let text = match session.request_meter() {
            Some(meter) => {
                sleep(meter.throttle_time()).await;
                meter.run(routing).await?
            }
            None => routing.await?,
        };
        if text.len() <= MAX_TINY_REQUEST_BYTES {
            return Ok(text.into());
        }
        let _memory = session.records().take_response_memory(text.len())?;
        Ok(Bytes::from_owner(Counted { text, _memory }))
    }

    /// Earlier requests prove nothing, because a proxy can send those of several users.
    async fn authenticate(&self, headers: &HeaderMap) -> Result<Session> {
        let header = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
        let caller = self.authenticator.with_header(header).await?;
        if self.slot.get().is_none() {
            let slot = self
                .shared
                .slots
                .take(caller.holder())
                .ok_or_else(|| busy("connections"))?;
            self.slot.get_or_init(|| slot);
            self.pending.authenticated();
        }
        Ok(self.shared.api.session(caller, ""))
    }
}

fn busy(limited: &str) -> ApiError {
    let message = format!("the node has too many {limited}: retry shortly");
    ApiError::new(StatusCode::TOO_MANY_REQUESTS, message)
}

/// The connection limit bounds tiny requests.
async fn reserve(session: &Session, bytes: usize) -> Result<MemoryPermit> {
    if bytes <= MAX_TINY_REQUEST_BYTES {
        return Ok(MemoryPermit::default());
    }
    let reserving = async {
        let memory = session.memory();
        let mut permit = memory.admit_request(bytes).await;
        permit.merge(memory.reserve_for_request(bytes).await?);
        Ok(permit)
    };
    timeout(MEMORY_TIMEOUT, reserving)
        .await
        .map_err(|_| busy("large requests"))?
}
