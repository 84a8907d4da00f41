//! Authenticates each call and opens its session, before the body of the call is read.

use std::{
    convert::Infallible,
    sync::Arc,
    task::{Context, Poll},
};

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response, header::AUTHORIZATION, request::Parts};
use quipu_broker::{
    BrokerError, Reason,
    api::{BrokerApi, Session},
};
use quipu_transport::{ConnectionPermit, GrpcService, unauthenticated};
use tokio::sync::OnceCell;
use tonic::{Code, Status, body::Body, server::NamedService};
use tower::{Service, ServiceExt};

use crate::{addresses, convert::invalid_request_error, metered};

/// The metadata key of the client id.
const CLIENT_ID_HEADER: &str = "quipu-client-id";

/// Passes authenticated calls on to a service, with an `Arc<Session>` in their extensions.
#[derive(Clone, Debug)]
pub(crate) struct Authenticated<S> {
    pub(crate) api: BrokerApi,
    pub(crate) service: S,
}

impl<S: NamedService> NamedService for Authenticated<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: GrpcService> Service<Request<Body>> for Authenticated<S> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Self { api, service } = self.clone();
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            match open(&api, &mut head).await {
                Ok(session) => {
                    let meter = session.request_meter();
                    head.extensions.insert(Arc::new(session));
                    let call = service.oneshot(Request::from_parts(head, body));
                    let response = match meter {
                        Some(meter) => Box::pin(metered::call(meter, Box::pin(call))).await?,
                        None => call.await?,
                    };
                    Ok(addresses::in_status(api.listener().clone(), response))
                }
                Err(status) => Ok(refusal(status)),
            }
        })
    }
}

/// Identifies the client of a call, and removes its credentials from the headers.
async fn open(api: &BrokerApi, head: &mut Parts) -> Result<Session, Status> {
    let connection = head
        .extensions
        .get::<Arc<ConnectionPermit>>()
        .ok_or_else(|| BrokerError::new(Reason::Internal, "the call has no connection"))?;
    // Nodes share the port, so a connection counts for the quota only at its first client call.
    let admitted = connection.state(OnceCell::<()>::new);
    admitted
        .get_or_try_init(|| api.admit_connection(connection.origin().address))
        .await?;
    let authenticator = connection.state(|| api.authenticator(connection.origin().clone()));
    let header = head.headers.remove(AUTHORIZATION);
    let caller = authenticator
        .with_header(header.as_ref().map(HeaderValue::as_bytes))
        .await?;
    connection.authenticated(&caller.holder())?;
    let client_id = head.headers.get(CLIENT_ID_HEADER).map(|id| id.to_str());
    let client_id = client_id.transpose().map_err(|_| {
        invalid_request_error(format!(
            "{CLIENT_ID_HEADER} contains characters other than visible ASCII: use another name"
        ))
    })?;
    Ok(api.session(caller, client_id.unwrap_or_default()))
}

fn refusal(status: Status) -> Response<Body> {
    match status.code() {
        Code::Unauthenticated => unauthenticated(status.message().to_owned()).into_http(),
        _ => status.into_http(),
    }
}

/// Splits a call into the session of its client and its message.
///
/// # Errors
/// Returns an error if the service is not wrapped in [`Authenticated`].
pub(crate) fn accept<T>(request: tonic::Request<T>) -> Result<(Session, T), BrokerError> {
    let (_, mut extensions, message) = request.into_parts();
    let session = extensions
        .remove()
        .and_then(Arc::<Session>::into_inner)
        .ok_or_else(|| BrokerError::new(Reason::Internal, "the call has no session"))?;
    Ok((session, message))
}

/// Returns a response that omits what the client may not see.
///
/// # Errors
/// Returns an error if the authentication has ended meanwhile. The response then omits everything,
/// and the client would conclude that topics or committed offsets do not exist.
pub(crate) fn filtered<T>(session: &Session, message: T) -> Result<tonic::Response<T>, Status> {
    session.caller().check_authenticated()?;
    Ok(tonic::Response::new(message))
}
