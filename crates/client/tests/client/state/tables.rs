//! A table has the last committed values, or fails.

use std::{pin::pin, time::Duration};

use futures::FutureExt;
use quipu_client::{
    Assignment, Client, ClientConfig, ConsumerConfig, ErrorKind, ErrorReason, NewTopic, Offset,
    OffsetReset, Record, Result, StartOffset, Table, TableConfig, TimestampMs,
    TransactionalProducerConfig,
};
use quipu_testing::{TestCluster, TestNode};

use super::{eventually, producer, soon};

async fn cluster(nodes: u64) -> TestCluster {
    let cluster = TestCluster::start(nodes).await.unwrap();
    cluster.create_topic("t", 2).await.unwrap();
    cluster
}

async fn open(client: &Client, config: impl Into<TableConfig>) -> Result<Table<u32>> {
    soon(client.table(config, async |it| Ok(it.text()?.parse()?))).await
}

fn set(key: &str, value: u32) -> Record<'_> {
    Record::new("t").key(key).value(value.to_string())
}

#[tokio::test]
async fn a_table_follows_values_and_tombstones_through_a_failover() {
    let mut cluster = cluster(3).await;
    let client = cluster.client();
    let producer = producer(&client).await;
    let keyless = Record::new("t").value("ignored");
    for record in [set("a", 1), set("b", 2), set("a", 3), keyless] {
        producer.send(record).await.unwrap();
    }
    let table = open(&client, "t").await.unwrap();
    let expected = [(b"a".to_vec(), 3), (b"b".to_vec(), 2)];
    assert_eq!(table.snapshot().unwrap(), expected.into());

    let stored = producer.send(Record::new("t").key("a")).await.unwrap();
    let clone = table.clone();
    drop(table);
    clone
        .wait_for(stored.partition, stored.offset)
        .await
        .unwrap();
    assert_eq!(clone.get("a").unwrap(), None);

    cluster.kill_leader("t", stored.partition).await.unwrap();
    producer.send(set("a", 4)).await.unwrap();
    assert_eq!(soon(clone.wait_until("a", |_| true)).await.unwrap(), 4);
    assert_eq!(clone.statistics().keys, 2);
    let statistics = clone.statistics_handle();
    eventually(async || statistics.get().read_records == 6).await;
}

#[tokio::test]
async fn a_table_waits_for_open_transactions_and_ignores_aborted_ones() {
    let cluster = cluster(1).await;
    let client = cluster.client();
    let config = TransactionalProducerConfig::default();
    let mut writer = client.transactional_producer("w", config).await.unwrap();
    let transaction = writer.begin().await.unwrap();
    transaction.send(set("a", 1)).await.unwrap();
    let mut opening = pin!(open(&client, "t"));
    // Another table has as long as it needs to start.
    cluster.create_topic("empty", 2).await.unwrap();
    tokio::select! {
        early = &mut opening => panic!("{early:?}"),
        other = async { open(&client, "empty").await.and(open(&client, "empty").await) } => {
            other.unwrap();
        }
    }
    transaction.commit().await.unwrap();
    let table = opening.await.unwrap();
    assert_eq!(table.get("a").unwrap(), Some(1));

    let transaction = writer.begin().await.unwrap();
    let stored = transaction.send(set("a", 2)).await.unwrap();
    let mut written = pin!(table.wait_for(stored.partition, stored.offset));
    assert!((&mut written).now_or_never().is_none());
    transaction.abort().await.unwrap();
    written.await.unwrap();
    table.caught_up().await.unwrap();
    assert_eq!(table.get("a").unwrap(), Some(1));
}

#[tokio::test]
async fn a_key_that_moves_to_an_added_partition_has_its_later_value() {
    let cluster = cluster(1).await;
    let client = cluster.client();
    let (producer, table) = (producer(&client).await, open(&client, "t").await.unwrap());
    let send = async |record: Record<'_>, partition, time| {
        let record = record
            .partition(partition)
            .timestamp(TimestampMs::new(time));
        producer.send(record).await.unwrap();
    };
    client.admin().add_partitions("t", 3).await.unwrap();
    send(set("a", 2), 2, 20).await;
    send(Record::new("t").key("b"), 2, 20).await;
    table.caught_up().await.unwrap();
    assert_eq!(table.get("a").unwrap(), Some(2));

    // A reader can get the records of the old partition last.
    send(set("a", 1), 0, 10).await;
    send(set("b", 1), 0, 10).await;
    table.caught_up().await.unwrap();
    for table in [table, open(&client, "t").await.unwrap()] {
        assert_eq!(table.snapshot().unwrap(), [(b"a".to_vec(), 2)].into());
    }
}

#[tokio::test]
async fn an_undecodable_value_stops_the_table() {
    let cluster = cluster(1).await;
    let client = cluster.client();
    let (producer, table) = (producer(&client).await, open(&client, "t").await.unwrap());
    let panicking = client.table::<u32, _, _>("t", async |_| panic!("expected"));
    let panicking = panicking.await.unwrap();
    producer.send(set("a", 1).partition(0)).await.unwrap();
    let garbage = Record::new("t").partition(0).key("a").value("many");
    producer.send(garbage).await.unwrap();

    let error = soon(table.failure()).await.to_string();
    assert!(error.contains("t/0 at offset 1"), "{error}");
    assert!(table.get("a").is_err() && table.snapshot().is_err());
    assert!(table.wait_for(0, Offset::ZERO).await.is_err());
    assert!(table.caught_up().await.is_err());
    assert!(open(&client, "t").await.is_err());
    let error = soon(panicking.failure()).await.to_string();
    assert!(error.contains("panicked"), "{error}");
}

#[tokio::test]
async fn lost_records_and_a_deleted_topic_are_errors() {
    let cluster = cluster(1).await;
    let (client, admin) = (cluster.client(), cluster.client().admin());
    let producer = producer(&client).await;
    for key in ["a", "b"] {
        producer.send(set(key, 1).partition(0)).await.unwrap();
    }
    let first = Some(Offset::new(1));
    admin.delete_records("t", 0, first).await.unwrap();
    let error = open(&client, "t").await.unwrap_err();
    assert!(error.loss().is_some(), "{error}");
    let accepting = TableConfig {
        offset_reset: OffsetReset::Earliest,
        ..TableConfig::new("t")
    };
    let table = open(&client, accepting).await.unwrap();
    assert_eq!(table.snapshot().unwrap(), [(b"b".to_vec(), 1)].into());

    admin.delete_topic("t").await.unwrap();
    cluster.create_topic("t", 2).await.unwrap();
    assert!(table.caught_up().await.is_err());
    assert!(soon(table.failure()).await.is(ErrorReason::UnknownTopic));
    assert!(table.get("b").is_err());
}

#[tokio::test]
async fn the_wait_for_a_write_that_never_comes_times_out() {
    let cluster = cluster(1).await;
    let config = ClientConfig {
        request_timeout: Duration::from_secs(3),
        ..cluster.client_config()
    };
    let client = Client::connect(config).await.unwrap();
    let table = open(&client, "t").await.unwrap();
    let error = table.wait_for(0, Offset::ZERO).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
}

#[tokio::test]
async fn a_table_starts_on_a_topic_whose_first_records_are_compacted() {
    const KEYS: u32 = 3000;
    let node = TestNode::start(|config| {
        config.retention_interval = Duration::from_millis(100);
        config.store.compaction_bytes_per_second = u64::MAX;
    });
    let node = node.await.unwrap();
    let address = node.addresses().grpc.to_string();
    let client = Client::connect(address.as_str()).await.unwrap();
    let topic = NewTopic::new("t")
        .partitions(1)
        .config("cleanup.policy", "compact")
        .config("segment.bytes", 4096);
    client.admin().create_topic(topic).await.unwrap();
    let (producer, early) = (producer(&client).await, open(&client, "t").await.unwrap());
    let keys = Vec::from_iter((0..KEYS).map(|it| it.to_string()));
    let values = keys.iter().map(|key| set(key, 1));
    let tombstones = keys[1..].iter().map(|key| Record::new("t").key(key));
    for (number, record) in values.chain(tombstones).chain([set("0", 2)]).enumerate() {
        drop(producer.enqueue(record).await.unwrap());
        if number % 500 == 0 {
            producer.flush().await.unwrap();
            early.caught_up().await.unwrap();
        }
    }
    producer.flush().await.unwrap();
    early.caught_up().await.unwrap();
    eventually(async || {
        // Compaction spares the newest segments.
        let filler = Record::new("t").key("0").value(format!("{:05000}", 2));
        producer.send(filler).await.unwrap();
        let mut consumer = client.consumer(ConsumerConfig::default());
        let all = Assignment::new("t", 0, StartOffset::Earliest);
        consumer.assign([all]).await.unwrap();
        let first = consumer.recv().await.unwrap();
        first.is_ok_and(|it| it.offset.get() > 1000)
    })
    .await;
    early.caught_up().await.unwrap();
    for table in [early, open(&client, "t").await.unwrap()] {
        assert_eq!(table.snapshot().unwrap(), [(b"0".to_vec(), 2)].into());
    }
}

#[cfg(feature = "schemas")]
#[tokio::test]
async fn a_table_reads_values_with_a_registered_schema() {
    use quipu_client::{Schema, SchemaFormat};

    let cluster = cluster(1).await;
    let (client, registry) = (cluster.client(), cluster.client().schemas());
    let schema = Schema::new(SchemaFormat::Avro, r#""long""#);
    let version = registry.register("t-value", &schema).await.unwrap();
    let value = registry.writer(version).await.unwrap().avro(&7_i64);
    let record = Record::new("t").key("a").value(value.unwrap());
    producer(&client).await.send(record).await.unwrap();

    let reader = registry.reader();
    let table = client.table("t", move |record| {
        let reader = reader.clone();
        async move { Ok(reader.value(&record).await?.avro::<i64>()?) }
    });
    assert_eq!(table.await.unwrap().get("a").unwrap(), Some(7));
}
