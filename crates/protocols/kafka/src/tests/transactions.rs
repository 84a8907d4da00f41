//! Tests of transactions, and a producer that sends each request only when a test says so.

mod admin;
mod offsets;
mod reads;
mod share_groups;
mod writes;

use std::{net::SocketAddr, time::Duration};

use quipu_broker::api::TransactionVersion::{self, V1, V2};
use quipu_model::{
    Decision, ProducerEpoch, ProducerId, Sequence, TimestampMs,
    batch::{BatchBuilder, Compression, Marker, split_batches},
};
use tokio::time::{sleep, timeout};

use super::{
    Client,
    calls::{add, build, codes},
    connect, fetch_at, with_node,
};
use crate::{
    KafkaConfig,
    error::ErrorCode,
    wire::{
        Call,
        messages::{
            add_partitions_to_txn_request::AddPartitionsToTxnRequest,
            describe_transactions_request::DescribeTransactionsRequest,
            describe_transactions_response::DescribedTransaction, end_txn_request::EndTxnRequest,
            fetch_request::FetchRequest, fetch_response::PartitionData,
            init_producer_id_request::InitProducerIdRequest, produce_request::ProduceRequest,
        },
    },
};

const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;
const MAX_TIMEOUT_MS: i32 = 900_000;
const RETRY_BACKOFF: Duration = Duration::from_millis(10);
/// The errors that a starting or busy node can cause.
const TRANSIENT_ERRORS: [ErrorCode; 5] = [
    ErrorCode::CoordinatorLoadInProgress,
    ErrorCode::CoordinatorNotAvailable,
    ErrorCode::NotCoordinator,
    ErrorCode::NotEnoughReplicas,
    ErrorCode::ConcurrentTransactions,
];

/// Runs a test once for each version, on a new node with the topic "orders" and the producer "tx".
fn with_producer(versions: &[TransactionVersion], test: impl AsyncFn(Producer)) {
    for version in versions {
        with_node(KafkaConfig::default(), |address| {
            let test = &test;
            let testing = async move {
                let mut client = connect(address).await;
                client.create("orders").await;
                test(Producer::start(address, "tx", *version).await).await;
            };
            async { timeout(Duration::from_secs(240), testing).await.unwrap() }
        });
    }
}

struct Producer {
    client: Client,
    address: SocketAddr,
    name: &'static str,
    version: TransactionVersion,
    id: i64,
    epoch: i16,
    sequence: i32,
}

impl Producer {
    async fn start(address: SocketAddr, name: &'static str, version: TransactionVersion) -> Self {
        let client = connect(address).await;
        let mut producer = Self {
            client,
            address,
            name,
            version,
            id: -1,
            epoch: -1,
            sequence: 0,
        };
        producer.init(MAX_TIMEOUT_MS).await;
        producer
    }

    /// Sends a request until it has no transient error, and checks its other errors.
    async fn expect<R: Call>(
        &mut self,
        request: &R,
        version: i16,
        errors: &[ErrorCode],
    ) -> R::Response {
        loop {
            let response = self.client.ask_in(request, version).await;
            let found = codes(&response);
            if !TRANSIENT_ERRORS.iter().any(|it| found.contains(&it.code())) {
                let expected: Vec<_> = errors.iter().map(|it| it.code()).collect();
                assert_eq!(found, expected, "{} {version}: {response:?}", R::NAME);
                return response;
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    fn produce_version(&self) -> i16 {
        if self.version == V1 { 11 } else { 12 }
    }

    /// Returns the version of EndTxn and TxnOffsetCommit.
    fn end_version(&self) -> i16 {
        if self.version == V1 { 4 } else { 5 }
    }

    fn init_request(&self, transaction_timeout_ms: i32) -> InitProducerIdRequest {
        InitProducerIdRequest {
            transactional_id: Some(self.name.into()),
            transaction_timeout_ms,
            producer_id: self.id,
            producer_epoch: self.epoch,
        }
    }

    fn add_request(&self) -> AddPartitionsToTxnRequest {
        build(|r: &mut AddPartitionsToTxnRequest| {
            r.transactional_id = self.name.into();
            (r.producer_id, r.producer_epoch) = (self.id, self.epoch);
            let topic = add(&mut r.topics);
            topic.name = "orders".into();
            topic.partitions = vec![0];
        })
    }

    fn produce_request(&self, value: &str) -> ProduceRequest {
        let mut batch = BatchBuilder::new(Compression::None);
        batch.append(TimestampMs::new(1), None, Some(value.as_bytes()), &[]);
        let (id, epoch) = (ProducerId::new(self.id), ProducerEpoch::new(self.epoch));
        batch.set_producer(id, epoch, Sequence::new(self.sequence));
        batch.set_transactional();
        build(|r: &mut ProduceRequest| {
            r.transactional_id = Some(self.name.into());
            (r.acks, r.timeout_ms) = (-1, 120_000);
            let topic = add(&mut r.topic_data);
            topic.name = "orders".into();
            add(&mut topic.partition_data).records = Some(batch.build().unwrap().into_bytes());
        })
    }

    fn end_request(&self, decision: Decision) -> EndTxnRequest {
        EndTxnRequest {
            transactional_id: self.name.into(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            committed: decision == Decision::Commit,
        }
    }

    async fn init(&mut self, timeout_ms: i32) {
        let response = self.expect(&self.init_request(timeout_ms), 5, &[]).await;
        (self.id, self.epoch, self.sequence) = (response.producer_id, response.producer_epoch, 0);
    }

    async fn add_partition(&mut self) {
        if self.version == V1 {
            self.expect(&self.add_request(), 3, &[]).await;
        }
    }

    async fn send(&mut self, value: &str) {
        self.add_partition().await;
        self.expect(&self.produce_request(value), self.produce_version(), &[])
            .await;
        self.sequence += 1;
    }

    /// Ends the transaction and waits for its markers.
    async fn end(&mut self, decision: Decision) {
        let next = self
            .expect(&self.end_request(decision), self.end_version(), &[])
            .await;
        if self.version == V2 {
            assert_eq!(
                (next.producer_id, next.producer_epoch),
                (self.id, self.epoch + 1)
            );
            (self.epoch, self.sequence) = (next.producer_epoch, 0);
        }
        self.wait_until_complete().await;
    }

    async fn wait_until_complete(&mut self) {
        while !self.describe().await.state.starts_with("Complete") {
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn describe(&mut self) -> DescribedTransaction {
        let request = DescribeTransactionsRequest {
            transactional_ids: vec![self.name.into()],
        };
        self.expect(&request, 0, &[]).await.transactions.remove(0)
    }

    async fn fetch(&mut self, offset: i64, isolation_level: i8) -> PartitionData {
        let request = FetchRequest {
            isolation_level,
            ..fetch_at(offset, 0)
        };
        self.expect(&request, 12, &[]).await.responses[0]
            .partitions
            .remove(0)
    }

    /// Returns the committed values. No transaction may be open.
    async fn committed(&mut self) -> Vec<String> {
        let data = self.fetch(0, READ_COMMITTED).await;
        assert_eq!(data.last_stable_offset, data.high_watermark);
        visible(&data)
    }
}

/// Filters a response as consumers do: an aborted transaction lasts until its abort marker.
fn visible(data: &PartitionData) -> Vec<String> {
    let mut aborted = data.aborted_transactions.clone().unwrap_or_default();
    let mut values = Vec::new();
    for batch in split_batches(data.records.clone().unwrap()) {
        let batch = batch.unwrap();
        let header = batch.header();
        let (producer, offset) = (header.producer_id.get(), header.base_offset.get() as i64);
        let listed = aborted
            .iter()
            .position(|it| it.producer_id == producer && it.first_offset <= offset);
        match (Marker::parse(header, batch.bytes()), listed) {
            (Some(marker), Some(at)) if marker.decision == Decision::Abort => {
                aborted.remove(at);
            }
            (None, None) => {
                let record = batch.records().unwrap().next().unwrap().unwrap();
                values.push(String::from_utf8(record.value.unwrap().to_vec()).unwrap());
            }
            _ => {}
        }
    }
    values
}
