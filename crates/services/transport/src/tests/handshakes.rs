//! Incoming and outgoing handshakes.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::Connector;

#[tokio::test]
async fn handshake_selects_the_protocol_and_identifies_the_client() {
    let ca = Ca::new();
    let node = Node::new(&ca);
    for (alpn, protocol, identity, is_node) in [
        (Alpn::None, None, None, None),
        (Alpn::Http1, Some("http/1.1"), Some(ca.user()), Some(false)),
        (Alpn::Http2, Some("h2"), Some(ca.node(HOST, 1)), Some(true)),
    ] {
        let (near, far) = node
            .accept(alpn, |address| {
                ca.client(identity.as_ref()).connect(address)
            })
            .await;
        let (_, origin) = near.unwrap();
        assert!(origin.is_encrypted);
        assert_eq!(origin.certificate.map(|holder| holder.is_node), is_node);
        assert_eq!(
            far.unwrap().get_ref().1.alpn_protocol(),
            protocol.map(str::as_bytes)
        );
    }
}

#[tokio::test]
async fn large_transfer_arrives_intact_and_ends_without_an_alert() {
    let ca = Ca::new();
    let (mut near, mut far) = Node::new(&ca).connect(&ca.client(None)).await.unwrap();
    assert!(tokio::io::AsyncWrite::is_write_vectored(&near));
    let sent = Vec::from_iter(0..251).repeat(20_000);
    let echo = async {
        let mut received = Vec::new();
        near.read_to_end(&mut received).await?;
        near.write_all(&received).await?;
        near.shutdown().await
    };
    let mut echoed = Vec::new();
    let client = async {
        far.write_all(&sent).await?;
        far.flush().await?;
        far.get_mut().0.shutdown().await?;
        far.read_to_end(&mut echoed).await
    };
    soon(futures::future::try_join(echo, client)).await.unwrap();
    assert!(echoed == sent);
}

async fn plain_request(address: SocketAddr) -> TcpStream {
    let mut tcp = TcpStream::connect(address).await.unwrap();
    tcp.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    tcp
}

#[tokio::test]
async fn required_tls_refuses_plaintext() {
    let node = Node::new(&Ca::new());
    for alpn in [Alpn::None, Alpn::Http1, Alpn::Http2] {
        let (near, mut far) = node.accept(alpn, plain_request).await;
        assert_mentions(near.unwrap_err(), "requires TLS");
        let mut response = String::new();
        let _ = far.read_to_string(&mut response).await;
        assert_eq!(response.contains("use https://"), alpn == Alpn::Http1);
    }
    let probe = async |address| drop(TcpStream::connect(address).await);
    assert!(node.accept(Alpn::None, probe).await.0.is_err());
    assert_eq!(node.metric("tls_handshake_failures_total"), 3);
    assert_eq!(node.metric("unauthenticated_connections"), 0);
}

#[tokio::test]
async fn optional_tls_serves_both_and_counts_plaintext() {
    let ca = Ca::new();
    let node = Node::with_mode(&ca, TlsMode::Optional, true);
    let _encrypted = node.connect(&ca.client(None)).await.unwrap();
    let (near, _far) = node.accept(Alpn::Http1, plain_request).await;
    let (mut near, origin) = near.unwrap();
    assert_eq!(
        (near.read_u8().await.unwrap(), origin.is_encrypted),
        (b'G', false)
    );
    assert_eq!(node.metric("plaintext_connections"), 1);
    drop(near);
    assert_eq!(node.metric("plaintext_connections"), 0);
}

#[tokio::test]
async fn node_refuses_an_invalid_server_even_during_a_migration() {
    let ca = Ca::new();
    let mut setup = Setup::new(&ca);
    setup.settings.tls.mode = TlsMode::Optional;
    setup.settings.enforces_acls = false;
    setup.settings.tls.rules.node_principals =
        vec![format!("User:CN={HOST},OU=quipu-nodes").parse().unwrap()];
    let node = setup.load().unwrap();
    let unlisted =
        ca.0.issue_node(&["web", HOST].map(str::to_owned), now()..now().plus(DAY))
            .unwrap();
    let other = Ca::new();
    for (ca, certificate, reason) in [
        (&ca, unlisted, "does not belong to a node"),
        (&ca, ca.node("elsewhere", 1), "NotValidForName"),
        (&other, other.node(HOST, 1), "UnknownIssuer"),
    ] {
        let mut server = Setup::new(ca);
        server.install(&certificate);
        server.settings.hosts.clear();
        let connector = &Connector::new(Some(Arc::clone(&node.security)));
        let dialing = |address| {
            let uri = format!("http://{address}").parse().unwrap();
            connector.stream(uri, std::time::Duration::MAX)
        };
        let (_, dialed) = server.load().unwrap().accept(Alpn::Http2, dialing).await;
        assert_mentions(dialed.unwrap_err(), reason);
    }
}
