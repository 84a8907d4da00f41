//! Authenticates the requests of an HTTP connection.

use std::sync::{Arc, OnceLock};

use axum::{extract::connect_info::Connected, serve::IncomingStream};
use http::{HeaderMap, HeaderValue, header};
use quipu_auth::Origin;
use quipu_metadata::BrokerError;
use quipu_transport::PendingConnection;

use super::connections::{Activity, LimitedListener};
use crate::api::{Authenticator, BrokerApi, Session};

/// The client of a connection.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) activity: Activity,
    origin: Origin,
    pending: PendingConnection,
    authenticator: Arc<OnceLock<Authenticator>>,
}

impl Connected<IncomingStream<'_, LimitedListener>> for Client {
    fn connect_info(incoming: IncomingStream<'_, LimitedListener>) -> Self {
        Self {
            activity: incoming.io().activity.clone(),
            origin: incoming.io().origin.clone(),
            pending: incoming.io().stream.pending().clone(),
            authenticator: Arc::default(),
        }
    }
}

impl Client {
    /// Authenticates a request by its `Authorization` header or by the client's certificate.
    pub(super) async fn session(
        &self,
        api: &BrokerApi,
        headers: &HeaderMap,
    ) -> Result<Session, BrokerError> {
        let authenticator = self
            .authenticator
            .get_or_init(|| api.authenticator(self.origin.clone()));
        let header = headers
            .get(header::AUTHORIZATION)
            .map(HeaderValue::as_bytes);
        let caller = authenticator.with_header(header).await?;
        self.pending.authenticated();
        Ok(api.session(caller, ""))
    }
}
