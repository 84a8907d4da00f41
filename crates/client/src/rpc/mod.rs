//! Unary calls whose messages are bytes.
//!
//! A generated client compiles tonic's whole call path for each method, and again in each crate
//! that awaits it. Here a request is encoded first, so all methods share one path and one set of
//! retry loops. Streams without record batches use the generated clients.

pub(crate) mod bundles;
mod chunks;
pub(crate) mod log_streams;
mod methods;

use std::sync::atomic::{AtomicU32, Ordering};

use bytes::{Buf, BufMut, Bytes};
use http::uri::PathAndQuery;
pub(crate) use methods::{
    access, admin, amqp, dead_letters, groups, log, mirrors, monitor, operations, plans, queue,
    records, repairs, schemas, transactions,
};
use prost::DecodeError;
use tonic::{
    Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use crate::{
    broker_channel::BrokerChannel,
    error::{Error, Result},
};

/// The largest response lists 10,000 users with 64 roles of 255 bytes each.
const MAX_RESPONSE_BYTES: usize = 192 << 20;

/// A unary method with the request `Q` and the response `R`.
pub(crate) struct Method<Q, R> {
    path: &'static str,
    encode: fn(&Q) -> Vec<u8>,
    decode: fn(Bytes) -> Result<R, DecodeError>,
}

impl<Q, R> Method<Q, R> {
    pub(crate) fn with(&self, request: &Q) -> Call<R> {
        Call {
            encoded: EncodedCall {
                path: self.path,
                request: (self.encode)(request).into(),
                attempts: AtomicU32::new(0),
            },
            decode: self.decode,
        }
    }
}

/// A request whose response is an `R`. It can be sent several times.
pub(crate) struct Call<R> {
    encoded: EncodedCall,
    decode: fn(Bytes) -> Result<R, DecodeError>,
}

impl<R> Call<R> {
    pub(crate) fn encoded(&self) -> &EncodedCall {
        &self.encoded
    }

    /// Returns how often the request has been sent.
    pub(crate) fn attempts(&self) -> u32 {
        self.encoded.attempts.load(Ordering::Relaxed)
    }

    pub(crate) fn decode(&self, response: Bytes) -> Result<R> {
        (self.decode)(response).map_err(|error| self.encoded.undecodable(&error))
    }
}

/// The part of a [`Call`] that does not depend on the types of its messages.
pub(crate) struct EncodedCall {
    path: &'static str,
    request: Bytes,
    attempts: AtomicU32,
}

impl EncodedCall {
    /// Sends the request once, with the metadata of `envelope`.
    pub(crate) async fn send(
        &self,
        channel: BrokerChannel,
        envelope: Request<()>,
    ) -> Result<Bytes, Status> {
        self.attempts.fetch_add(1, Ordering::Relaxed);
        let request = envelope.map(|()| self.request.clone());
        // A `BrokerChannel` is always ready.
        let mut client = Grpc::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        let path = PathAndQuery::from_static(self.path);
        Ok(client.unary(request, path, Verbatim).await?.into_inner())
    }

    /// The broker has handled the request, so it may have taken effect.
    fn undecodable(&self, error: &DecodeError) -> Error {
        let path = self.path;
        Error::malformed(format_args!("the response to {path} is invalid: {error}"))
            .into_indefinite()
    }
}

/// Passes encoded messages through.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
