//! The client against a broker that the test scripts. Real brokers are in the end-to-end tests.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use quipu_broker::mirror::{
    Fetch, FetchFrom, Fetched, Fetcher, MirrorAccess, MirrorSecrets, MirrorSource, Source,
    SourceErrorKind, SourceOpener, SourcePartition,
};
use quipu_model::{Isolation, LeaderEpoch, Offset, PartitionId};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    join,
    net::{TcpListener, TcpStream},
};

use super::{KafkaSources, errors::Result};
use crate::{
    dispatch::{Body, Request, SUPPORTED_APIS},
    error::ErrorCode,
    wire::{
        Writer,
        messages::{
            api_versions_response::{ApiVersion, ApiVersionsResponse},
            fetch_request::FetchRequest,
            fetch_response::{FetchResponse, FetchableTopicResponse, PartitionData},
            metadata_response::{MetadataResponse, MetadataResponseBroker},
            response_header::ResponseHeader,
            sasl_authenticate_response::SaslAuthenticateResponse,
            sasl_handshake_response::SaslHandshakeResponse,
        },
    },
};

fn open(address: &str) -> Result<Arc<dyn Source>> {
    let source = MirrorSource {
        addresses: vec![address.to_owned()],
        ..MirrorSource::default()
    };
    KafkaSources.open(&source, &MirrorAccess::default(), "")
}

async fn listen() -> (TcpListener, Arc<dyn Source>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let source = open(&listener.local_addr().unwrap().to_string()).unwrap();
    (listener, source)
}

/// The broker's end of a connection.
struct Peer(TcpStream);

impl Peer {
    async fn accept(listener: &TcpListener) -> Self {
        let mut peer = Self::greet(listener).await;
        peer.advertise().await;
        peer
    }

    async fn greet(listener: &TcpListener) -> Self {
        let mut peer = Self(listener.accept().await.unwrap().0);
        let mut versions = ApiVersionsResponse::default();
        for &(api_key, min_version, max_version) in SUPPORTED_APIS {
            versions.api_keys.push(ApiVersion {
                api_key,
                min_version,
                max_version,
            });
        }
        peer.answer(&|w, version| versions.encode(w, version)).await;
        peer
    }

    async fn advertise(&mut self) {
        let mut metadata = MetadataResponse::default();
        metadata.brokers.push(MetadataResponseBroker {
            node_id: 1,
            host: "127.0.0.1".into(),
            port: self.0.local_addr().unwrap().port().into(),
            rack: None,
        });
        self.answer(&|w, version| metadata.encode(w, version)).await;
    }

    async fn read(&mut self) -> Request {
        let mut frame = vec![0; self.0.read_u32().await.unwrap() as usize];
        self.0.read_exact(&mut frame).await.unwrap();
        Request::decode(frame.into(), self.0.peer_addr().unwrap()).unwrap()
    }

    async fn answer(&mut self, write: &dyn Fn(&mut Writer, i16)) -> Body {
        let Request { format, body, .. } = self.read().await;
        let (mut writer, correlation_id) = (Writer::default(), format.correlation_id);
        ResponseHeader { correlation_id }.encode(&mut writer, format.header_version);
        write(&mut writer, format.version);
        self.0
            .write_all(&writer.into_frame().concat())
            .await
            .unwrap();
        body
    }

    async fn serve(&mut self, response: FetchResponse) -> FetchRequest {
        match self.answer(&|w, version| response.encode(w, version)).await {
            Body::Fetch(request) => request,
            other => panic!("{other:?}"),
        }
    }
}

fn response(session_id: i32, partitions: &[i32]) -> FetchResponse {
    let partitions = partitions.iter().map(|&partition_index| PartitionData {
        partition_index,
        records: Some(Bytes::from_static(b"batch")),
        ..PartitionData::default()
    });
    let topic = FetchableTopicResponse {
        topic: "orders".into(),
        partitions: partitions.collect(),
        ..FetchableTopicResponse::default()
    };
    FetchResponse {
        session_id,
        responses: vec![topic],
        ..FetchResponse::default()
    }
}

/// Fetches from the partitions 0, 1, ... at the offsets.
async fn fetch(fetcher: &mut dyn Fetcher, offsets: &[u64]) -> Result<Vec<Fetched>> {
    let partitions = offsets.iter().zip(0..).map(|(offset, number)| FetchFrom {
        partition: SourcePartition {
            topic: "orders".into(),
            topic_id: None,
            partition: PartitionId::new(number),
        },
        offset: Offset::new(*offset),
        leader_epoch: LeaderEpoch::new(0),
    });
    let request = Fetch {
        partitions: partitions.collect(),
        max_bytes: 1000,
        max_partition_bytes: 1000,
        max_wait: Duration::ZERO,
        isolation: Isolation::ReadUncommitted,
    };
    fetcher.fetch(&request).await
}

/// Returns the epoch of the session, and the partitions that the request names.
fn named(request: &FetchRequest) -> (i32, Vec<i32>) {
    let partitions = request.topics.iter().flat_map(|it| &it.partitions);
    (
        request.session_epoch,
        partitions.map(|it| it.partition).collect(),
    )
}

/// Returns a fetcher that has asked for three partitions, and received records of the first.
async fn fetching(session_id: i32) -> (TcpListener, Peer, Box<dyn Fetcher>) {
    let (listener, source) = listen().await;
    let (catalog, ()) = join!(source.catalog(), async {
        Peer::accept(&listener).await.advertise().await
    });
    catalog.unwrap();
    let mut fetcher = source.fetcher(1);
    let peer = connect(&listener, &mut *fetcher, session_id).await;
    (listener, peer, fetcher)
}

async fn connect(listener: &TcpListener, fetcher: &mut dyn Fetcher, session_id: i32) -> Peer {
    let (fetched, peer) = join!(fetch(fetcher, &[0, 0, 0]), async {
        let mut peer = Peer::accept(listener).await;
        let (epoch, partitions) = named(&peer.serve(response(session_id, &[0])).await);
        assert_eq!((epoch, partitions.len()), (0, 3));
        peer
    });
    assert_eq!(fetched.unwrap()[0].index, 0);
    peer
}

#[tokio::test]
async fn a_session_sends_only_changes_and_survives_its_eviction() {
    let (_, mut peer, mut fetcher) = fetching(7).await;
    let (fetched, request) = join!(fetch(&mut *fetcher, &[5, 0]), peer.serve(response(7, &[1])));
    assert_eq!(named(&request), (1, vec![0]));
    assert_eq!(request.forgotten_topics_data[0].partitions, [2]);
    assert_eq!(fetched.unwrap()[0].index, 1);

    let (fetched, request) = join!(fetch(&mut *fetcher, &[5, 0]), async {
        let error_code = ErrorCode::FetchSessionIdNotFound.code();
        peer.serve(FetchResponse {
            error_code,
            ..FetchResponse::default()
        })
        .await;
        peer.serve(response(8, &[0, 1])).await
    });
    assert_eq!(named(&request), (0, vec![0, 1]));
    assert_eq!(fetched.unwrap().len(), 2);
}

#[tokio::test]
async fn a_throttled_answer_is_not_taken_for_an_empty_one() {
    let (_, mut peer, mut fetcher) = fetching(7).await;
    let throttled = FetchResponse {
        throttle_time_ms: 1,
        ..response(7, &[])
    };
    let (fetched, request) = join!(fetch(&mut *fetcher, &[5, 0, 0]), async {
        peer.serve(throttled).await;
        peer.serve(response(7, &[2])).await
    });
    assert_eq!((named(&request), request.max_bytes), ((2, vec![]), 500));
    assert_eq!(fetched.unwrap()[0].index, 2);
}

/// Answers one request for a token, and returns it.
async fn issue(listener: &TcpListener, status: u16, body: &str) -> String {
    let (mut stream, mut request) = (listener.accept().await.unwrap().0, Vec::new());
    while !request.ends_with(b"scope=a%20b") {
        request.push(stream.read_u8().await.unwrap());
    }
    let answer = format!("HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}");
    stream.write_all(answer.as_bytes()).await.unwrap();
    String::from_utf8(request).unwrap()
}

#[tokio::test]
async fn a_token_is_requested_and_presented_as_the_rfcs_say() {
    let ((listener, _), (issuer, _)) = (listen().await, listen().await);
    let source = MirrorSource {
        addresses: vec![listener.local_addr().unwrap().to_string()],
        mechanism: "OAUTHBEARER".to_owned(),
        user: "a:b".to_owned(),
        secrets: Some(MirrorSecrets {
            password: "secret+".to_owned(),
            ..MirrorSecrets::default()
        }),
        ..MirrorSource::default()
    };
    let access = MirrorAccess {
        token_url: format!("http://{}/token", issuer.local_addr().unwrap()),
        scope: "a b".to_owned(),
        extensions: [("pool".to_owned(), "p1".to_owned())].into(),
        ..MirrorAccess::default()
    };
    let source = KafkaSources.open(&source, &access, "").unwrap();
    let greet = async || {
        let mut peer = Peer::greet(&listener).await;
        let accepted = SaslHandshakeResponse::default();
        peer.answer(&|w, version| accepted.encode(w, version)).await;
        peer
    };
    let reply = async |peer: &mut Peer, challenge: &'static str| {
        let response = SaslAuthenticateResponse {
            auth_bytes: challenge.into(),
            ..SaslAuthenticateResponse::default()
        };
        match peer.answer(&|w, version| response.encode(w, version)).await {
            Body::SaslAuthenticate(request) => request.auth_bytes,
            other => panic!("{other:?}"),
        }
    };

    let denial = r#"{"error":"invalid_client","error_description":"secret+"}"#;
    let (catalog, _peer, request) = join!(source.catalog(), greet(), issue(&issuer, 401, denial));
    let error = catalog.unwrap_err().message;
    assert!(
        error.contains("invalid_client") && !error.contains("secret+"),
        "{error}"
    );
    // The Base64 of `a%3Ab:secret%2B`.
    assert!(
        request.contains("Basic YSUzQWI6c2VjcmV0JTJC\r\n"),
        "{request}"
    );
    assert!(request.ends_with("\r\n\r\ngrant_type=client_credentials&scope=a%20b"));

    let (catalog, ()) = join!(source.catalog(), async {
        let mut peer = greet().await;
        issue(&issuer, 200, r#"{"access_token":"old","expires_in":3600}"#).await;
        reply(&mut peer, r#"{"status":"invalid_token"}"#).await;
    });
    assert!(catalog.unwrap_err().message.contains("refuses the token"));

    let (catalog, ()) = join!(source.catalog(), async {
        let mut peer = greet().await;
        issue(
            &issuer,
            200,
            r#"{"access_token":"new","expires_in":"3600"}"#,
        )
        .await;
        assert_eq!(
            reply(&mut peer, "").await,
            "n,,\x01auth=Bearer new\x01pool=p1\x01\x01"
        );
        peer.advertise().await;
    });
    catalog.unwrap();
}

#[tokio::test]
async fn without_a_session_the_served_partition_goes_last() {
    let (_, mut peer, mut fetcher) = fetching(0).await;
    let (_, request) = join!(
        fetch(&mut *fetcher, &[5, 0, 0]),
        peer.serve(response(0, &[]))
    );
    assert_eq!(named(&request), (0, vec![1, 2, 0]));
}

#[tokio::test]
async fn a_lost_connection_or_a_wrong_partition_fails_one_fetch() {
    let (listener, peer, mut fetcher) = fetching(7).await;
    drop(peer);
    let lost = fetch(&mut *fetcher, &[0, 0, 0]).await;
    assert_eq!(lost.unwrap_err().kind, SourceErrorKind::Unavailable);
    for partitions in [[1, 1], [0, 3]] {
        let mut peer = connect(&listener, &mut *fetcher, 7).await;
        let (fetched, _) = join!(
            fetch(&mut *fetcher, &[0, 0, 0]),
            peer.serve(response(7, &partitions))
        );
        assert_eq!(fetched.unwrap_err().kind, SourceErrorKind::Malformed);
    }
}

#[tokio::test]
async fn a_wrong_answer_is_named() {
    let answers: [(&[u8], &str); 6] = [
        (
            b"HTTP/1.1 400 Bad Request\r\n",
            "does not speak Kafka's protocol",
        ),
        (b"\x15\x03\x03\0\x02\x02\x50", "the port uses TLS"),
        (b"\x7f\xff\xff\xff\0\0\0\x01", "and the limit is"),
        (b"\0\0\0\0\0\0\0\x01", "does not speak Kafka's protocol"),
        (
            b"\0\0\0\x0a\0\0\0\x01\0\0\x7f\xff\xff\xff",
            "malformed answer",
        ),
        (b"\0\0\0\x0a\0\0\0\x01\0", "closed the connection"),
    ];
    let (listener, source) = listen().await;
    for (answer, cause) in answers {
        let (catalog, ()) = join!(source.catalog(), async {
            let mut peer = Peer(listener.accept().await.unwrap().0);
            peer.read().await;
            peer.0.write_all(answer).await.unwrap();
        });
        let error = catalog.unwrap_err();
        assert!(error.message.contains(cause), "{error}");
    }
}

#[test]
fn an_invalid_address_is_refused_without_being_repeated() {
    for address in [
        "",
        "localhost",
        "localhost:0",
        ":9092",
        "kafka://ada:secret@localhost:9092",
    ] {
        let error = open(address).unwrap_err().message;
        assert!(error.contains("HOST:PORT") && !error.contains("secret"));
    }
    open("[::1]:9092").unwrap();
}
