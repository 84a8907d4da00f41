//! Tests of a secure node, and their fixtures.

#![allow(
    clippy::disallowed_methods,
    reason = "certificates are real files with real times"
)]

mod acls;
mod matrix;
mod requests;
mod sasl;
mod transaction_requests;
mod visibility;

use std::{
    fs,
    io::Write,
    net::SocketAddr,
    os::unix::fs::OpenOptionsExt,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use quipu_auth::{ExposeSecret, authority::CertificateAuthority};
use quipu_broker::{SecurityConfig, TlsConfig};
use quipu_model::{
    TimestampMs,
    acl::{CLUSTER_NAME, Operation, ResourceType},
};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    Client,
    calls::{add, build, codes, decode, errors},
    with_broker,
};
use crate::{
    KafkaConfig,
    wire::messages::create_acls_request::{AclCreation, CreateAclsRequest},
};

type TlsClient = Client<TlsStream<TcpStream>>;
type Right = (Operation, ResourceType);

const ADMIN_PASSWORD: &str = "correct horse";
const NO_ERRORS: [i16; 0] = [];
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

struct SecureNode {
    address: SocketAddr,
    authority: CertificateAuthority,
}

fn in_hours(hours: i64) -> TimestampMs {
    TimestampMs::new(UNIX_EPOCH.elapsed().unwrap().as_millis() as i64 + hours * 3_600_000)
}

fn with_secure_node(test: impl AsyncFnOnce(SecureNode)) {
    with_security(|_| {}, test);
}

fn with_security(change: impl FnOnce(&mut SecurityConfig), test: impl AsyncFnOnce(SecureNode)) {
    with_secure_port(KafkaConfig::default(), change, test);
}

fn with_secure_port(
    port: KafkaConfig,
    change: impl FnOnce(&mut SecurityConfig),
    test: impl AsyncFnOnce(SecureNode),
) {
    let authority = CertificateAuthority::generate(in_hours(0)).unwrap();
    let hosts = ["localhost", "127.0.0.1"].map(String::from);
    let node = authority
        .issue_node(&hosts, in_hours(0)..in_hours(24))
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [
        ("ca.crt", authority.pem().certificate.as_str()),
        ("node.crt", &node.certificate),
        ("node.key", node.key.expose_secret()),
    ] {
        let file = fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(dir.path().join(name));
        file.unwrap().write_all(text.as_bytes()).unwrap();
    }
    let mut security = SecurityConfig::new(TlsConfig::from_dir(dir.path()));
    security.admin_password = Some(ADMIN_PASSWORD.into());
    change(&mut security);
    with_broker(
        |config| config.security = Some(security),
        port,
        |address| async move {
            let testing = test(SecureNode { address, authority });
            timeout(Duration::from_secs(900), testing).await.unwrap();
        },
    );
}

impl SecureNode {
    /// Connects with the certificate of a user, or without one.
    async fn connect(&self, user: Option<&str>) -> TlsClient {
        let parse = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(parse(&self.authority.pem().certificate)).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match user {
            None => builder.with_no_client_auth(),
            Some(user) => {
                let issued = self
                    .authority
                    .issue_user(user, in_hours(0)..in_hours(24))
                    .unwrap();
                let key = PrivateKeyDer::from_pem_slice(issued.key.expose_secret().as_bytes());
                builder
                    .with_client_auth_cert(vec![parse(&issued.certificate)], key.unwrap())
                    .unwrap()
            }
        };
        let tcp = TcpStream::connect(self.address).await.unwrap();
        tcp.set_nodelay(true).unwrap();
        let connecting =
            TlsConnector::from(Arc::new(config)).connect(self.address.ip().into(), tcp);
        Client {
            stream: connecting.await.unwrap(),
        }
    }

    async fn admin(&self) -> TlsClient {
        self.connect(Some("admin")).await
    }

    /// Grants rights to a user and connects with its certificate.
    async fn user(&self, name: &str, rights: &[Right]) -> TlsClient {
        let creations = rights.iter().map(|right| allow(name, *right)).collect();
        let created = self
            .admin()
            .await
            .ask(&CreateAclsRequest { creations })
            .await;
        assert_eq!(codes(&created), NO_ERRORS);
        self.connect(Some(name)).await
    }
}

/// Returns an ACL for the cluster, or for all resources whose names begin with `o`.
fn allow(user: &str, (operation, resource_type): Right) -> AclCreation {
    let (name, resource_pattern_type) = match resource_type {
        ResourceType::Cluster => (CLUSTER_NAME, LITERAL),
        _ => ("o", PREFIXED),
    };
    AclCreation {
        resource_type: resource_type.code(),
        resource_name: name.into(),
        resource_pattern_type,
        principal: format!("User:{user}").into(),
        host: "*".into(),
        operation: operation.code(),
        permission_type: 3,
    }
}
