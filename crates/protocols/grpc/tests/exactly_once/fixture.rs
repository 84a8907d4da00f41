//! A node with the topics `in` and `out`, which have two partitions each.

use std::time::Duration;

use quipu_client::{
    Assignment, Client, ConsumerConfig, ConsumerRecord, EndOffset, GroupConfig, GroupConsumer,
    Isolation, ProducerConfig, Record, StartOffset, Transaction, TransactionState,
    TransactionalProducer, TransactionalProducerConfig,
};
use tokio::time::{sleep, timeout};

use crate::support::Node;

pub(super) const ID: &str = "billing-1";
pub(super) const GROUP: &str = "billing";

pub(super) struct Fixture {
    pub(super) node: Node,
    pub(super) client: Client,
}

impl Fixture {
    pub(super) async fn start() -> Self {
        let node = Node::start().await;
        node.create("in", 2).await;
        node.create("out", 2).await;
        // Without keep-alive pings, connections survive a loaded machine.
        let client = client_through(&node, node.grpc_address());
        Self { node, client }
    }

    pub(super) async fn producer(&self) -> TransactionalProducer {
        producer(&self.client).await
    }

    pub(super) fn member(&self) -> GroupConsumer {
        let config = GroupConfig {
            auto_commit_interval: None,
            ..GroupConfig::new(GROUP, "in")
        };
        self.client.group_consumer(config).unwrap()
    }

    /// Sends records to `in`, outside of a transaction.
    pub(super) async fn input(&self, partition: u32, values: &[&str]) {
        let producer = self
            .client
            .producer(ProducerConfig::default())
            .await
            .unwrap();
        for value in values {
            let record = Record::new("in").partition(partition).value(value);
            drop(producer.enqueue(record).await.unwrap());
        }
        producer.close().await.unwrap();
    }

    /// Returns the committed values of `out`, partition by partition.
    pub(super) async fn output(&self) -> Vec<String> {
        self.read(Isolation::ReadCommitted).await
    }

    pub(super) async fn read(&self, isolation: Isolation) -> Vec<String> {
        let mut consumer = self.client.consumer(ConsumerConfig {
            isolation,
            awaits_transactions: false,
            ..ConsumerConfig::default()
        });
        let mut values = Vec::new();
        for partition in 0..2 {
            let all = Assignment::new("out", partition, StartOffset::Earliest);
            consumer
                .assign([all.until(EndOffset::Latest)])
                .await
                .unwrap();
            while let Some(record) = soon(consumer.recv()).await {
                values.push(text(&record.unwrap()));
            }
        }
        values
    }

    /// Returns the sum of the group's committed offsets.
    pub(super) async fn committed(&self) -> u64 {
        let offsets = self.client.admin().list_group_offsets(GROUP).await.unwrap();
        offsets.iter().map(|it| it.offset.get()).sum()
    }

    pub(super) async fn await_state(&self, state: TransactionState) {
        let transactions = self.client.transactions();
        eventually(async || transactions.describe(ID).await.unwrap().state == state).await;
    }
}

/// Returns a client that opens all connections to `address`.
pub(super) fn client_through(node: &Node, address: std::net::SocketAddr) -> Client {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
    let name = node.grpc_address().to_string();
    Client::with_channels(name.as_str(), move |_| endpoint.connect_lazy()).unwrap()
}

/// Returns a producer that lingers for longer than any test waits.
pub(super) async fn producer(client: &Client) -> TransactionalProducer {
    let config = TransactionalProducerConfig {
        producer: ProducerConfig {
            linger: Duration::from_secs(100),
            ..ProducerConfig::default()
        },
        transaction_timeout: Duration::from_secs(600),
    };
    client.transactional_producer(ID, config).await.unwrap()
}

pub(super) fn out(value: &str) -> Record<'_> {
    Record::new("out").partition(0).value(value)
}

/// Begins a transaction with one acknowledged record.
pub(super) async fn begin_with<'a>(
    producer: &'a mut TransactionalProducer,
    value: &str,
) -> Transaction<'a> {
    let transaction = producer.begin().await.unwrap();
    soon(transaction.send(out(value))).await.unwrap();
    transaction
}

pub(super) async fn commit(producer: &mut TransactionalProducer, value: &str) {
    begin_with(producer, value).await.commit().await.unwrap();
}

pub(super) fn text(record: &ConsumerRecord) -> String {
    String::from_utf8(record.value.as_deref().unwrap().to_vec()).unwrap()
}

pub(super) async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(Duration::from_secs(60), future).await.unwrap()
}

pub(super) async fn eventually(mut condition: impl AsyncFnMut() -> bool) {
    soon(async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
}
