//! Starts a node in a temporary directory, and creates clients and requests for it.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

use std::net::SocketAddr;

use bytes::Bytes;
use prost::Message;
use quipu_broker::BrokerConfig;
use quipu_model::{
    ProducerEpoch, ProducerId, Sequence, TimestampMs,
    batch::{BatchBuilder, Compression, split_batches},
};
use quipu_proto::v1::{self, admin_client::AdminClient, log_client::LogClient};
use quipu_testing::TestNode;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tonic::{Status, transport::Channel};

/// A running node.
pub(crate) struct Node(TestNode);

impl Node {
    pub(crate) async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// Starts a node with a changed configuration.
    pub(crate) async fn start_with(change: impl FnOnce(&mut BrokerConfig)) -> Self {
        Self(TestNode::start(change).await.unwrap())
    }

    /// Returns the configuration of the node, with other ports.
    pub(crate) fn config(&self) -> BrokerConfig {
        let any = "127.0.0.1:0".parse().unwrap();
        BrokerConfig {
            grpc_listen: any,
            http_listen: any,
            ..self.0.config().clone()
        }
    }

    pub(crate) async fn stop(self) {
        self.0.shutdown().await.unwrap();
    }

    pub(crate) async fn restart(mut self) -> Self {
        self.0.restart().await.unwrap();
        self
    }

    pub(crate) fn grpc_address(&self) -> SocketAddr {
        self.0.addresses().grpc
    }

    pub(crate) async fn channel(&self) -> Channel {
        let address = format!("http://{}", self.grpc_address());
        Channel::from_shared(address)
            .unwrap()
            .connect()
            .await
            .unwrap()
    }

    pub(crate) async fn log(&self) -> LogClient<Channel> {
        LogClient::new(self.channel().await).max_encoding_message_size(64 << 20)
    }

    pub(crate) async fn admin(&self) -> AdminClient<Channel> {
        AdminClient::new(self.channel().await)
    }

    pub(crate) async fn create(&self, name: &str, partitions: u32) {
        let request = v1::CreateTopicRequest {
            name: name.to_owned(),
            partitions,
            ..v1::CreateTopicRequest::default()
        };
        self.admin().await.create_topic(request).await.unwrap();
    }

    pub(crate) async fn delete(&self, name: &str) {
        let request = v1::DeleteTopicRequest {
            name: name.to_owned(),
        };
        self.admin().await.delete_topic(request).await.unwrap();
    }

    pub(crate) async fn cluster(&self) -> v1::DescribeClusterResponse {
        let request = v1::DescribeClusterRequest {};
        let described = self.admin().await.describe_cluster(request).await;
        described.unwrap().into_inner()
    }

    /// Sends a GET request. Returns the status and the body.
    pub(crate) async fn http(&self, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.0.addresses().http).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: test\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        let status = answer[9..12].parse().unwrap();
        (status, answer)
    }
}

pub(crate) fn builder(values: &[&str]) -> BatchBuilder {
    let mut builder = BatchBuilder::new(Compression::None);
    for value in values {
        builder.append(TimestampMs::new(1), None, Some(value.as_bytes()), &[]);
    }
    builder
}

/// Creates a batch with these values.
pub(crate) fn batch(values: &[&str]) -> Bytes {
    builder(values).build().unwrap().into_bytes()
}

/// Creates a batch of an idempotent producer.
pub(crate) fn idempotent_batch(
    id: &v1::InitProducerIdResponse,
    sequence: i32,
    values: &[&str],
) -> Bytes {
    let mut builder = builder(values);
    builder.set_producer(
        ProducerId::new(id.producer_id),
        ProducerEpoch::new(i16::try_from(id.producer_epoch).unwrap()),
        Sequence::new(sequence),
    );
    builder.build().unwrap().into_bytes()
}

/// Creates a batch with a valid checksum whose header claims two billion records.
pub(crate) fn batch_with_wrong_record_count() -> Bytes {
    let mut bytes = batch(&["a", "b"]).to_vec();
    let count = 2_000_000_000i32;
    bytes[23..27].copy_from_slice(&(count - 1).to_be_bytes());
    bytes[57..61].copy_from_slice(&count.to_be_bytes());
    let crc = crc32c::crc32c(&bytes[21..]);
    bytes[17..21].copy_from_slice(&crc.to_be_bytes());
    bytes.into()
}

/// Creates a produce request with an encoded batch.
pub(crate) fn batch_request(topic: &str, partition: u32, batch: Bytes) -> v1::ProduceRequest {
    v1::ProduceRequest {
        topic: topic.to_owned(),
        partition,
        payload: Some(v1::produce_request::Payload::Batch(batch)),
        ..v1::ProduceRequest::default()
    }
}

/// Creates a produce request with plain records.
pub(crate) fn records_request(topic: &str, partition: u32, values: &[&str]) -> v1::ProduceRequest {
    let record = |value: &&str| v1::PlainRecord {
        value: Some(Bytes::copy_from_slice(value.as_bytes())),
        ..v1::PlainRecord::default()
    };
    let records = values.iter().map(record).collect();
    v1::ProduceRequest {
        topic: topic.to_owned(),
        partition,
        payload: Some(v1::produce_request::Payload::Records(v1::PlainRecords {
            records,
        })),
        ..v1::ProduceRequest::default()
    }
}

/// Sets the timestamp of all plain records in a request.
pub(crate) fn set_timestamps(request: &mut v1::ProduceRequest, timestamp_ms: i64) {
    if let Some(v1::produce_request::Payload::Records(records)) = &mut request.payload {
        for record in &mut records.records {
            record.timestamp_ms = Some(timestamp_ms);
        }
    }
}

/// Creates a fetch request that does not wait for records.
pub(crate) fn fetch(topic: &str, partition: u32, offset: u64) -> v1::FetchRequest {
    v1::FetchRequest {
        topic: topic.to_owned(),
        partition,
        offset,
        ..v1::FetchRequest::default()
    }
}

/// Returns the offsets and values of all records in `batches`.
pub(crate) fn records(batches: Bytes) -> Vec<(u64, String)> {
    split_batches(batches)
        .flat_map(|batch| batch.unwrap().records().unwrap())
        .map(|record| {
            let record = record.unwrap();
            let value = record.value.unwrap().to_vec();
            (record.offset.get(), String::from_utf8(value).unwrap())
        })
        .collect()
}

/// Returns the `quipu.v1.Error` in the details of a status.
pub(crate) fn error_of(status: &Status) -> v1::Error {
    let details = tonic_types::pb::Status::decode(status.details()).unwrap();
    let own = details
        .details
        .iter()
        .find(|d| d.type_url.ends_with("/quipu.v1.Error"));
    v1::Error::decode(
        &own.expect("the status should contain a quipu.v1.Error")
            .value[..],
    )
    .unwrap()
}
