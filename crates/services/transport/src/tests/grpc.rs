//! The gRPC port of a secure node.

use std::{
    convert::Infallible,
    pin::pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::{StreamExt, future::BoxFuture};
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use prometheus_client::metrics::gauge::Gauge;
use quipu_model::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Status,
    body::Body,
    server::NamedService,
    transport::{Channel, Endpoint},
};
use tower::{Service, ServiceExt};

use super::*;
use crate::{
    ConnectionPermit, Connector, GrpcLimits, GrpcServer, Listener, connections,
    peer::{self, PeerLinks, tests::TestHost},
};

const LINK: &str = "/quipu.peer.v1.Peer/Link";

/// Authenticates calls of the method `Login` and reads their bodies. Refuses other methods.
#[derive(Clone)]
struct Login<const FOR_NODES: bool>;

impl<const FOR_NODES: bool> NamedService for Login<FOR_NODES> {
    const NAME: &'static str = if FOR_NODES { "Nodes" } else { "Clients" };
}

impl<const FOR_NODES: bool> Service<Request<Body>> for Login<FOR_NODES> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        Box::pin(async {
            Ok(login(request)
                .await
                .err()
                .unwrap_or(Status::ok(""))
                .into_http())
        })
    }
}

async fn login(request: Request<Body>) -> Result<(), Status> {
    if !request.uri().path().ends_with("Login") {
        return Err(Status::unauthenticated("wrong password"));
    }
    if request.uri().path().ends_with("SlowLogin") {
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    request
        .extensions()
        .get::<Arc<ConnectionPermit>>()
        .unwrap()
        .authenticated(&quipu_model::Holder::RecordsClients)?;
    request.into_body().collect().await.map(drop)
}

/// Starts node 2 with one slot for clients.
fn serve(acceptor: Acceptor) -> SocketAddr {
    let ((listener, address), stop) = (listen(), CancellationToken::new());
    let limits = GrpcLimits {
        max_connections: 1,
        max_arriving_bytes: 64 << 20,
        max_window_bytes: 64 << 20,
        budgets: Default::default(),
    };
    let links = peer::service(TestHost::new(2), stop.clone(), 16 << 20);
    let server = GrpcServer::new(listener, acceptor, limits, links, Gauge::default(), stop);
    tokio::spawn(
        server
            .add_node_service(Login::<true>)
            .add_client_service(Login::<false>)
            .serve(),
    );
    address
}

fn endpoint(address: SocketAddr) -> Endpoint {
    format!("http://{address}").parse().unwrap()
}

async fn channel(client: Client, address: SocketAddr) -> Channel {
    let dialer = tower::service_fn(move |_| client.clone().connect(address));
    endpoint(address)
        .connect_with_connector(dialer.map_response(TokioIo::new))
        .await
        .unwrap()
}

async fn call(channel: &Channel, path: &str, bytes: u32) -> Code {
    let message = [&[0][..], &bytes.to_be_bytes(), &vec![0; bytes as usize]].concat();
    let request = Request::post(path).body(Body::new(Full::new(Bytes::from(message))));
    let response = soon(channel.clone().oneshot(request.unwrap()))
        .await
        .unwrap();
    Status::from_header_map(response.headers()).unwrap().code()
}

#[tokio::test]
async fn a_client_can_send_only_a_small_window_that_nothing_reads() {
    let socket = tokio::net::TcpStream::connect(serve(Acceptor::new(None))).await;
    let (mut client, mut connection) = h2::client::handshake(socket.unwrap()).await.unwrap();
    let mut pings = connection.ping_pong().unwrap();
    tokio::spawn(connection);
    let mut open = || {
        let request = Request::post("http://node/Clients/SlowLogin").body(());
        client.send_request(request.unwrap(), false).unwrap()
    };
    let mut calls = [open(), open(), open()];
    for (_, stream) in &mut calls {
        stream.reserve_capacity(1 << 20);
    }
    // The first windows of the server arrive before its second answer.
    for _ in 0..2 {
        soon(pings.ping(h2::Ping::opaque())).await.unwrap();
    }
    let offered = calls.iter().map(|it| it.1.capacity());
    assert_eq!(offered.clone().max(), Some(64 << 10));
    assert_eq!(offered.sum::<usize>(), 128 << 10);
}

#[tokio::test]
async fn requests_of_many_windows_arrive_while_the_window_changes() {
    let channel = endpoint(serve(Acceptor::new(None))).connect().await;
    let channel = channel.unwrap();
    let upload = |bytes| call(&channel, "/Clients/Login", bytes);
    let codes = futures::future::join_all([20 << 20, 100, 3 << 20].map(upload)).await;
    assert_eq!(codes, [Code::Ok; 3]);
}

#[tokio::test]
async fn node_services_need_a_node_certificate() {
    let ca = Ca::new();
    for (mode, enforces) in [
        (TlsMode::Required, true),
        (TlsMode::Required, false),
        (TlsMode::Optional, true),
    ] {
        let address = serve(Node::with_mode(&ca, mode, enforces).acceptor());
        let plaintext = endpoint(address).connect().await.unwrap();
        let anonymous = channel(ca.client(None), address).await;
        let user = channel(ca.client(Some(&ca.user())), address).await;
        for path in ["/Nodes/Login", LINK] {
            assert_eq!(call(&plaintext, path, 0).await, Code::Unauthenticated);
            assert_eq!(call(&anonymous, path, 0).await, Code::Unauthenticated);
            assert_eq!(call(&user, path, 0).await, Code::PermissionDenied);
        }
        let node = channel(ca.client(Some(&ca.node(HOST, 1))), address).await;
        assert_eq!(call(&node, "/Nodes/Login", 1 << 20).await, Code::Ok);
        let is_served = call(&plaintext, "/Clients/Login", 0).await == Code::Ok;
        assert_eq!(is_served, mode == TlsMode::Optional);
    }
}

#[tokio::test]
async fn nodes_use_plaintext_only_during_a_migration() {
    let ca = Ca::new();
    let migrating = Node::with_mode(&ca, TlsMode::Optional, false);
    let insecure = endpoint(serve(Acceptor::new(None)));
    let incoming = endpoint(serve(migrating.acceptor())).connect().await;
    let outgoing = Connector::new(Some(migrating.security))
        .connect(insecure.clone())
        .await;
    for channel in [incoming, outgoing] {
        assert_eq!(call(&channel.unwrap(), "/Nodes/Login", 0).await, Code::Ok);
    }
    for (mode, enforces) in [(TlsMode::Required, false), (TlsMode::Optional, true)] {
        let connector = Connector::new(Some(Node::with_mode(&ca, mode, enforces).security));
        assert_mentions(
            connector.connect(insecure.clone()).await,
            "does not use TLS",
        );
    }
}

#[tokio::test]
async fn links_end_when_either_side_learns_of_a_revocation() {
    for revoked in [0, 1] {
        let ca = Ca::new();
        let (nodes, certificate) = ([Node::new(&ca), Node::new(&ca)], ca.node(HOST, 9));
        nodes[revoked].setup.install(&certificate);
        nodes[revoked].security.certificates.reload();
        let (host, other) = (TestHost::new(1), NodeId::new(2));
        let mut connected = host.connected.subscribe();
        let connector = Connector::new(Some(Arc::clone(&nodes[0].security)));
        let links = PeerLinks::new(NodeId::new(1), 16 << 20, connector);
        links.set_peers([(other, serve(nodes[1].acceptor()).to_string())].into());
        links.start(host);
        soon(connected.wait_for(|all| all.get(&other) == Some(&true)))
            .await
            .unwrap();
        nodes[1 - revoked].replace("crl.pem", &ca.crl(&certificate));
        soon(connected.wait_for(|all| !all[&other])).await.unwrap();
    }
}

#[tokio::test]
async fn only_authenticated_clients_take_a_slot() {
    let ca = Ca::new();
    let address = serve(Node::new(&ca).acceptor());
    let first = channel(ca.client(None), address).await;
    // These calls exceed the budget for frames several times.
    for _ in 0..50 {
        assert_eq!(
            call(&first, "/Clients/Guess", 0).await,
            Code::Unauthenticated
        );
    }
    let second = channel(ca.client(None), address).await;
    assert_eq!(call(&second, "/Clients/Login", 0).await, Code::Ok);
    assert_eq!(
        call(&first, "/Clients/Login", 0).await,
        Code::ResourceExhausted
    );
}

#[tokio::test]
async fn first_call_with_a_large_body_gets_its_response() {
    let ca = Ca::new();
    let address = serve(Node::new(&ca).acceptor());
    for (path, code) in [
        ("/Clients/SlowLogin", Code::Ok),
        ("/Clients/Guess", Code::Unauthenticated),
    ] {
        let channel = channel(ca.client(None), address).await;
        assert_eq!(call(&channel, path, 6 << 20).await, code);
    }
}

#[tokio::test]
async fn unauthenticated_connection_is_read_only_up_to_its_budget() {
    let ca = Ca::new();
    let (tcp, address) = listen();
    let listener = Listener::grpc(tcp, Node::new(&ca).acceptor());
    let mut accepted = pin!(connections::accept(
        listener,
        1,
        &Default::default(),
        Gauge::default()
    ));
    let (near, far) = tokio::join!(accepted.next(), ca.client(None).connect(address));
    let (mut near, mut far) = (near.unwrap(), far.unwrap());
    let call = near.permit().unauthenticated_call();
    let frame = [&[0, 0x40, 0][..], &[0; 6 + 0x4000]].concat();
    far.write_all(&[&[0; 24][..], &frame, &frame, &[0x10, 0, 0]].concat())
        .await
        .unwrap();
    far.flush().await.unwrap();
    near.read_exact(&mut vec![0; 24 + frame.len()])
        .await
        .unwrap();
    assert!(
        timeout(Duration::from_millis(500), near.read_u8())
            .await
            .is_err()
    );
    drop(call);
    let mut rest = Vec::new();
    assert_mentions(soon(near.read_to_end(&mut rest)).await, "large frame");
    assert!(rest == frame);
}
