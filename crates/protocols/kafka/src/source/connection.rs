//! A connection to a broker of the source, with one request at a time.

use std::{fmt, io, time::Duration};

use bytes::{BufMut, Bytes};
use quipu_broker::mirror::{Answer, SourceError};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::{Instant, timeout},
};

use super::{
    codec::{self, Request},
    errors::{Result, check, malformed, refused, unavailable},
};
use crate::wire::{
    Reader,
    messages::{api_versions_request::ApiVersionsRequest, api_versions_response::ApiVersion},
};

/// How long a broker may send nothing. A large answer on a slow link takes longer as a whole.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(600);
/// The limit for answers without records.
const MAX_ANSWER_BYTES: usize = 32 << 20;

pub(super) trait Io: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Io for T {}

/// What a request allows its answer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    pub(super) max_bytes: usize,
    /// The time for which the broker may hold the request on purpose.
    pub(super) wait: Duration,
}

/// After a failed or cancelled call, it must be dropped.
pub(super) struct Connection {
    io: Box<dyn Io>,
    pub(super) address: String,
    offered: Vec<ApiVersion>,
    correlation_id: i32,
    /// The time at which the broker wants another login (KIP-368).
    pub(super) renew_at: Option<Instant>,
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connection").field(&self.address).finish()
    }
}

impl Connection {
    /// Asks the broker for its versions.
    pub(super) async fn start(io: Box<dyn Io>, address: &str) -> Result<Self> {
        let mut connection = Self {
            io,
            address: address.to_owned(),
            offered: vec![ApiVersion {
                api_key: ApiVersionsRequest::KEY,
                ..ApiVersion::default()
            }],
            correlation_id: 0,
            renew_at: None,
        };
        let response = connection.call(&ApiVersionsRequest::default()).await?;
        check(response.error_code, "Describe", &"its versions")?;
        connection.offered = response.api_keys;
        Ok(connection)
    }

    /// Returns the last version that both sides know.
    pub(super) fn version<R: Request>(&self) -> Result<i16> {
        let (first, last) = R::USABLE.into_inner();
        let offer = self.offered.iter().find(|it| it.api_key == R::API.0);
        let offer = offer.filter(|it| it.min_version <= last && it.max_version >= first);
        offer.map(|it| it.max_version.min(last)).ok_or_else(|| {
            refused(format!(
                "{} does not offer {} in a version from {first} to {last}: use the client port of a broker with a later release of Kafka",
                self.address,
                R::NAME
            ))
        })
    }

    /// Sends a request whose answer has no records.
    pub(super) async fn call<R: Request>(&mut self, request: &R) -> Result<R::Response> {
        let limits = Limits {
            max_bytes: MAX_ANSWER_BYTES,
            wait: Duration::ZERO,
        };
        self.call_in(request, self.version::<R>()?, limits).await
    }

    pub(super) async fn call_in<R: Request>(
        &mut self,
        request: &R,
        version: i16,
        limits: Limits,
    ) -> Result<R::Response> {
        self.correlation_id = self.correlation_id % i32::MAX + 1;
        let frame = codec::encode(request, version, self.correlation_id);
        let body = self.exchange(frame, limits).await?;
        codec::decode::<R>(&mut Reader::new(body), version).map_err(|_| {
            malformed(format!(
                "{} sent a malformed answer to {} in version {version}",
                self.address,
                R::NAME
            ))
        })
    }

    fn exchange(&mut self, frame: Vec<u8>, limits: Limits) -> Answer<'_, Bytes> {
        Box::pin(async move {
            let head = within(limits.wait + SILENCE_TIMEOUT, self.send(&frame)).await;
            let head = head.map_err(|error| broken(&self.address, &error))?;
            let length = self.body_length(head, limits.max_bytes)?;
            let body = within(ANSWER_TIMEOUT, self.read_body(length)).await;
            body.map_err(|error| broken(&self.address, &error))
        })
    }

    /// Returns the length and the correlation id of the answer.
    async fn send(&mut self, frame: &[u8]) -> io::Result<(u32, i32)> {
        self.io.write_all(frame).await?;
        self.io.flush().await?;
        let length = self.io.read_u32().await?;
        // An alert of TLS ends before the correlation id.
        if let [0x15, 0x03, ..] = length.to_be_bytes() {
            let cause = "the port uses TLS: add --source-tls or --source-ca";
            return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
        }
        Ok((length, self.io.read_i32().await?))
    }

    fn body_length(&self, (length, id): (u32, i32), max_bytes: usize) -> Result<usize> {
        let address = &self.address;
        let length = (length as usize).checked_sub(size_of::<i32>());
        match length.filter(|_| id == self.correlation_id) {
            Some(length) if length <= max_bytes => Ok(length),
            Some(length) => Err(malformed(format!(
                "{address} sent an answer of {length} bytes, and the limit is {max_bytes}"
            ))),
            None => Err(malformed(format!(
                "{address} does not speak Kafka's protocol: use the port for Kafka clients"
            ))),
        }
    }

    async fn read_body(&mut self, length: usize) -> io::Result<Bytes> {
        let mut body = Vec::<u8>::with_capacity(length).limit(length);
        while body.has_remaining_mut() {
            if within(SILENCE_TIMEOUT, self.io.read_buf(&mut body)).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(body.into_inner().into())
    }
}

async fn within<T>(limit: Duration, io: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, io).await?
}

/// Describes the failure of a connection. TLS reports its refusals as invalid data.
pub(super) fn broken(address: &str, error: &io::Error) -> SourceError {
    match error.kind() {
        io::ErrorKind::InvalidData => refused(format!("cannot connect to {address}: {error}")),
        io::ErrorKind::TimedOut => unavailable(format!("{address} does not answer")),
        io::ErrorKind::UnexpectedEof => unavailable(format!("{address} closed the connection")),
        _ => unavailable(format!("the connection to {address} broke: {error}")),
    }
}
