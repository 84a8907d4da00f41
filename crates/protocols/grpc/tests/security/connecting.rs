//! The client explains each wrong security setting, and picks up renewed files.

use quipu_client::{
    Client, ClientConfig, Credentials, ErrorKind, ErrorReason, Outcome, ReceiverConfig, TlsConfig,
    TlsIdentity,
};
use tokio::fs;
#[cfg(target_os = "linux")]
use tokio::net::{TcpListener, TcpStream};

use super::fixture::{Certs, HOUR_MS, SecureNode, config, promptly, queue, token};
use crate::support::Node;

async fn assert_fails(config: ClientConfig, expected: &str) {
    let error = promptly(Client::connect(config)).await.unwrap_err();
    assert!(
        error.to_string().contains(expected),
        "{expected}: {error:?}"
    );
    assert_eq!(error.outcome(), Outcome::Definite, "{error:?}");
}

#[tokio::test]
async fn wrong_tls_settings_are_explained() {
    let (secure, foreign) = (SecureNode::start().await, Certs::new());
    let own = secure.certs.anonymous();
    let presenting = |identity| TlsConfig {
        identity: Some(identity),
        ..own.clone()
    };
    let stranger = foreign.user("admin", HOUR_MS).identity.unwrap();
    let mismatched = TlsIdentity {
        key: stranger.key.clone(),
        ..secure.certs.node().identity.unwrap()
    };
    for (tls, expected) in [
        (foreign.anonymous(), "unknown CA"),
        (TlsConfig::default(), "unknown CA"),
        (presenting(stranger), "rejected the client certificate"),
        (secure.certs.user("ada", -HOUR_MS), "CertificateExpired"),
        (presenting(mismatched), "use the key of this certificate"),
        (TlsConfig::from_dir("missing"), "missing/ca.crt"),
        (own.clone(), "requires authentication"),
    ] {
        assert_fails(config(&secure.node, Some(tls), None), expected).await;
    }
    assert_fails(config(&secure.node, None, None), "requires TLS").await;
    secure.stop().await;

    let insecure = Node::start().await;
    assert_fails(
        config(&insecure, Some(foreign.anonymous()), None),
        "does not use TLS",
    )
    .await;
    let password = Credentials::password("ada", "secret");
    assert_fails(
        config(&insecure, None, Some(password)),
        "tokens require TLS",
    )
    .await;
    insecure.stop().await;
}

/// Other systems have only one loopback address.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn host_name_is_verified() {
    let secure = SecureNode::start().await;
    let proxy = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let mut config = config(&secure.node, Some(secure.certs.node()), None);
    config.brokers = vec![proxy.local_addr().unwrap().to_string()];
    let mut node = TcpStream::connect(secure.node.grpc_address())
        .await
        .unwrap();
    tokio::spawn(async move {
        tokio::io::copy_bidirectional(&mut proxy.accept().await?.0, &mut node).await
    });
    assert_fails(config, "is for another host").await;
    secure.stop().await;
}

#[tokio::test]
async fn wrong_credentials_fail_permanently() {
    let secure = SecureNode::start().await;
    secure.set_password("ada", "right").await;
    let expired = || async { Ok::<_, String>(token("ada", -HOUR_MS).into()) };
    for credentials in [
        Credentials::password("ada", "wrong"),
        Credentials::password("nobody", "right"),
        Credentials::token_provider(expired),
    ] {
        let error = secure.connect(credentials).await.unwrap_err();
        assert!(
            error.is(ErrorReason::Unauthenticated) && !error.is_retryable(),
            "{error:?}"
        );
        assert!(
            error.to_string().starts_with("authentication failed"),
            "{error}"
        );
    }
    secure.stop().await;
}

#[tokio::test]
async fn each_new_connection_reads_the_certificate() {
    let secure = SecureNode::start().await;
    let queue = queue(&secure.admin);
    secure.certs.user("admin", -HOUR_MS);
    let error = promptly(queue.receiver(ReceiverConfig::default()))
        .await
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Tls, "{error}");
    secure.certs.user("admin", HOUR_MS);
    queue.receiver(ReceiverConfig::default()).await.unwrap();
    secure.stop().await;
}

#[tokio::test]
async fn token_file_is_read_again_after_a_refusal() {
    let secure = SecureNode::start().await;
    let path = secure.certs.dir.path().join("token");
    let credentials = Credentials::token_file(&path);
    fs::write(&path, token("admin", -HOUR_MS)).await.unwrap();
    secure.connect(credentials.clone()).await.unwrap_err();
    fs::write(&path, token("admin", HOUR_MS) + "\n")
        .await
        .unwrap();
    let client = secure.connect(credentials).await.unwrap();
    // A token never proves a super user.
    assert!(
        client
            .access()
            .list_users()
            .await
            .unwrap_err()
            .is_forbidden()
    );
    secure.stop().await;
}
