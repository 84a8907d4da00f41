//! SaslHandshake and SaslAuthenticate on a connection that already has a session.

use crate::{
    client::Client,
    reply::Outcome,
    wire::messages::{
        sasl_authenticate_request::SaslAuthenticateRequest,
        sasl_authenticate_response::SaslAuthenticateResponse,
        sasl_handshake_request::SaslHandshakeRequest,
        sasl_handshake_response::SaslHandshakeResponse,
    },
};

pub(crate) async fn sasl_handshake(
    client: &Client,
    request: SaslHandshakeRequest,
    version: i16,
) -> Outcome<SaslHandshakeResponse> {
    let mut sasl = client.sasl.lock().await;
    sasl.renew(&request.mechanism, version).await
}

pub(crate) async fn sasl_authenticate(
    client: &Client,
    request: SaslAuthenticateRequest,
    _version: i16,
) -> Outcome<SaslAuthenticateResponse> {
    let mut sasl = client.sasl.lock().await;
    sasl.authenticate(&request.auth_bytes).await
}
