//! A connection to a secure node until its client is known.
//!
//! The connection has no session yet, so it can reach no resource and no memory budget of the node.
//! It serves ApiVersions, SaslHandshake and SaslAuthenticate. Any other request means that the
//! client does not use SASL. Its certificate must then identify it before the request is read.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_broker::api::{BrokerApi, Caller};
use quipu_transport::{ConnectionSlot, ConnectionSlots, Stream};
use tokio::{io::AsyncReadExt, time::timeout};

use crate::{
    api::versions::api_versions,
    config::KafkaConfig,
    connection::ConnectionError,
    dispatch::{Body, Request, SUPPORTED_APIS},
    frame::{FrameError, HEADER_BYTES, MAX_AUTHENTICATION_BYTES, check_length},
    refusal,
    reply::{Outcome, Reply, write_all},
    sasl::{RAW_HANDSHAKE_VERSION, Sasl},
    wire::messages::{
        api_versions_request::ApiVersionsRequest, api_versions_response::ApiVersionsResponse,
        sasl_authenticate_request::SaslAuthenticateRequest,
        sasl_authenticate_response::SaslAuthenticateResponse,
        sasl_handshake_request::SaslHandshakeRequest,
        sasl_handshake_response::SaslHandshakeResponse,
    },
};

const SERVED_KEYS: [i16; 3] = [
    ApiVersionsRequest::KEY,
    SaslHandshakeRequest::KEY,
    SaslAuthenticateRequest::KEY,
];
/// The maximum number of requests. SCRAM needs five if the client has to repeat ApiVersions.
const MAX_REQUESTS: usize = 16;
/// How long a rejected client has to close the connection itself.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection whose client is not known yet.
pub(crate) struct Unauthenticated<'a> {
    pub(crate) stream: &'a mut Stream,
    pub(crate) sasl: &'a mut Sasl,
    pub(crate) peer: SocketAddr,
    pub(crate) api: &'a BrokerApi,
    pub(crate) config: &'a KafkaConfig,
    pub(crate) slots: &'a ConnectionSlots,
    /// It is taken before the last answer of SASL, which can still say that there is none.
    pub(crate) slot: &'a mut Option<ConnectionSlot>,
}

impl Unauthenticated<'_> {
    /// Serves the client until it is known. Also returns the bytes that were already read of its
    /// next request.
    ///
    /// # Errors
    /// Returns an error if the connection must be closed.
    pub(crate) async fn authenticate(mut self) -> Result<(Arc<Caller>, Vec<u8>), ConnectionError> {
        let mut idle_timeout = self.config.request_timeout.min(self.config.idle_timeout);
        for _ in 0..MAX_REQUESTS {
            let mut frame = vec![0; HEADER_BYTES];
            self.read(&mut frame, idle_timeout).await?;
            idle_timeout = self.config.idle_timeout;
            if !SERVED_KEYS.contains(&i16::from_be_bytes([frame[4], frame[5]])) {
                check_length(&frame, self.config.max_request_bytes)?;
                return Ok((self.sasl.skip()?, frame));
            }
            frame.resize(4 + check_length(&frame, MAX_AUTHENTICATION_BYTES)?, 0);
            self.read(&mut frame[HEADER_BYTES..], self.config.request_timeout)
                .await?;
            self.serve(Request::decode(Bytes::from(frame).slice(4..), self.peer)?)
                .await?;
            if let Some(caller) = self.sasl.caller() {
                return Ok((caller, Vec::new()));
            }
        }
        Err(ConnectionError::TooManyRequests(MAX_REQUESTS))
    }

    async fn serve(&mut self, request: Request) -> Result<(), ConnectionError> {
        let format = request.format;
        let is_raw = matches!(request.body, Body::SaslHandshake(_))
            && format.version == RAW_HANDSHAKE_VERSION;
        let reply = match &request.body {
            Body::ApiVersions(request) => {
                let response = api_versions(self.api, self.peer, request, SUPPORTED_APIS);
                format.reply(response.into(), ApiVersionsResponse::encode)
            }
            Body::SaslHandshake(request) => {
                let outcome = self.sasl.handshake(&request.mechanism);
                format.reply(outcome, SaslHandshakeResponse::encode)
            }
            Body::SaslAuthenticate(request) => {
                let mut outcome = self.sasl.authenticate(&request.auth_bytes).await;
                if let Some(caller) = self.sasl.caller().filter(|_| self.slot.is_none()) {
                    *self.slot = self.slots.take(caller.holder());
                    if self.slot.is_none() {
                        outcome = refusal::of_login();
                    }
                }
                format.reply(outcome, SaslAuthenticateResponse::encode)
            }
            _ => Reply::close(),
        };
        drop(request);
        let has_response = !reply.parts.is_empty();
        self.write(reply.parts).await?;
        if reply.is_last {
            // kafka-python discards a response that arrives together with the end of the stream.
            if has_response {
                let _ = self.read(&mut [0], LINGER_TIMEOUT).await;
            }
            return Err(match self.sasl.caller() {
                Some(_) => ConnectionError::NoSlot,
                None => ConnectionError::RequestFailed,
            });
        }
        // Every mechanism succeeds or fails with its second message at the latest.
        while is_raw && self.sasl.caller().is_none() {
            self.serve_raw_message().await?;
        }
        Ok(())
    }

    /// Answers a SASL message without a header. This format cannot report errors.
    async fn serve_raw_message(&mut self) -> Result<(), ConnectionError> {
        let mut prefix = [0; 4];
        self.read(&mut prefix, self.config.request_timeout).await?;
        let (length, max) = (i32::from_be_bytes(prefix), MAX_AUTHENTICATION_BYTES);
        let bytes = usize::try_from(length).ok().filter(|bytes| *bytes <= max);
        let mut message = vec![0; bytes.ok_or(FrameError::BadLength { length, max })?];
        self.read(&mut message, self.config.request_timeout).await?;
        let Outcome::Response(response) = self.sasl.authenticate(&message).await else {
            return Err(ConnectionError::RequestFailed);
        };
        let prefix = (response.auth_bytes.len() as u32).to_be_bytes();
        self.write(vec![[&prefix[..], &response.auth_bytes].concat().into()])
            .await
    }

    async fn read(&mut self, buffer: &mut [u8], limit: Duration) -> Result<(), FrameError> {
        let read = timeout(limit, self.stream.read_exact(buffer)).await;
        read.map_err(|_| FrameError::Idle(limit))??;
        Ok(())
    }

    async fn write(&mut self, parts: Vec<Bytes>) -> Result<(), ConnectionError> {
        let writing = write_all(self.stream, parts.into(), self.config.request_timeout);
        writing.await.map_err(ConnectionError::Write)
    }
}
