//! Gets tokens with OAuth's grant of client credentials (RFC 6749, section 4.4).

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use quipu_auth::SecretString;
use quipu_broker::mirror::MirrorAccess;
use quipu_transport::tls::{HttpEndpoint, HttpUrl};
use serde_json::Value;
use tokio::{sync::Mutex, time::Instant};

use super::errors::{Result, refused, unavailable};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');
/// It leaves a login the time for its other steps.
const TIMEOUT: Duration = Duration::from_secs(8);
/// The lifetime of a token whose answer names none.
const DEFAULT_LIFETIME_SECONDS: u64 = 60;
const MAX_LIFETIME_SECONDS: u64 = 86_400;
/// The errors that RFC 6749 defines. Other text of the server could repeat the secret.
const ERRORS: [&str; 6] = [
    "invalid_client",
    "invalid_grant",
    "invalid_request",
    "invalid_scope",
    "unauthorized_client",
    "unsupported_grant_type",
];

pub(super) fn escaped(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, RESERVED)
}

#[derive(Debug)]
pub(super) struct TokenClient {
    endpoint: HttpEndpoint,
    headers: HeaderMap,
    body: Bytes,
    /// A token, and the time from which a new connection needs another. Logins share one request.
    last: Mutex<Option<(SecretString, Instant)>>,
}

impl TokenClient {
    pub(super) fn new(access: &MirrorAccess, id: &str, secret: &str) -> Result<Self> {
        let url = access.token_url.parse::<HttpUrl>();
        let url =
            url.map_err(|it| refused(format!("OAUTHBEARER needs --source-token-url, and {it}")))?;
        let basic = BASE64_STANDARD.encode(format!("{}:{}", escaped(id), escaped(secret)));
        let mut login = HeaderValue::try_from(format!("Basic {basic}"))
            .map_err(|_| refused("the client's id or secret does not fit into a header"))?;
        login.set_sensitive(true);
        let form = HeaderValue::from_static("application/x-www-form-urlencoded");
        let mut body = "grant_type=client_credentials".to_owned();
        if !access.scope.is_empty() {
            body += &format!("&scope={}", escaped(&access.scope));
        }
        Ok(Self {
            endpoint: HttpEndpoint::new(url, None),
            headers: HeaderMap::from_iter([
                (header::AUTHORIZATION, login),
                (header::CONTENT_TYPE, form),
                (header::ACCEPT, HeaderValue::from_static("application/json")),
            ]),
            body: body.into(),
            last: Mutex::default(),
        })
    }

    pub(super) async fn token(&self) -> Result<SecretString> {
        let (mut last, now) = (self.last.lock().await, Instant::now());
        if let Some((token, _)) = last.as_ref().filter(|it| now < it.1) {
            return Ok(token.clone());
        }
        let (token, lifetime) = self.request().await?;
        Ok(last.insert((token, now + lifetime / 2)).0.clone())
    }

    pub(super) async fn forget_token(&self) {
        *self.last.lock().await = None;
    }

    async fn request(&self) -> Result<(SecretString, Duration)> {
        let answer = self.endpoint.ask(&self.headers, &self.body, TIMEOUT).await;
        let (status, body) = answer.map_err(|error| {
            unavailable(format!(
                "the server at --source-token-url does not answer ({error})"
            ))
        })?;
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(unavailable(format!(
                "the server at --source-token-url answers with status {status}: try again"
            )));
        }
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        let is_token = |it: &&str| !it.is_empty() && it.bytes().all(|it| it.is_ascii_graphic());
        let token = json["access_token"].as_str().filter(is_token);
        let Some(token) = token.filter(|_| status.is_success()) else {
            let error = ERRORS.into_iter().find(|it| json["error"] == *it);
            return Err(refused(format!(
                "the server at --source-token-url answers with status {status} and {}: check the URL, the client's id and secret, and the scope",
                error.unwrap_or("no token")
            )));
        };
        // Some servers send the number as text.
        let seconds = &json["expires_in"];
        let seconds = seconds.as_u64().or_else(|| seconds.as_str()?.parse().ok());
        let seconds = seconds.unwrap_or(DEFAULT_LIFETIME_SECONDS);
        Ok((
            token.into(),
            Duration::from_secs(seconds.min(MAX_LIFETIME_SECONDS)),
        ))
    }
}
