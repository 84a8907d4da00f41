//! Tests that nodes start, die and return as `TestCluster` promises.

use std::{fs, net::TcpStream, path::Path};

use anyhow::Result;
use quipu_client::{Client, NewTopic, ProducerConfig, Record, TransactionalProducerConfig};
use quipu_testing::{TestCluster, TestNode};
use quipu_testing_light::{Cluster, Node};

#[tokio::test]
async fn records_survive_the_death_of_each_node() -> Result<()> {
    // Users can move the calls to other threads.
    tokio::spawn(async { kill_each_node(TestCluster::start(3).await?).await }).await?
}

pub(crate) async fn kill_each_node(mut cluster: Cluster<impl Node>) -> Result<()> {
    cluster.create_topic("t", 1).await?;
    let producer = cluster.client().producer(ProducerConfig::default()).await?;
    let mut deliveries = Vec::new();
    for node in 1..=3 {
        for _ in 0..100 {
            let record = Record::new("t").value(deliveries.len().to_string());
            deliveries.push(producer.enqueue(record).await?);
        }
        cluster.kill(node).await?;
        producer.flush().await?;
        assert_ne!(cluster.leader("t", 0).await?, node);
        assert_eq!(cluster.records("t").await?.len(), deliveries.len());
        cluster.restart(node).await?;
    }
    for delivery in deliveries {
        delivery.await?;
    }
    let records = cluster.records("t").await?;
    let values: Vec<_> = records.into_iter().filter_map(|it| it.value).collect();
    let sent: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    assert_eq!(values, sent);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_node_refuses_connections_and_returns_with_its_data() -> Result<()> {
    kill_the_only_node(TestCluster::start(1).await?).await
}

pub(crate) async fn kill_the_only_node(mut cluster: Cluster<impl Node>) -> Result<()> {
    let client = Client::connect(cluster.client_config()).await?;
    // The record is larger than a file of the write-ahead log.
    let topic = NewTopic::new("t").config("max.message.bytes", 6 << 20);
    client.admin().create_topic(topic).await?;
    let value = vec![7; 5 << 20];
    let producer = client.producer(ProducerConfig::default()).await?;
    producer.send(Record::new("t").value(&value)).await?;

    assert_eq!(cluster.kill_leader("t", 0).await?, 1);
    assert!(TcpStream::connect(cluster.brokers()).is_err());
    cluster.restart(1).await?;

    let records = cluster.records("t").await?;
    assert_eq!(records.len(), 1);
    assert!(records[0].value.as_deref() == Some(&value[..]));
    Ok(())
}

#[tokio::test]
async fn records_include_a_transaction_that_has_just_committed() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    cluster.create_topic("t", 1).await?;
    let (client, config) = (cluster.client(), TransactionalProducerConfig::default());
    let mut producer = client.transactional_producer("id", config).await?;
    for committed in 0..10 {
        let transaction = producer.begin().await?;
        transaction.send(Record::new("t").value("v")).await?;
        assert_eq!(cluster.records("t").await?.len(), committed);
        transaction.commit().await?;
        assert_eq!(cluster.records("t").await?.len(), committed + 1);
    }
    Ok(())
}

fn size(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| size(&entry.unwrap().path())).sum(),
        // The node renames and deletes files meanwhile.
        Err(_) => path.metadata().map_or(0, |it| it.len()),
    }
}

#[tokio::test]
async fn node_is_small_and_leaves_no_file() -> Result<()> {
    let node = TestNode::start(|_| {}).await?;
    let directory = node.config().data_dir.parent().unwrap().to_owned();
    let client = Client::connect(&*node.addresses().grpc.to_string()).await?;
    client.admin().create_topic(NewTopic::new("t")).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    producer.send(Record::new("t").value("v")).await?;
    let bytes = size(&directory);
    assert!((1..20 << 20).contains(&bytes), "{bytes} bytes");

    drop(node);
    assert!(!directory.exists());
    #[cfg(target_os = "linux")]
    {
        let open = fs::read_dir("/proc/self/fd")?;
        let open = open.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
        let open: Vec<_> = open.filter(|it| it.starts_with(&directory)).collect();
        assert!(open.is_empty(), "{open:?}");
    }
    Ok(())
}

#[tokio::test]
async fn wrong_arguments_get_their_cause() -> Result<()> {
    let mut cluster = TestCluster::start(1).await?;
    cluster.create_topic("t", 2).await?;
    for (error, cause) in [
        (TestCluster::start(0).await.err(), "choose 1 to 9"),
        (TestCluster::start(u64::MAX).await.err(), "choose 1 to 9"),
        (cluster.kill(0).await.err(), "has no node 0"),
        (cluster.restart(2).await.err(), "its ids are 1 to 1"),
        (cluster.kill_leader("t", 2).await.err(), "no partition 2"),
        (cluster.kill_leader("other", 0).await.err(), "other"),
        (cluster.create_topic("t", 1).await.err(), "exists"),
    ] {
        let error = error.expect(cause).to_string();
        assert!(error.contains(cause), "{error}");
    }
    Ok(())
}
