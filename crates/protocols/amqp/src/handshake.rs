//! Authenticates a client and agrees on the limits of its connection.

use std::{io, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use quipu_broker::{
    BrokerError, Reason,
    api::{
        Authenticator, Caller, Origin,
        amqp::{Refusal, Table, TableWriter, Value},
    },
};
use quipu_transport::{ConnectionSlot, Stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::{
    error::{Code, Error},
    link::{Link, Shared, Terms},
    wire::{Arguments, Frame, Method, PROTOCOL_HEADER, Reply, decode},
};

/// The limits are RabbitMQ's.
const CHANNEL_MAX: u16 = 2047;
const FRAME_MAX: u32 = 128 << 10;
const HEARTBEAT_SECONDS: u16 = 60;
const MIN_FRAME_MAX: u32 = 4096;
/// The limit before the client has authenticated. It has room for a token.
const FIRST_FRAME_MAX: usize = 16 << 10;
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a new connection waits for the links of a node that is cut off. Some clients give each
/// step of the handshake only five seconds.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(3);
const START_OK: (u16, u16) = (10, 11);
const OPEN: (u16, u16) = (10, 40);
const CAPABILITIES: [&str; 8] = [
    "publisher_confirms",
    "exchange_exchange_bindings",
    "basic.nack",
    "consumer_cancel_notify",
    "connection.blocked",
    "authentication_failure_close",
    "per_consumer_qos",
    "direct_reply_to",
];

/// The reason why a connection ends.
#[derive(Debug)]
pub(crate) enum End {
    /// The socket has failed or closed, or the client is silent.
    Lost,
    /// The client has sent `connection.close`.
    Closed,
    Failed(Error),
}

impl From<io::Error> for End {
    fn from(_: io::Error) -> Self {
        Self::Lost
    }
}

impl From<Error> for End {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

pub(crate) struct Handshake<'a> {
    pub(crate) stream: &'a mut Stream,
    pub(crate) buffer: &'a mut BytesMut,
}

impl Handshake<'_> {
    pub(crate) async fn send(
        &mut self,
        reply: Reply,
        arguments: impl FnOnce(Arguments<'_>) -> Arguments<'_>,
    ) -> io::Result<()> {
        let mut frame = BytesMut::new();
        reply.put(&mut frame, 0, arguments);
        self.stream.write_all(&frame).await?;
        self.stream.flush().await
    }

    async fn receive(&mut self) -> Result<Method, End> {
        loop {
            match decode(self.buffer, FIRST_FRAME_MAX)? {
                Some((0, Frame::Method(_, Method::Close), _)) => return Err(End::Closed),
                Some((0, Frame::Method(_, method), _)) => return Ok(method),
                Some((0, Frame::Heartbeat, _)) => {}
                Some(_) => return Err(out_of_order()),
                None => {
                    self.buffer.reserve(1024);
                    if self.stream.read_buf(self.buffer).await? == 0 {
                        return Err(End::Lost);
                    }
                }
            }
        }
    }

    /// Returns the open connection. A secure node fills `slot` once it knows the client.
    pub(crate) async fn run(
        &mut self,
        shared: &Arc<Shared>,
        origin: Origin,
        slot: &mut Option<ConnectionSlot>,
    ) -> Result<Link, End> {
        let mut header = [0; 8];
        self.stream.read_exact(&mut header).await?;
        // Some clients still send the header of the draft 0-9.
        if header != *PROTOCOL_HEADER && header != *b"AMQP\x01\x01\x00\x09" {
            self.stream.write_all(PROTOCOL_HEADER).await?;
            self.stream.shutdown().await?;
            return Err(End::Lost);
        }
        // Many clients do not retry a connection that the broker has refused.
        while !shared.api.is_ready() {
            tokio::time::sleep(READY_POLL_INTERVAL).await;
        }
        let mechanisms = if origin.certificate.is_some() {
            "PLAIN AMQPLAIN EXTERNAL"
        } else {
            "PLAIN AMQPLAIN"
        };
        self.send(Reply::START, |it| {
            it.short(9)
                .blob(server_properties().bytes())
                .blob(mechanisms)
                .blob("en_US")
        })
        .await?;
        let Method::StartOk {
            properties,
            mechanism,
            response,
        } = self.receive().await?
        else {
            return Err(out_of_order());
        };
        let authenticator = shared.api.authenticator(origin);
        let plain = to_plain(&mechanism, response);
        let caller = log_in(shared, &authenticator, &mechanism, &plain)
            .await
            .map_err(|error| refused_login(&mechanism, error))?;
        if slot.is_none() {
            *slot = Some(shared.slots.take(caller.holder()).ok_or_else(|| {
                Code::NotAllowed
                    .error("the node has too many connections: retry, or use another node")
            })?);
            self.stream.pending().authenticated();
        }
        let user = match shared.api.is_secure() {
            true => caller.principal().name().as_bytes(),
            false => plain.split(|it| *it == 0).nth(1).unwrap_or_default(),
        };
        let terms = self.agree(&properties, user.to_vec()).await?;
        // No queue works without a quorum, and clients take the first address that accepts them.
        if let Some(reason) = shared.api.stays_cut_off(CUT_OFF_TIMEOUT).await {
            return Err(Code::ConnectionForced.error(reason).during(OPEN).into());
        }
        let name = properties.get("connection_name");
        let session = shared
            .api
            .session(caller, name.as_ref().and_then(client_id).unwrap_or(""));
        session.amqp(&terms.vhost).open().await.map_err(|error| {
            let code = if error.refusal == Refusal::NotFound {
                Code::NotAllowed
            } else {
                Code::InternalError
            };
            code.error(error.message).during(OPEN)
        })?;
        self.send(Reply::OPEN_OK, |it| it.text("")).await?;
        Ok(Link::new(Arc::clone(shared), session, terms))
    }

    async fn agree(&mut self, properties: &Table, user: Vec<u8>) -> Result<Terms, End> {
        self.send(Reply::TUNE, |it| {
            it.short(CHANNEL_MAX)
                .long(FRAME_MAX.into())
                .short(HEARTBEAT_SECONDS)
        })
        .await?;
        let Method::TuneOk {
            channel_max,
            frame_max,
            heartbeat,
        } = self.receive().await?
        else {
            return Err(out_of_order());
        };
        let frame_max = if frame_max == 0 { FRAME_MAX } else { frame_max };
        if !(MIN_FRAME_MAX..=FRAME_MAX).contains(&frame_max) || channel_max > CHANNEL_MAX {
            let message = format!(
                "negotiated frame_max = {frame_max} or channel_max = {channel_max} is out of range: use {MIN_FRAME_MAX} to {FRAME_MAX}, and at most {CHANNEL_MAX}"
            );
            return Err(Code::NotAllowed.error(message).into());
        }
        let Method::Open { vhost } = self.receive().await? else {
            return Err(out_of_order());
        };
        let capabilities = properties
            .get("capabilities")
            .and_then(|it| it.as_table())
            .unwrap_or_default();
        let knows = |name| capabilities.get(name).and_then(|it| it.as_boolean()) == Some(true);
        Ok(Terms {
            vhost,
            user,
            channel_max: if channel_max == 0 {
                CHANNEL_MAX
            } else {
                channel_max
            },
            frame_max: frame_max as usize,
            heartbeat: (heartbeat > 0).then(|| Duration::from_secs(heartbeat.into())),
            knows_cancel: knows("consumer_cancel_notify"),
            knows_blocked: knows("connection.blocked"),
            changes_prefetch: properties.get("product") == Some(Value::text("py-amqp")),
        })
    }
}

fn out_of_order() -> End {
    Code::CommandInvalid
        .error("expected the next method of the connection's handshake")
        .into()
}

/// The name of a connection selects the client's quota, and appears in metrics.
fn client_id(name: &Value) -> Option<&str> {
    name.as_text()
        .filter(|it| it.len() <= u8::MAX.into() && !it.contains(char::is_control))
}

fn server_properties() -> Table {
    let capabilities = CAPABILITIES
        .iter()
        .fold(TableWriter::default(), |table, name| {
            table.with(name, &Value::boolean(true))
        });
    TableWriter::default()
        .with("capabilities", &Value::table(capabilities.finish()))
        .with("product", &Value::text("Quipu"))
        .with("version", &Value::text(env!("CARGO_PKG_VERSION")))
        .with("platform", &Value::text("Rust"))
        .finish()
}

/// Returns the response in the form of PLAIN.
fn to_plain(mechanism: &str, response: Bytes) -> Vec<u8> {
    if mechanism != "AMQPLAIN" {
        return response.to_vec();
    }
    let fields = Table::parse(response).unwrap_or_default();
    let field = |name| {
        fields
            .get(name)
            .and_then(|it| it.as_bytes().cloned())
            .unwrap_or_default()
    };
    [&[][..], &field("LOGIN"), &field("PASSWORD")].join(&0)
}

/// An insecure node accepts any credentials.
async fn log_in(
    shared: &Shared,
    authenticator: &Authenticator,
    mechanism: &str,
    plain: &[u8],
) -> Result<Arc<Caller>, BrokerError> {
    let unknown = || BrokerError::new(Reason::Unauthenticated, "use PLAIN, AMQPLAIN or EXTERNAL");
    if !shared.api.is_secure() || mechanism == "EXTERNAL" {
        return authenticator.without_credentials();
    }
    if !["PLAIN", "AMQPLAIN"].contains(&mechanism) {
        return Err(unknown());
    }
    authenticator.with_plain(plain).await
}

fn refused_login(mechanism: &str, error: BrokerError) -> Error {
    let code = if error.reason.is_retryable() {
        Code::InternalError
    } else {
        Code::AccessRefused
    };
    code.error(format!(
        "Login was refused using authentication mechanism {mechanism:.20}: {}",
        error.message
    ))
    .during(START_OK)
}
