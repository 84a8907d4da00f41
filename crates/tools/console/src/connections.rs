//! The connections to the cluster: one for each `Authorization` header.

use std::{collections::VecDeque, convert::Infallible, future::ready, sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use futures::future::BoxFuture;
use http::HeaderValue;
use parking_lot::Mutex;
use quipu_client::{Client, ClientConfig, Credentials, Producer, ProducerConfig, SecretString};
use tokio::sync::OnceCell;

use crate::error::{Error, Result};

const CLIENT_ID: &str = "quipu-console";
const MAX_CONNECTIONS: usize = 32;
/// A visitor prefers an error to a page that does not load.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);
const PRODUCER_BUFFER_BYTES: usize = 8 << 20;

#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) client: Client,
    authorization: Option<HeaderValue>,
    producer: OnceCell<Producer>,
}

impl Connection {
    pub(crate) async fn producer(&self) -> Result<&Producer> {
        let config = ProducerConfig {
            buffer_bytes: PRODUCER_BUFFER_BYTES,
            delivery_timeout: DELIVERY_TIMEOUT,
            ..ProducerConfig::default()
        };
        let start = || self.client.producer(config);
        Ok(self.producer.get_or_try_init(start).await?)
    }
}

/// The most recently used connection is the last one.
#[derive(Debug, Default)]
pub(crate) struct Connections(Mutex<VecDeque<Arc<Connection>>>);

impl Connections {
    pub(crate) fn get<'a>(
        &'a self,
        cluster: &'a ClientConfig,
        authorization: Option<&'a HeaderValue>,
    ) -> BoxFuture<'a, Result<Arc<Connection>>> {
        Box::pin(async move {
            // An insecure cluster has no users. The header may be meant for a proxy.
            let authorization = authorization.filter(|_| cluster.tls.is_some());
            if let Some(known) = self.find(authorization) {
                return Ok(known);
            }
            let client = Client::connect(ClientConfig {
                client_id: CLIENT_ID.to_owned(),
                request_timeout: REQUEST_TIMEOUT,
                credentials: authorization.map(credentials).transpose()?,
                ..cluster.clone()
            });
            let connection = Arc::new(Connection {
                client: client.await?,
                authorization: authorization.cloned().map(|mut header| {
                    header.set_sensitive(true);
                    header
                }),
                producer: OnceCell::new(),
            });
            let mut all = self.0.lock();
            all.retain(|other| other.authorization != connection.authorization);
            if all.len() == MAX_CONNECTIONS {
                all.pop_front();
            }
            all.push_back(Arc::clone(&connection));
            Ok(connection)
        })
    }

    fn find(&self, authorization: Option<&HeaderValue>) -> Option<Arc<Connection>> {
        let mut all = self.0.lock();
        let mut headers = all.iter().map(|known| known.authorization.as_ref());
        let index = headers.position(|header| header == authorization)?;
        let connection = all.remove(index)?;
        all.push_back(Arc::clone(&connection));
        Some(connection)
    }
}

fn credentials(header: &HeaderValue) -> Result<Credentials> {
    let parse = || {
        let (scheme, value) = header.to_str().ok()?.split_once(' ')?;
        if scheme.eq_ignore_ascii_case("bearer") {
            let token = SecretString::from(value.trim());
            let provider = move || ready(Ok::<_, Infallible>(token.clone()));
            return Some(Credentials::token_provider(provider));
        }
        let login = String::from_utf8(BASE64_STANDARD.decode(value.trim()).ok()?).ok()?;
        let (user, password) = login.split_once(':')?;
        Some(Credentials::password(user, password))
    };
    parse()
        .ok_or_else(|| Error::invalid("the Authorization header is invalid: use Basic or Bearer"))
}
