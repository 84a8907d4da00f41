//! Sends authenticated requests to a REST catalog.

use std::{
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use object_store::{aws::AwsAuthorizer, client::HttpRequestBody};
use quipu_bucket::AwsIdentity;
use quipu_options::{CatalogArgs, files};
use reqwest::{Client, Request, Url, redirect::Policy};
use secrecy::ExposeSecret;
use serde_json::Value;
use tokio::{
    sync::Mutex,
    time::{Instant, sleep},
};

use crate::transient::Transient;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The metadata of a table has all its snapshots.
const MAX_RESPONSE_BYTES: usize = 256 << 20;
const MAX_MESSAGE_CHARS: usize = 300;
/// The specification's status for a token that has expired.
const AUTHENTICATION_TIMEOUT: u16 = 419;
/// The lifetime of a token whose answer names none.
const USUAL_TOKEN_SECONDS: u64 = 3600;

const DELEGATION: HeaderName = HeaderName::from_static("x-iceberg-access-delegation");
const MAX_RETRIES: u32 = 4;
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(60);

pub(super) struct Session {
    http: Client,
    /// Those of `--catalog-header`. An empty one is not sent.
    headers: HeaderMap,
    /// Whether requests ask for credentials for the files. Some catalogs refuse such requests.
    asks_for_credentials: AtomicBool,
    login: Login,
}

enum Login {
    None,
    Token(PathBuf),
    OAuth(Box<OAuth>),
    Aws {
        identity: AwsIdentity,
        service: String,
        region: String,
    },
}

struct OAuth {
    url: Url,
    credential_file: PathBuf,
    scope: String,
    /// The header, and the time at which it is renewed.
    token: Mutex<Option<(HeaderValue, Instant)>>,
}

pub(super) struct Answer {
    pub(super) status: StatusCode,
    pub(super) body: Vec<u8>,
    retry_after: Option<Duration>,
}

impl Answer {
    /// Returns the error for an answer that the caller does not expect.
    pub(super) fn error(&self) -> anyhow::Error {
        let body: Value = serde_json::from_slice(&self.body).unwrap_or_default();
        let texts = [&body["error"]["message"], &body["message"], &body["error"]];
        let message = texts
            .into_iter()
            .find_map(Value::as_str)
            .unwrap_or_default();
        let message: String = message.chars().take(MAX_MESSAGE_CHARS).collect();
        let problem = format!("it answers {} {message:?}", self.status);
        match self.status.as_u16() {
            408 | 429 | 500.. => Transient(problem).into(),
            401 | 403 | AUTHENTICATION_TIMEOUT => {
                anyhow!("{problem}: check the credentials for the catalog, and their rights")
            }
            _ => anyhow!("{problem}: check --catalog, --warehouse and the name of the table"),
        }
    }
}

/// Parses the URL of an option without repeating it, because it can have a password.
pub(super) fn parse_url(text: &str, option: &str) -> Result<Url> {
    let url = Url::parse(text.trim()).ok();
    let url = url.filter(|it| matches!(it.scheme(), "http" | "https"));
    let url = url.with_context(|| format!("{option} is not a URL: use https://HOST/PATH"))?;
    ensure!(
        url.username().is_empty() && url.password().is_none(),
        "{option} takes no credentials: use --catalog-token-file or --catalog-credential-file"
    );
    Ok(url)
}

impl Session {
    /// `token_url` is the catalog's own endpoint for tokens.
    pub(super) fn new(args: &CatalogArgs, token_url: Url) -> Result<Self> {
        // A redirect could send the credentials to another host.
        let builder = || {
            Client::builder()
                .timeout(REQUEST_TIMEOUT)
                .redirect(Policy::none())
        };
        // The library needs CA certificates, unless it is told to trust no server.
        let http = builder()
            .build()
            .or_else(|_| builder().tls_certs_only([]).build())?;
        let login = if let Some(file) = &args.catalog_token_file {
            Login::Token(file.clone())
        } else if let Some(file) = &args.catalog_credential_file {
            let url = args.catalog_oauth_url.as_deref();
            Login::OAuth(Box::new(OAuth {
                url: url.map_or(Ok(token_url), |it| parse_url(it, "--catalog-oauth-url"))?,
                credential_file: file.clone(),
                scope: args.catalog_scope.clone(),
                token: Mutex::default(),
            }))
        } else if let Some(service) = args.catalog_sigv4.clone() {
            let region = std::env::var("AWS_REGION").context("--catalog-sigv4 needs AWS_REGION")?;
            let region = region.trim().to_owned();
            let identity = AwsIdentity::new(None, &region);
            Login::Aws {
                identity,
                service,
                region,
            }
        } else {
            Login::None
        };
        let headers = args.catalog_header.iter().map(|it| parse_header(it));
        let headers: HeaderMap = headers.collect::<Result<_>>()?;
        let asks_for_credentials = AtomicBool::new(!headers.contains_key(DELEGATION));
        Ok(Self {
            http,
            headers,
            asks_for_credentials,
            login,
        })
    }

    /// Repeats a change only if the catalog has refused it, so it happens at most once.
    pub(super) async fn send(&self, url: Url, body: Option<&Value>) -> Result<Answer> {
        let (answer, asks) = (
            self.send_patiently(&url, body).await?,
            &self.asks_for_credentials,
        );
        if answer.status != StatusCode::BAD_REQUEST || !asks.swap(false, Ordering::Relaxed) {
            return Ok(answer);
        }
        // The request can have had another fault.
        let plain = self.send_patiently(&url, body).await;
        let has_helped = plain.as_ref().is_ok_and(|it| it.status != answer.status);
        asks.store(!has_helped, Ordering::Relaxed);
        plain
    }

    async fn send_patiently(&self, url: &Url, body: Option<&Value>) -> Result<Answer> {
        for retry in 0..MAX_RETRIES {
            let answer = self.send_logged_in(url, body).await?;
            let is_busy = answer.status == StatusCode::TOO_MANY_REQUESTS
                || (body.is_none() && answer.status.is_server_error());
            if !is_busy {
                return Ok(answer);
            }
            let pause = answer.retry_after.unwrap_or(FIRST_PAUSE * (1 << retry));
            sleep(pause.min(MAX_PAUSE)).await;
        }
        self.send_logged_in(url, body).await
    }

    async fn send_logged_in(&self, url: &Url, body: Option<&Value>) -> Result<Answer> {
        let answer = self.send_once(url, body).await?;
        match (&self.login, answer.status.as_u16()) {
            (Login::OAuth(oauth), 401 | AUTHENTICATION_TIMEOUT) => {
                *oauth.token.lock().await = None;
                self.send_once(url, body).await
            }
            _ => Ok(answer),
        }
    }

    async fn send_once(&self, url: &Url, body: Option<&Value>) -> Result<Answer> {
        let bytes = Bytes::from(body.map(Value::to_string).unwrap_or_default());
        let mut request = http::Request::builder()
            .method(if body.is_some() {
                Method::POST
            } else {
                Method::GET
            })
            .uri(url.as_str())
            .header(header::CONTENT_TYPE, "application/json")
            .body(HttpRequestBody::from(bytes.clone()))?;
        let headers = request.headers_mut();
        if self.asks_for_credentials.load(Ordering::Relaxed) {
            headers.insert(DELEGATION, HeaderValue::from_static("vended-credentials"));
        }
        let given = self.headers.iter().filter(|it| !it.1.is_empty());
        headers.extend(given.map(|(name, value)| (name.clone(), value.clone())));
        let token = match &self.login {
            Login::None => None,
            Login::Token(file) => Some(bearer(files::read_password(file)?.expose_secret())?),
            Login::OAuth(oauth) => Some(oauth.token(&self.http).await?),
            Login::Aws {
                identity,
                service,
                region,
            } => {
                let missing =
                    |cause| Transient(format!("there are no credentials for AWS: {cause}"));
                let credential = identity.credential().await.map_err(missing)?;
                AwsAuthorizer::new(&credential, service, region)
                    .try_authorize(&mut request, None)?;
                None
            }
        };
        request
            .headers_mut()
            .extend(token.map(|it| (header::AUTHORIZATION, it)));
        execute(&self.http, request.map(|_| bytes).try_into()?).await
    }
}

impl OAuth {
    async fn token(&self, http: &Client) -> Result<HeaderValue> {
        let (mut cached, asked) = (self.token.lock().await, Instant::now());
        if let Some((token, _)) = cached.as_ref().filter(|it| asked < it.1) {
            return Ok(token.clone());
        }
        let answer = execute(http, self.request(http)?).await;
        let answer = answer.and_then(|it| {
            if it.status.is_success() {
                Ok(it)
            } else {
                Err(it.error())
            }
        });
        let body = answer
            .context("cannot get a token with --catalog-credential-file")?
            .body;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        let Some(token) = body["access_token"].as_str() else {
            bail!(
                "the answer of the endpoint for tokens has no access_token: check --catalog-oauth-url"
            );
        };
        let seconds = body["expires_in"]
            .as_u64()
            .unwrap_or(USUAL_TOKEN_SECONDS)
            .min(USUAL_TOKEN_SECONDS);
        Ok(cached
            .insert((bearer(token)?, asked + Duration::from_secs(seconds) / 2))
            .0
            .clone())
    }

    fn request(&self, http: &Client) -> Result<Request> {
        let credential = files::read_password(&self.credential_file)?;
        let (id, secret) = (credential.expose_secret().split_once(':'))
            .context("--catalog-credential-file must have CLIENT_ID:SECRET")?;
        let form = url::form_urlencoded::Serializer::new(String::new())
            .extend_pairs([("grant_type", "client_credentials"), ("scope", &self.scope)])
            .extend_pairs([("client_id", id.trim()), ("client_secret", secret.trim())])
            .finish();
        let request = http
            .post(self.url.clone())
            .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
        Ok(request.body(form).build()?)
    }
}

/// The error does not repeat the text, which can be a secret.
fn parse_header(text: &str) -> Result<(HeaderName, HeaderValue)> {
    let parts = text
        .split_once(':')
        .and_then(|(name, value)| Some((name.trim().parse().ok()?, value.trim().parse().ok()?)));
    let (name, mut value): (_, HeaderValue) =
        parts.context("--catalog-header must be NAME:VALUE")?;
    value.set_sensitive(true);
    Ok((name, value))
}

fn bearer(token: &str) -> Result<HeaderValue> {
    let value = HeaderValue::try_from(format!("Bearer {}", token.trim()));
    let mut value = value.context("the token for the catalog has an invalid character")?;
    value.set_sensitive(true);
    Ok(value)
}

async fn execute(http: &Client, request: Request) -> Result<Answer> {
    let failed =
        |error: reqwest::Error| Transient(format!("{:#}", anyhow::Error::new(error.without_url())));
    let (mut response, mut body) = (http.execute(request).await.map_err(failed)?, Vec::new());
    while let Some(chunk) = response.chunk().await.map_err(failed)? {
        body.extend_from_slice(&chunk);
        ensure!(
            body.len() <= MAX_RESPONSE_BYTES,
            "its answer exceeds 256 MiB: expire the old snapshots of the table"
        );
    }
    let status = response.status();
    let seconds = response.headers().get(header::RETRY_AFTER);
    let seconds = seconds.and_then(|it| it.to_str().ok()?.trim().parse().ok());
    Ok(Answer {
        status,
        body,
        retry_after: seconds.map(Duration::from_secs),
    })
}
