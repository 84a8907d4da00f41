//! A secure broker with a user and its ACLs, and TLS connections to it.

use std::{
    io,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use anyhow::{Result, ensure};
use hyper_util::rt::TokioIo;
use quipu_client::{Client, ClientConfig, TlsConfig, UserChange};
use quipu_model::acl::{Acl, Operation, PatternType, Permission, Principal, ResourceType};
use rustls::{
    RootCertStore,
    client::Resumption,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::{Instant, sleep},
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{broker::Broker, load, scenarios::Settings};

pub(super) const USER: &str = "bench";
pub(super) const PASSWORD: &str = "the password of the benchmark";
pub(super) const TOPIC: &str = "team-501.orders";
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns 1,000 ACLs of [`USER`]. Half of them are prefixes, and one of those matches [`TOPIC`].
pub(super) fn acls() -> Result<Vec<Acl>> {
    let principal = Principal::user(USER)?;
    let acl = |number: usize| Acl {
        principal: principal.clone(),
        host: None,
        resource_type: ResourceType::Topic,
        pattern_type: [PatternType::Literal, PatternType::Prefixed][number % 2],
        name: format!("team-{number}."),
        operation: Operation::All,
        permission: Permission::Allow,
    };
    Ok((0..1000).map(acl).collect())
}

/// Runs `quipu COMMAND… DIRECTORY REST…`.
pub(super) fn quipu(
    settings: &Settings,
    command: &[&str],
    directory: &Path,
    rest: &[&str],
) -> Result<()> {
    let output = Command::new(&settings.quipu)
        .args(command)
        .arg(directory)
        .args(rest)
        .output()?;
    ensure!(
        output.status.success(),
        "quipu {command:?} failed: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}

/// Repeats an attempt until it succeeds, for up to a minute.
pub(super) async fn retry<T, F: Future<Output = Result<T>>>(attempt: impl Fn() -> F) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt().await {
            Err(_) if start.elapsed() < RETRY_TIMEOUT => sleep(RETRY_BACKOFF).await,
            result => return result,
        }
    }
}

/// Connects from the loopback address with the number `host`. The broker limits each address.
pub(super) async fn connect_from(host: u8, address: &str) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((Ipv4Addr::new(127, 0, host, 1), 0).into())?;
    socket.set_nodelay(true)?;
    socket
        .connect(address.parse().map_err(io::Error::other)?)
        .await
}

/// Opens TLS connections to one port, each with a full handshake.
#[derive(Clone)]
pub(super) struct Connector {
    address: String,
    tls: TlsConnector,
}

impl Connector {
    fn new(address: &str, mut config: rustls::ClientConfig) -> Self {
        config.resumption = Resumption::disabled();
        Self {
            address: address.to_owned(),
            tls: Arc::new(config).into(),
        }
    }

    pub(super) async fn connect(self, host: u8) -> io::Result<TlsStream<TcpStream>> {
        let stream = connect_from(host, &self.address).await?;
        self.tls.connect(Ipv4Addr::LOCALHOST.into(), stream).await
    }
}

pub(super) struct SecureNode {
    pub(super) broker: Broker,
    /// The directory with the certificate of [`USER`].
    identity: PathBuf,
}

impl SecureNode {
    /// Starts a broker, and creates [`TOPIC`], [`USER`] and the [`acls`].
    pub(super) async fn start(settings: &Settings) -> Result<Self> {
        let mut broker = Broker::new(&settings.quipu, &settings.data)?.secure();
        broker.spawn()?;
        let certs = broker.data_dir().join("certs");
        let admin = certs.join("users/admin");
        let access = retry(|| async {
            let mut config = ClientConfig::new(broker.address());
            config.tls = Some(TlsConfig::from_dir(&admin));
            let access = Client::connect(config).await?.access();
            access.create_acls(&acls()?).await?;
            Ok(access)
        })
        .await?;
        access
            .alter_user(
                USER,
                UserChange {
                    password: Some(PASSWORD.into()),
                    ..UserChange::default()
                },
            )
            .await?;
        quipu(settings, &["cert", "user"], &certs, &[USER])?;
        let flags = ["--partitions", "1", "--broker", broker.address()];
        quipu(
            settings,
            &["topic", "create", TOPIC, "--certs-dir"],
            &admin,
            &flags,
        )?;
        Ok(Self {
            broker,
            identity: certs.join("users").join(USER),
        })
    }

    fn tls(&self, is_mutual: bool) -> Result<rustls::ClientConfig> {
        let certificate = |name| CertificateDer::from_pem_file(self.identity.join(name));
        let mut roots = RootCertStore::empty();
        roots.add(certificate("ca.crt")?)?;
        let builder = rustls::ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        if !is_mutual {
            return Ok(builder.with_no_client_auth());
        }
        let key = PrivateKeyDer::from_pem_file(self.identity.join("client.key"))?;
        Ok(builder.with_client_auth_cert(vec![certificate("client.crt")?], key)?)
    }

    pub(super) fn kafka_with_certificate(&self) -> Result<Connector> {
        Ok(Connector::new(self.broker.kafka_address(), self.tls(true)?))
    }

    pub(super) fn kafka_without_certificate(&self) -> Result<Connector> {
        Ok(Connector::new(
            self.broker.kafka_address(),
            self.tls(false)?,
        ))
    }

    pub(super) async fn grpc(&self) -> Result<load::Client> {
        let mut config = self.tls(true)?;
        config.alpn_protocols.push(b"h2".into());
        let connector = Connector::new(self.broker.address(), config);
        let connect = tower::service_fn(move |_| {
            let connecting = connector.clone().connect(0);
            async { connecting.await.map(TokioIo::new) }
        });
        Ok(load::client(
            load::endpoint(self.broker.address())?
                .connect_with_connector(connect)
                .await?,
        ))
    }
}
