//! Tests of the Kafka listener of a node.

use std::{future::Future, net::SocketAddr, time::Duration};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use quipu_broker::BrokerConfig;
use quipu_model::{
    TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_testing::TestNode;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};

use crate::{
    KafkaConfig,
    error::ErrorCode,
    wire::{
        Reader, Writer,
        messages::{
            api_versions_request::ApiVersionsRequest,
            api_versions_response::ApiVersionsResponse,
            describe_topic_partitions_request::DescribeTopicPartitionsRequest,
            describe_topic_partitions_response::DescribeTopicPartitionsResponse,
            fetch_request::{FetchPartition, FetchRequest, FetchTopic},
            fetch_response::FetchResponse,
            incremental_alter_configs_request::{
                AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
            },
            incremental_alter_configs_response::IncrementalAlterConfigsResponse,
            join_group_request::{JoinGroupRequest, JoinGroupRequestProtocol},
            join_group_response::JoinGroupResponse,
            metadata_request::{MetadataRequest, MetadataRequestTopic},
            metadata_response::MetadataResponse,
            offset_commit_request::{
                OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
            },
            offset_commit_response::OffsetCommitResponse,
            offset_fetch_request::{OffsetFetchRequest, OffsetFetchRequestTopic},
            offset_fetch_response::OffsetFetchResponse,
            produce_request::{PartitionProduceData, ProduceRequest, TopicProduceData},
            produce_response::ProduceResponse,
            request_header::RequestHeader,
        },
    },
};

mod admin;
mod bad_input;
mod calls;
mod consumer_groups;
mod limits;
mod long_polls;
mod security;
mod settings;
mod share_groups;
mod transactions;

const METADATA_VERSION: i16 = 8;
const PRODUCE_VERSION: i16 = 8;
const FETCH_VERSION: i16 = 11;
const JOIN_VERSION: i16 = 5;
const COMMIT_VERSION: i16 = 7;
const OFFSET_FETCH_VERSION: i16 = 5;

type Change<'a> = Box<dyn FnOnce(&mut BrokerConfig) + 'a>;

struct Node {
    broker: TestNode,
    address: SocketAddr,
}

impl Node {
    async fn start(change: impl FnOnce(&mut BrokerConfig), config: KafkaConfig) -> Self {
        let anywhere: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let listener = quipu_broker::api::Port::bind(anywhere).unwrap();
        let address = listener.address();
        let starting = TestNode::start(|config| {
            config.advertised_kafka = Some(address.to_string());
            change(config);
        });
        let mut broker = starting.await.unwrap();
        broker.attach(|api| crate::serve(listener, api, config));
        Self { broker, address }
    }
}

fn with_node<T: Future<Output = ()>>(config: KafkaConfig, test: impl FnOnce(SocketAddr) -> T) {
    with_broker(|_| {}, config, test);
}

/// Starts a node with changed settings, runs a test against it, and stops the node.
fn with_broker<T: Future<Output = ()>>(
    change: impl FnOnce(&mut BrokerConfig),
    config: KafkaConfig,
    test: impl FnOnce(SocketAddr) -> T,
) {
    run_test(
        Box::new(change),
        config,
        Box::new(|address| Box::pin(test(address))),
    );
}

/// Takes boxes, so that the runtime and the start of a node are compiled once for all tests.
fn run_test<'a>(
    change: Change<'_>,
    config: KafkaConfig,
    test: Box<dyn FnOnce(SocketAddr) -> LocalBoxFuture<'a, ()> + 'a>,
) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build();
    runtime.unwrap().block_on(async {
        let node = Node::start(change, config).await;
        test(node.address).await;
        node.broker.shutdown().await.unwrap();
    });
}

async fn connect(address: SocketAddr) -> Client {
    Client {
        stream: TcpStream::connect(address).await.unwrap(),
    }
}

struct Client<S = TcpStream> {
    stream: S,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    async fn send(
        &mut self,
        key_and_version: (i16, i16),
        correlation_id: i32,
        write: impl FnOnce(&mut Writer),
    ) {
        self.send_headed(key_and_version, correlation_id, 1, write)
            .await;
    }

    async fn send_flexible(
        &mut self,
        key_and_version: (i16, i16),
        correlation_id: i32,
        write: impl FnOnce(&mut Writer),
    ) {
        self.send_headed(key_and_version, correlation_id, 2, write)
            .await;
    }

    async fn send_headed(
        &mut self,
        (key, version): (i16, i16),
        correlation_id: i32,
        header_version: i16,
        write: impl FnOnce(&mut Writer),
    ) {
        let mut writer = Writer::default();
        let header = RequestHeader {
            request_api_key: key,
            request_api_version: version,
            correlation_id,
            client_id: Some("test".into()),
        };
        header.encode(&mut writer, header_version);
        write(&mut writer);
        self.send_frame(writer).await;
    }

    async fn send_frame(&mut self, writer: Writer) {
        self.stream
            .write_all(&writer.into_frame().concat())
            .await
            .unwrap();
        self.stream.flush().await.unwrap();
    }

    async fn receive(&mut self) -> (i32, Bytes) {
        let length = self.stream.read_u32().await.unwrap();
        let mut body = vec![0; length as usize];
        self.stream.read_exact(&mut body).await.unwrap();
        let body = Bytes::from(body);
        let id = i32::from_be_bytes(body[..4].try_into().unwrap());
        (id, body.slice(4..))
    }

    /// Sends a request in a flexible version and returns the response after its header.
    async fn call(
        &mut self,
        key_and_version: (i16, i16),
        write: impl FnOnce(&mut Writer),
    ) -> Reader {
        self.send_flexible(key_and_version, 1, write).await;
        let (_, body) = self.receive().await;
        Reader::new(body.slice(1..))
    }

    async fn ask_metadata(&mut self, correlation_id: i32, topic: &str) {
        let request = MetadataRequest {
            topics: Some(vec![MetadataRequestTopic {
                name: Some(topic.into()),
                ..MetadataRequestTopic::default()
            }]),
            allow_auto_topic_creation: true,
            ..MetadataRequest::default()
        };
        let key_and_version = (MetadataRequest::KEY, METADATA_VERSION);
        self.send(key_and_version, correlation_id, |w| {
            request.encode(w, METADATA_VERSION)
        })
        .await;
    }

    async fn produce(&mut self, correlation_id: i32, acks: i16, topic: &str, records: Bytes) {
        let request = ProduceRequest {
            acks,
            timeout_ms: 30_000,
            topic_data: vec![TopicProduceData {
                name: topic.into(),
                partition_data: vec![PartitionProduceData {
                    index: 0,
                    records: Some(records),
                }],
                ..TopicProduceData::default()
            }],
            ..ProduceRequest::default()
        };
        let key_and_version = (ProduceRequest::KEY, PRODUCE_VERSION);
        self.send(key_and_version, correlation_id, |w| {
            request.encode(w, PRODUCE_VERSION)
        })
        .await;
    }

    async fn create(&mut self, topic: &str) {
        loop {
            self.ask_metadata(0, topic).await;
            let (_, body) = self.receive().await;
            let metadata =
                MetadataResponse::decode(&mut Reader::new(body), METADATA_VERSION).unwrap();
            let partitions = &metadata.topics[0].partitions;
            if partitions.iter().any(|partition| partition.leader_id == 1) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until the node responds or closes the connection. The time is limited, because the
    /// node closes every silent connection after its default `request_timeout`, whatever it sent.
    async fn is_closed(&mut self) -> bool {
        let limit = KafkaConfig::default().request_timeout * 2 / 3;
        let mut byte = [0; 1];
        let read = tokio::time::timeout(limit, self.stream.read(&mut byte)).await;
        // A reset also counts as a close.
        !matches!(read.expect("the node neither responds nor closes"), Ok(1))
    }
}

fn fetch_at(offset: i64, max_wait_ms: i32) -> FetchRequest {
    FetchRequest {
        max_wait_ms,
        min_bytes: 1,
        max_bytes: 1 << 20,
        session_epoch: -1,
        topics: vec![FetchTopic {
            topic: "orders".into(),
            partitions: vec![FetchPartition {
                fetch_offset: offset,
                partition_max_bytes: 1 << 20,
                ..FetchPartition::default()
            }],
            ..FetchTopic::default()
        }],
        ..FetchRequest::default()
    }
}

fn batch(value: &str) -> Bytes {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.append(TimestampMs::new(1), None, Some(value.as_bytes()), &[]);
    builder.build().unwrap().into_bytes()
}

fn error_and_offset(body: Bytes) -> (i16, i64) {
    let response = ProduceResponse::decode(&mut Reader::new(body), PRODUCE_VERSION).unwrap();
    let partition = &response.responses[0].partition_responses[0];
    (partition.error_code, partition.base_offset)
}

#[test]
fn pipelined_requests_are_answered_in_order() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        for id in 0..200 {
            if id % 10 == 9 {
                client.ask_metadata(id, "orders").await;
            } else {
                let value = "x".repeat((id as usize * 37) % 500);
                client.produce(id, -1, "orders", batch(&value)).await;
            }
        }
        let mut next_offset = 0;
        for id in 0..200 {
            let (response_id, body) = client.receive().await;
            assert_eq!(response_id, id);
            if id % 10 != 9 {
                assert_eq!(error_and_offset(body), (0, next_offset));
                next_offset += 1;
            }
        }
    });
}

#[test]
fn fetch_returns_produced_bytes() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let sent = batch(&"knot".repeat(1000));
        client.produce(1, -1, "orders", sent.clone()).await;
        client.receive().await;
        let request = fetch_at(0, 10_000);
        let key_and_version = (FetchRequest::KEY, FETCH_VERSION);
        client
            .send(key_and_version, 2, |w| request.encode(w, FETCH_VERSION))
            .await;
        let (_, body) = client.receive().await;
        let response = FetchResponse::decode(&mut Reader::new(body), FETCH_VERSION).unwrap();
        let partition = &response.responses[0].partitions[0];
        assert_eq!((partition.error_code, partition.high_watermark), (0, 1));
        let records = partition.records.clone().unwrap();
        // The log changes only the bytes that the checksum does not cover.
        assert_eq!(records[16..], sent[16..]);
    });
}

#[test]
fn next_offset_after_leader_ack_is_in_range() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        for offset in 0..100 {
            client.produce(1, 1, "orders", batch("a")).await;
            assert_eq!(error_and_offset(client.receive().await.1), (0, offset));
            let request = fetch_at(offset + 1, 0);
            let key_and_version = (FetchRequest::KEY, FETCH_VERSION);
            client
                .send(key_and_version, 2, |w| request.encode(w, FETCH_VERSION))
                .await;
            let (_, body) = client.receive().await;
            let response = FetchResponse::decode(&mut Reader::new(body), FETCH_VERSION).unwrap();
            assert_eq!(response.responses[0].partitions[0].error_code, 0);
        }
    });
}

#[test]
fn acks_none_gets_no_response_and_failure_disconnects() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        client.produce(1, 0, "orders", batch("a")).await;
        client.produce(2, -1, "orders", batch("b")).await;
        let (id, body) = client.receive().await;
        assert_eq!((id, error_and_offset(body)), (2, (0, 1)));
        client.produce(3, 0, "nowhere", batch("a")).await;
        assert!(client.is_closed().await);
    });
}

#[test]
fn unknown_api_versions_request_gets_supported_versions() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.send((ApiVersionsRequest::KEY, 99), 7, |_| ()).await;
        let (id, body) = client.receive().await;
        let response = ApiVersionsResponse::decode(&mut Reader::new(body), 0).unwrap();
        assert_eq!(id, 7);
        assert_eq!(response.error_code, ErrorCode::UnsupportedVersion.code());
        let produce = response
            .api_keys
            .iter()
            .find(|api| api.api_key == ProduceRequest::KEY);
        assert_eq!(produce.unwrap().min_version, 0);
    });
}

#[test]
fn wrong_broker_or_cluster_requires_rebootstrap() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.ask_metadata(1, "orders").await;
        let (_, body) = client.receive().await;
        let metadata = MetadataResponse::decode(&mut Reader::new(body), METADATA_VERSION).unwrap();
        let own = metadata.cluster_id;
        for (cluster, node, error) in [
            (None, -1, ErrorCode::None),
            (own.clone(), 1, ErrorCode::None),
            (own.clone(), 2, ErrorCode::RebootstrapRequired),
            (Some("other".into()), 1, ErrorCode::RebootstrapRequired),
            (own, -1, ErrorCode::InvalidRequest),
            (None, 1, ErrorCode::InvalidRequest),
        ] {
            let request = ApiVersionsRequest {
                cluster_id: cluster,
                node_id: node,
                ..ApiVersionsRequest::default()
            };
            let key_and_version = (ApiVersionsRequest::KEY, 5);
            client
                .send_flexible(key_and_version, 1, |w| request.encode(w, 5))
                .await;
            let (_, body) = client.receive().await;
            let response = ApiVersionsResponse::decode(&mut Reader::new(body), 5).unwrap();
            assert_eq!(response.error_code, error.code(), "{request:?}");
            assert_eq!(response.api_keys.is_empty(), error != ErrorCode::None);
        }
    });
}

#[test]
fn describe_topic_partitions_has_no_null_lists() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        let request = DescribeTopicPartitionsRequest {
            response_partition_limit: 10,
            ..DescribeTopicPartitionsRequest::default()
        };
        let key_and_version = (DescribeTopicPartitionsRequest::KEY, 0);
        let mut body = client.call(key_and_version, |w| request.encode(w, 0)).await;
        let response = DescribeTopicPartitionsResponse::decode(&mut body, 0).unwrap();
        let partition = &response.topics[0].partitions[0];
        assert_eq!(partition.eligible_leader_replicas, Some(Vec::new()));
        assert_eq!(partition.last_known_elr, Some(Vec::new()));
    });
}

fn join(member_id: &str) -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: "g".into(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 30_000,
        member_id: member_id.into(),
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol {
            name: "range".into(),
            metadata: Bytes::from_static(b"a"),
        }],
        ..JoinGroupRequest::default()
    }
}

impl Client {
    async fn joined(&mut self, request: JoinGroupRequest) -> JoinGroupResponse {
        let key_and_version = (JoinGroupRequest::KEY, JOIN_VERSION);
        self.send(key_and_version, 1, |w| request.encode(w, JOIN_VERSION))
            .await;
        let (_, body) = self.receive().await;
        JoinGroupResponse::decode(&mut Reader::new(body), JOIN_VERSION).unwrap()
    }

    /// Commits an offset of group "g", optionally as a member, and returns the error code.
    async fn commit(&mut self, member_id: &str, generation: i32, offset: i64) -> i16 {
        let request = OffsetCommitRequest {
            group_id: "g".into(),
            generation_id_or_member_epoch: generation,
            member_id: member_id.into(),
            group_instance_id: member_id.is_empty().then(|| "instance".into()),
            topics: vec![OffsetCommitRequestTopic {
                name: "orders".into(),
                partitions: vec![OffsetCommitRequestPartition {
                    committed_offset: offset,
                    committed_leader_epoch: 3,
                    committed_metadata: Some("m".into()),
                    ..OffsetCommitRequestPartition::default()
                }],
                ..OffsetCommitRequestTopic::default()
            }],
            ..OffsetCommitRequest::default()
        };
        let key_and_version = (OffsetCommitRequest::KEY, COMMIT_VERSION);
        self.send(key_and_version, 1, |w| request.encode(w, COMMIT_VERSION))
            .await;
        let (_, body) = self.receive().await;
        let response = OffsetCommitResponse::decode(&mut Reader::new(body), COMMIT_VERSION);
        response.unwrap().topics[0].partitions[0].error_code
    }

    /// Returns offset, epoch and error of partitions 0 and 9 of "orders" for group "g".
    async fn offsets(&mut self) -> Vec<(i64, i32, i16)> {
        let request = OffsetFetchRequest {
            group_id: "g".into(),
            topics: Some(vec![OffsetFetchRequestTopic {
                name: "orders".into(),
                partition_indexes: vec![0, 9],
            }]),
            ..OffsetFetchRequest::default()
        };
        let key_and_version = (OffsetFetchRequest::KEY, OFFSET_FETCH_VERSION);
        self.send(key_and_version, 1, |w| {
            request.encode(w, OFFSET_FETCH_VERSION)
        })
        .await;
        let (_, body) = self.receive().await;
        let mut reader = Reader::new(body);
        let response = OffsetFetchResponse::decode(&mut reader, OFFSET_FETCH_VERSION).unwrap();
        let found = response.topics[0].partitions.iter();
        let found = found.map(|it| {
            let (offset, epoch) = (it.committed_offset, it.committed_leader_epoch);
            (offset, epoch, it.error_code)
        });
        found.collect()
    }
}

#[test]
fn waiting_join_does_not_block_other_connections() {
    with_node(KafkaConfig::default(), |address| async move {
        let (mut first, mut second) = (connect(address).await, connect(address).await);
        first.create("orders").await;
        let response = loop {
            let response = first.joined(join("")).await;
            if response.error_code == ErrorCode::MemberIdRequired.code() {
                break response;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        let key_and_version = (JoinGroupRequest::KEY, JOIN_VERSION);
        let request = join(&response.member_id);
        first
            .send(key_and_version, 7, |w| request.encode(w, JOIN_VERSION))
            .await;
        first.ask_metadata(8, "orders").await;
        second.ask_metadata(9, "orders").await;
        assert_eq!(second.receive().await.0, 9);
        let (id, body) = first.receive().await;
        assert_eq!(id, 7);
        let joined = JoinGroupResponse::decode(&mut Reader::new(body), JOIN_VERSION).unwrap();
        assert_eq!((joined.error_code, joined.generation_id), (0, 1));
        assert_eq!(joined.leader, joined.member_id);
        assert_eq!(joined.members.len(), 1);
        assert_eq!(first.receive().await.0, 8);

        // The member has not synced yet, and a client outside the group cannot commit.
        let early = first.commit(&joined.member_id, 1, 5).await;
        assert_eq!(early, ErrorCode::RebalanceInProgress.code());
        let outside = first.commit("", -1, 5).await;
        assert_eq!(outside, ErrorCode::UnknownMemberId.code());
        let stale = first.commit(&joined.member_id, 0, 5).await;
        assert_eq!(stale, ErrorCode::IllegalGeneration.code());
    });
}

#[test]
fn committed_offsets_are_fetched_unchanged() {
    with_node(KafkaConfig::default(), |address| async move {
        let mut client = connect(address).await;
        client.create("orders").await;
        while client.commit("", -1, 42).await != 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(client.offsets().await, [(42, 3, 0), (-1, -1, 0)]);
        // A consumer that assigns its own partitions can still send a member id.
        assert_eq!(client.commit("me", -1, 43).await, 0);
        assert_eq!(client.offsets().await, [(43, 3, 0), (-1, -1, 0)]);
        // kafkajs commits negative offsets to start from the beginning or the end.
        assert_eq!(client.commit("", -1, -2).await, 0);
        assert_eq!(client.offsets().await, [(-2, 3, 0), (-1, -1, 0)]);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn panic_of_a_server_fails_the_node_with_its_cause() {
    let mut node = Node::start(|_| {}, KafkaConfig::default()).await;
    node.broker.attach(|_| async { panic!("out of yarn") });
    let cause = node.broker.failed().await.to_string();
    assert!(cause.contains("out of yarn"), "{cause}");
}
