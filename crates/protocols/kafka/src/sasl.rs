//! The SASL exchanges of a connection: the first one, and those that renew its session (KIP-368).

use std::{mem, sync::Arc, time::Duration};

use quipu_broker::{
    BrokerError, Reason,
    api::{Authenticator, Caller, Mechanism, SaslState, SaslStep},
};
use tokio::time::{Instant, sleep_until};

use crate::{
    error::ErrorCode,
    reply::Outcome,
    wire::messages::{
        sasl_authenticate_response::SaslAuthenticateResponse,
        sasl_handshake_response::SaslHandshakeResponse,
    },
};

/// After a handshake in this version, the SASL messages have only a length and no header.
pub(crate) const RAW_HANDSHAKE_VERSION: i16 = 0;
/// The minimum time between two renewals. An earlier one waits, because clients treat every
/// refusal as fatal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The challenge that rejects a token (RFC 7628, section 3.2.2).
const INVALID_TOKEN: &str = r#"{"status":"invalid_token"}"#;

/// The server side of SASL on one connection. Every error ends the connection.
#[derive(Debug)]
pub(crate) struct Sasl {
    authenticator: Authenticator,
    state: State,
    /// The result of the first exchange. Later ones must have the same mechanism and user.
    established: Option<(Mechanism, Arc<Caller>)>,
    next_renewal: Instant,
}

#[derive(Debug)]
enum State {
    Idle,
    Exchanging(Mechanism, SaslState),
    /// The client must acknowledge [`INVALID_TOKEN`] before it gets this error message.
    TokenRejected(String),
}

impl Sasl {
    pub(crate) fn new(authenticator: Authenticator) -> Self {
        Self {
            authenticator,
            state: State::Idle,
            established: None,
            next_renewal: Instant::now(),
        }
    }

    /// Returns the client once an exchange has succeeded.
    pub(crate) fn caller(&self) -> Option<Arc<Caller>> {
        self.established
            .as_ref()
            .map(|(_, caller)| Arc::clone(caller))
    }

    /// Authenticates a client that does not use SASL.
    ///
    /// # Errors
    /// Returns an error if the client has started an exchange, or lacks a required certificate.
    pub(crate) fn skip(&self) -> Result<Arc<Caller>, BrokerError> {
        match self.state {
            State::Idle => self.authenticator.without_credentials(),
            _ => Err(BrokerError::new(
                Reason::Unauthenticated,
                "the client sent a request before its SASL exchange was complete",
            )),
        }
    }

    /// Starts an exchange.
    pub(crate) fn handshake(&mut self, name: &str) -> Outcome<SaslHandshakeResponse> {
        let offered = self.authenticator.mechanisms();
        let error = match (
            &self.state,
            offered.into_iter().find(|it| it.name() == name),
        ) {
            (State::Idle, Some(mechanism)) => {
                self.state = State::Exchanging(mechanism, SaslState::Started(mechanism));
                ErrorCode::None
            }
            (State::Idle, None) => ErrorCode::UnsupportedSaslMechanism,
            _ => ErrorCode::IllegalSaslState,
        };
        self.handshake_response(error)
    }

    /// Starts an exchange on a connection that has a session. That session may have ended.
    pub(crate) async fn renew(
        &mut self,
        name: &str,
        version: i16,
    ) -> Outcome<SaslHandshakeResponse> {
        if self.established.is_none() || version == RAW_HANDSHAKE_VERSION {
            return self.handshake_response(ErrorCode::IllegalSaslState);
        }
        sleep_until(self.next_renewal).await;
        self.next_renewal = Instant::now() + RENEWAL_INTERVAL;
        self.handshake(name)
    }

    fn handshake_response(&self, error: ErrorCode) -> Outcome<SaslHandshakeResponse> {
        // Some clients search the list for their mechanism even after a success.
        let offered = self.authenticator.mechanisms().into_iter();
        let response = SaslHandshakeResponse {
            error_code: error.code(),
            mechanisms: offered.map(|it| it.name().into()).collect(),
        };
        match error {
            ErrorCode::None => Outcome::Response(response),
            _ => Outcome::LastResponse(response),
        }
    }

    /// Processes the client's next message of the exchange.
    pub(crate) async fn authenticate(
        &mut self,
        message: &[u8],
    ) -> Outcome<SaslAuthenticateResponse> {
        let (mechanism, state) = match mem::replace(&mut self.state, State::Idle) {
            State::Exchanging(mechanism, state) => (mechanism, state),
            State::TokenRejected(message) => return failure(message),
            State::Idle => {
                let message = "no SASL exchange is in progress: send SaslHandshake first";
                return last_response(ErrorCode::IllegalSaslState, message.to_owned());
            }
        };
        if let Some((first, _)) = self.established
            && first != mechanism
        {
            let first = first.name();
            return failure(format!(
                "the connection uses {first}: open a new one for another mechanism"
            ));
        }
        match self.authenticator.sasl(state, message).await {
            Ok(SaslStep::Continue { reply, state }) => {
                self.state = State::Exchanging(mechanism, state);
                success(reply, None)
            }
            Ok(SaslStep::Done { reply, caller }) => {
                let first = || (mechanism, Arc::clone(&caller));
                match self.established.get_or_insert_with(first).1.renew(&caller) {
                    Ok(()) => success(reply, caller.lifetime()),
                    Err(error) => failure(error.message),
                }
            }
            // Clients give up after any error code here, but they retry after a closed connection.
            Err(error) if error.reason != Reason::Unauthenticated => {
                tracing::debug!(%error, "a Kafka client must retry its authentication");
                Outcome::Close
            }
            Err(error) if mechanism == Mechanism::OAuthBearer => {
                self.state = State::TokenRejected(error.message);
                success(INVALID_TOKEN.to_owned(), None)
            }
            Err(error) => failure(error.message),
        }
    }
}

fn success(reply: String, lifetime: Option<Duration>) -> Outcome<SaslAuthenticateResponse> {
    Outcome::Response(SaslAuthenticateResponse {
        auth_bytes: reply.into(),
        session_lifetime_ms: lifetime_ms(lifetime),
        ..SaslAuthenticateResponse::default()
    })
}

/// Converts a lifetime. 0 means that the session never expires. The upper limit of about 25 days
/// prevents overflows in the timers of clients.
fn lifetime_ms(lifetime: Option<Duration>) -> i64 {
    lifetime.map_or(0, |it| it.as_millis().clamp(1, i32::MAX as u128) as i64)
}

fn failure(message: String) -> Outcome<SaslAuthenticateResponse> {
    last_response(ErrorCode::SaslAuthenticationFailed, message)
}

fn last_response(error: ErrorCode, message: String) -> Outcome<SaslAuthenticateResponse> {
    Outcome::LastResponse(SaslAuthenticateResponse {
        error_code: error.code(),
        error_message: Some(message.into()),
        ..SaslAuthenticateResponse::default()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::lifetime_ms;

    #[test]
    fn only_unlimited_sessions_have_lifetime_zero() {
        let lifetimes = [None, Some(Duration::ZERO), Some(Duration::MAX)];
        assert_eq!(lifetimes.map(lifetime_ms), [0, 1, i32::MAX.into()]);
    }
}
