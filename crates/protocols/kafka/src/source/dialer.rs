//! Opens connections to the source: TCP, TLS and the login.

use std::{io, sync::Arc, time::Duration};

use quipu_auth::{ExposeSecret, SecretString};
use quipu_broker::mirror::{Answer, MirrorAccess, MirrorSource, SourceErrorKind};
use quipu_transport::tls::OutsideTls;
use tokio::{
    net::TcpStream,
    sync::OnceCell,
    task::spawn_blocking,
    time::{Instant, timeout},
};

use super::{
    connection::{Connection, Io, broken},
    errors::{Result, advise, refused, unavailable},
    login::{Login, advice_for_port},
};
use crate::wire::messages::metadata_request::MetadataRequest;

/// It includes TLS and the login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct Dialer {
    /// `None` without TLS.
    pem: Option<Arc<Pem>>,
    tls: OnceCell<OutsideTls>,
    login: Option<Login>,
}

#[derive(Debug)]
struct Pem {
    ca: String,
    certificate: String,
    key: SecretString,
    pins: Vec<String>,
}

impl Dialer {
    pub(super) fn new(source: &MirrorSource, access: &MirrorAccess) -> Result<Self> {
        let pem = Pem {
            ca: source.ca_pem.clone(),
            certificate: source.certificate_pem.clone(),
            key: source.secrets.as_ref().map_or("", |it| &it.key_pem).into(),
            pins: access.pins.clone(),
        };
        let login = Login::new(source, access)?;
        // A caller who gives a certificate does not expect plaintext.
        let uses_tls = source.tls
            || !(pem.ca.is_empty() && pem.certificate.is_empty() && pem.pins.is_empty())
            || login.as_ref().is_some_and(Login::needs_tls);
        Ok(Self {
            pem: uses_tls.then(|| Arc::new(pem)),
            tls: OnceCell::new(),
            login,
        })
    }

    pub(super) fn connect<'a>(&'a self, address: &'a str) -> Answer<'a, Connection> {
        Box::pin(async move {
            timeout(CONNECT_TIMEOUT, self.log_in(address)).await.map_err(|_| {
                unavailable(format!("{address} does not answer within {CONNECT_TIMEOUT:?}: check that each node can reach it"))
            })?
        })
    }

    /// Logs in again if the broker would soon close the connection.
    pub(super) fn renew<'a>(&'a self, connection: &'a mut Connection) -> Answer<'a, ()> {
        Box::pin(async move {
            match (&self.login, connection.renew_at) {
                (Some(login), Some(at)) if at <= Instant::now() => login.perform(connection).await,
                _ => Ok(()),
            }
        })
    }

    async fn log_in(&self, address: &str) -> Result<Connection> {
        let started = Connection::start(self.open(address).await?, address).await;
        let mut connection = started.map_err(|error| match (&self.pem, error.kind) {
            (None, SourceErrorKind::Unavailable) => advise(
                error,
                "check that this is a port for Kafka clients, and whether it needs --source-tls",
            ),
            // With TLS 1.3, the refusal of a client arrives after the handshake.
            (Some(_), SourceErrorKind::Unavailable | SourceErrorKind::Refused) => {
                advise(error, "check whether the port needs another --source-cert")
            }
            _ => error,
        })?;
        match &self.login {
            Some(login) => login.perform(&mut connection).await?,
            // A broker that wants a login closes the connection at the first other request.
            None => match connection.call(&MetadataRequest::default()).await {
                Err(error) if error.kind == SourceErrorKind::Unavailable => {
                    let mut again = Connection::start(self.open(address).await?, address).await?;
                    return Err(advise(error, &advice_for_port(&mut again).await));
                }
                answered => drop(answered?),
            },
        }
        Ok(connection)
    }

    async fn open(&self, address: &str) -> Result<Box<dyn Io>> {
        let tcp = TcpStream::connect(address)
            .await
            .map_err(|error| unavailable(format!("cannot connect to {address}: {error}")))?;
        tcp.set_nodelay(true)
            .map_err(|error| broken(address, &error))?;
        let Some(pem) = &self.pem else {
            return Ok(Box::new(tcp));
        };
        let tls = self.tls.get_or_try_init(|| load(Arc::clone(pem))).await?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let stream = tls.connect(host, tcp).await.map_err(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => refused(format!(
                "the certificate of {address} is not trusted, because {error}. If it has another CA, give that with --source-ca. To trust exactly this certificate, compare the fingerprint with that on the broker, and give it with --source-pin"
            )),
            _ => advise(broken(address, &error), "check that the port uses TLS"),
        })?;
        Ok(Box::new(stream))
    }
}

async fn load(pem: Arc<Pem>) -> Result<OutsideTls> {
    spawn_blocking(move || {
        OutsideTls::load(
            (&pem.ca, &pem.pins),
            &pem.certificate,
            pem.key.expose_secret(),
        )
    })
    .await
    .map_err(|_| unavailable("the node is stopping"))?
    .map_err(|problem| refused(format!("cannot use TLS with the source: {problem}")))
}
