//! Tells a client that its connection is beyond the limit.
//!
//! The protocol has no message for this. Libraries show an error in ApiVersions, with which they
//! begin, or in the last answer of SASL. They then retry as they do after a closed connection.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use quipu_broker::api::NO_SLOT;
use quipu_transport::Stream;
use tokio::{io::AsyncReadExt, time::timeout};

use crate::{
    dispatch::{Body, Request},
    error::ErrorCode,
    frame::{HEADER_BYTES, MAX_AUTHENTICATION_BYTES, check_length},
    reply::{Outcome, write_all},
    wire::messages::{
        api_versions_response::ApiVersionsResponse,
        sasl_authenticate_response::SaslAuthenticateResponse,
    },
};

const REFUSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces the answer that completes a login. Clients would give up after the code of a failed
/// authentication.
pub(crate) fn of_login() -> Outcome<SaslAuthenticateResponse> {
    Outcome::LastResponse(SaslAuthenticateResponse {
        error_code: ErrorCode::ThrottlingQuotaExceeded.code(),
        error_message: Some(NO_SLOT.into()),
        ..SaslAuthenticateResponse::default()
    })
}

/// Answers the next request if it is ApiVersions. The caller then closes the connection.
pub(crate) async fn explain(stream: &mut Stream, peer: SocketAddr) {
    // The connection ends in any case.
    let _ = timeout(REFUSAL_TIMEOUT, answer(stream, peer)).await;
}

async fn answer(stream: &mut Stream, peer: SocketAddr) -> Option<()> {
    let mut frame = vec![0; HEADER_BYTES];
    stream.read_exact(&mut frame).await.ok()?;
    frame.resize(4 + check_length(&frame, MAX_AUTHENTICATION_BYTES).ok()?, 0);
    stream.read_exact(&mut frame[HEADER_BYTES..]).await.ok()?;
    let request = Request::decode(Bytes::from(frame).slice(4..), peer).ok()?;
    let Body::ApiVersions(_) = request.body else {
        return None;
    };
    let response = ApiVersionsResponse {
        error_code: ErrorCode::ThrottlingQuotaExceeded.code(),
        ..ApiVersionsResponse::default()
    };
    let reply = request
        .format
        .reply(response.into(), ApiVersionsResponse::encode);
    write_all(stream, reply.parts.into(), REFUSAL_TIMEOUT)
        .await
        .ok()?;
    // kafka-python discards a response that arrives together with the end of the stream.
    stream.read_u8().await.ok().map(drop)
}
