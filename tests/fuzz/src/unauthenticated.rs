//! Fuzzes the Kafka, gRPC and HTTP ports of a secure broker as a client without a valid secret. The
//! broker must reveal nothing and close each connection, and its memory use must not grow.
//!
//! Failures are delayed, so several inputs run at a time. An error contains the bytes of its input.

use std::{fs, net::Ipv4Addr, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use quipu_tests::{Broker, Launch, scratch};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore,
    client::Resumption,
    crypto::aws_lc_rs::default_provider,
    pki_types::{CertificateDer, pem::PemObject},
};
use tempfile::TempDir;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpSocket,
    runtime::Runtime,
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsConnector;

use crate::{
    Target, conversations,
    credentials::{header, key_set},
    mutate::{Random, mutate},
};

/// The name of a metric and of the only topic. Only authenticated clients may see it.
const HIDDEN: &str = "quipu_replicas";
const MAX_CONNECTIONS: usize = 200;
/// The time until a client ends its output. HTTP servers cancel unfinished requests then.
const LINGER: Duration = Duration::from_millis(150);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_MEMORY_GROWTH_BYTES: u64 = 64 << 20;

struct Attempt {
    /// The number of the client's loopback address. The broker throttles each address.
    host: u8,
    address: String,
    tls: Option<Arc<ClientConfig>>,
    bytes: Vec<u8>,
}

impl Attempt {
    /// Returns whether the broker has revealed [`HIDDEN`].
    async fn run(&self, linger: Duration) -> Result<bool> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((Ipv4Addr::new(127, 0, self.host, 1), 0).into())?;
        let stream = socket.connect(self.address.parse()?).await?;
        let Some(config) = self.tls.clone() else {
            return self.converse(stream, linger).await;
        };
        let connecting = TlsConnector::from(config).connect(Ipv4Addr::LOCALHOST.into(), stream);
        self.converse(timeout(CLOSE_TIMEOUT, connecting).await??, linger)
            .await
    }

    async fn converse(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        linger: Duration,
    ) -> Result<bool> {
        let mut received = Vec::new();
        // The broker may reset the connection at any time.
        let _ = stream.write_all(&self.bytes).await;
        let _ = stream.flush().await;
        if let Ok(is_revealed) = timeout(linger, reveals(&mut stream, &mut received)).await {
            return Ok(is_revealed);
        }
        let _ = stream.shutdown().await;
        timeout(CLOSE_TIMEOUT, reveals(&mut stream, &mut received))
            .await
            .context("the connection remains open")
    }
}

async fn reveals(stream: &mut (impl AsyncRead + Unpin), received: &mut Vec<u8>) -> bool {
    while let Ok(1..) = stream.read_buf(received).await {
        if String::from_utf8_lossy(received).contains(HIDDEN) {
            return true;
        }
    }
    false
}

pub(crate) struct Ports {
    attempts: JoinSet<Result<()>>,
    runtime: Runtime,
    broker: Broker,
    tls: Arc<ClientConfig>,
    password: String,
    memory_before: u64,
    _directory: TempDir,
}

impl Ports {
    pub(crate) fn new() -> Result<Self> {
        let directory = scratch()?;
        let (data, keys) = (directory.path().join("data"), directory.path().join("keys"));
        fs::write(&keys, key_set()?)?;
        let flags = "--secure --tls optional --log error --oidc-issuer issuer --oidc-audience quipu --oidc-keys";
        let broker = flags
            .split(' ')
            .fold(Launch::dev(&data), Launch::argument)
            .argument(&keys.to_string_lossy())
            .start()?;
        let admin = format!("--certs-dir={}/certs/users/admin", data.display());
        broker.client_ok(&["topic", "create", HIDDEN, &admin], b"")?;
        // With these ACLs, a mistaken authentication as any user reveals the name.
        for resource in ["--topic=*", "--cluster"] {
            broker.client_ok(
                &["acl", "allow", "User:*", "--describe", resource, &admin],
                b"",
            )?;
        }
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(data.join("certs/ca.crt"))?)?;
        let mut tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        tls.resumption = Resumption::disabled();
        Ok(Self {
            attempts: JoinSet::new(),
            runtime: Runtime::new()?,
            memory_before: broker.anonymous_bytes()?,
            broker,
            tls: Arc::new(tls),
            password: fs::read_to_string(data.join("certs/admin.password"))?,
            _directory: directory,
        })
    }

    /// Waits until at most `count` attempts are running.
    fn drain_to(&mut self, count: usize) -> Result<()> {
        while self.attempts.len() > count
            && let Some(ended) = self.runtime.block_on(self.attempts.join_next())
        {
            ended??;
        }
        Ok(())
    }

    /// Checks that the broker still serves, and that the conversations lack only the password.
    fn check_right_password(&self) -> Result<()> {
        let plain = format!("\0admin\0{}", self.password).into_bytes();
        let basic = format!(
            "Basic {}",
            BASE64_STANDARD.encode(format!("admin:{}", self.password))
        );
        for (address, bytes) in [
            (
                self.broker.kafka(),
                conversations::kafka("PLAIN", 1, &[plain]).concat(),
            ),
            (self.broker.grpc(), conversations::grpc(basic.as_bytes())),
            (self.broker.http(), conversations::http(basic.as_bytes())),
        ] {
            let attempt = Attempt {
                host: 0,
                address: address.to_owned(),
                tls: Some(Arc::clone(&self.tls)),
                bytes,
            };
            let is_served = self.runtime.block_on(attempt.run(CLOSE_TIMEOUT))?;
            ensure!(
                is_served,
                "a valid request was not served: {}",
                attempt.bytes.escape_ascii()
            );
        }
        Ok(())
    }
}

impl Target for Ports {
    fn feed(&mut self, random: &mut Random) -> Result<()> {
        // The HTTP port gets few inputs, because it serves only 64 connections.
        let (address, mut bytes) = match random.below(16) {
            0 => (self.broker.http(), conversations::http(&header(random))),
            1..4 => (self.broker.grpc(), conversations::grpc(&header(random))),
            _ => (self.broker.kafka(), conversations::random_kafka(random)),
        };
        let tls = random.chance(2).then(|| Arc::clone(&self.tls));
        if tls.is_none() && random.chance(4) {
            bytes.clear();
            ClientConnection::new(Arc::clone(&self.tls), "localhost".try_into()?)?
                .write_tls(&mut bytes)?;
        }
        if random.chance(2) {
            mutate(&mut bytes, random);
        }
        let attempt = Attempt {
            host: 1 + random.below(255) as u8,
            address: address.to_owned(),
            tls,
            bytes,
        };
        let checking = async move {
            let input = || {
                format!(
                    "TLS {}, input {}",
                    attempt.tls.is_some(),
                    attempt.bytes.escape_ascii()
                )
            };
            ensure!(
                !attempt.run(LINGER).await.with_context(input)?,
                "the client was served: {}",
                input()
            );
            Ok(())
        };
        self.attempts.spawn_on(checking, self.runtime.handle());
        self.drain_to(MAX_CONNECTIONS)
    }

    fn finish(mut self: Box<Self>) -> Result<()> {
        self.drain_to(0)?;
        let log = self.broker.log()?;
        ensure!(!log.contains("panicked"), "{log}");
        self.check_right_password()?;
        let grown = self
            .broker
            .anonymous_bytes()?
            .saturating_sub(self.memory_before);
        println!("the node's memory grew by {} MB", grown / 1_000_000);
        ensure!(
            grown < MAX_MEMORY_GROWTH_BYTES,
            "the node's memory grew by {grown} bytes"
        );
        Ok(())
    }
}
