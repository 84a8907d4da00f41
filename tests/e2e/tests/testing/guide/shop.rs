use std::sync::Arc;

use anyhow::{Context, Result};
use futures::{StreamExt, TryStreamExt, stream};
use quipu_client::{
    Assignment, Client, ConsumerConfig, EndOffset, GroupConfig, NewMessage, OwnedRecord, Producer,
    ProducerConfig, QueueConfig, ReceiverConfig, Record, StartOffset, TimestampMs,
    TransactionalProducer, TransactionalProducerConfig, TransformConfig, Work, WorkerConfig,
};
use quipu_testing::TestCluster;
use serde::{Deserialize, Serialize};

#[tokio::test]
async fn first_record() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    cluster.create_topic("greetings", 1).await?;
    let client = Client::connect(cluster.brokers().as_str()).await?;

    let producer = client.producer(ProducerConfig::default()).await?;
    let record = Record::new("greetings").key("ada").value("hello");
    producer.send(record).await?;

    let mut consumer = client.consumer(ConsumerConfig::default());
    let partition = Assignment::new("greetings", 0, StartOffset::Earliest);
    consumer.assign([partition]).await?;
    let record = consumer.recv().await.context("no record")??;
    assert_eq!((record.key_text()?, record.text()?), ("ada", "hello"));
    Ok(())
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Order {
    customer: String,
    cents: u64,
}

fn order(customer: &str, cents: u64) -> quipu_client::Result<OwnedRecord> {
    let customer = customer.to_owned();
    let record = OwnedRecord::new("orders").key(customer.clone());
    record
        .header("shop", "berlin")
        .json(&Order { customer, cents })
}

/// Starts a cluster with the topic `orders`, and a producer for it.
async fn open_shop(nodes: u64) -> Result<(TestCluster, Producer)> {
    let cluster = TestCluster::start(nodes).await?;
    cluster.create_topic("orders", 2).await?;
    let producer = cluster.client().producer(ProducerConfig::default()).await?;
    Ok((cluster, producer))
}

#[tokio::test]
async fn typed_records() -> Result<()> {
    let (cluster, producer) = open_shop(1).await?;
    producer.send(order("ada", 250)?.as_record()).await?;

    let records = cluster.records("orders").await?;
    assert_eq!(records[0].json::<Order>()?.cents, 250);
    assert_eq!(records[0].header_text("shop")?, Some("berlin"));
    Ok(())
}

#[tokio::test]
async fn many_records() -> Result<()> {
    let (_cluster, producer) = open_shop(1).await?;
    let orders = stream::iter(1..=1000).map(|cents| order("ada", cents));
    orders.forward(producer.sink()).await?;

    assert_eq!(producer.statistics().acknowledged_records, 1000);
    Ok(producer.close().await?)
}

/// Returns the amounts of the next orders that the group has not processed.
async fn bill(client: &Client, count: usize) -> Result<Vec<u64>> {
    let mut consumer = client.group_consumer(GroupConfig::new("billing", "orders"))?;
    let tracker = consumer.tracker();
    let mut billed = Vec::new();
    while billed.len() < count
        && let Some(record) = consumer.recv().await
    {
        let record = record?;
        billed.push(record.json::<Order>()?.cents);
        tracker.finish(&record);
    }
    consumer.close().await?;
    Ok(billed)
}

#[tokio::test]
async fn group_continues_after_a_restart() -> Result<()> {
    let (cluster, producer) = open_shop(1).await?;
    for cents in [100, 200, 300] {
        producer.send(order("ada", cents)?.as_record()).await?;
    }
    assert_eq!(bill(&cluster.client(), 2).await?, [100, 200]);
    assert_eq!(bill(&cluster.client(), 1).await?, [300]);
    Ok(())
}

#[tokio::test]
async fn worker_sets_a_bad_record_aside() -> Result<()> {
    let (cluster, producer) = open_shop(1).await?;
    let (shipped, mut parcels) = tokio::sync::mpsc::unbounded_channel();
    let ship = move |work: Arc<Work>| {
        let shipped = shipped.clone();
        async move {
            let order: Order = work.record.json()?;
            shipped.send((order.cents, work.attempt))?;
            Ok(())
        }
    };
    let config = WorkerConfig::new("shipping", "orders");
    let worker = cluster.client().worker(config, ship).await?;

    let garbage = Record::new("orders").key("ada").value("not JSON");
    producer.send(garbage).await?;
    producer.send(order("ada", 250)?.as_record()).await?;
    assert_eq!(parcels.recv().await, Some((250, 1)));
    Ok(worker.close().await?)
}

#[tokio::test]
async fn queue_delivers_urgent_messages_first() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    let mails = cluster.client().queue("mails");
    mails.create(QueueConfig::default()).await?;
    mails.send(NewMessage::new("receipt")).await?;
    mails.send(NewMessage::new("password").priority(9)).await?;

    let mut receiver = mails.receiver(ReceiverConfig::default()).await?;
    let message = receiver.try_next().await?.context("no message")?;
    assert_eq!(message.record.text()?, "password");
    message.accept().await?;
    Ok(receiver.close().await?)
}

async fn transfer(producer: &mut TransactionalProducer, cents: u64) -> Result<()> {
    let transaction = producer.begin().await?;
    transaction
        .send(Record::new("debits").json(&cents)?)
        .await?;
    // An early return drops the transaction, which aborts it.
    anyhow::ensure!(cents <= 1000, "the amount is too high");
    transaction
        .send(Record::new("credits").json(&cents)?)
        .await?;
    Ok(transaction.commit().await?)
}

#[tokio::test]
async fn transfer_is_stored_completely_or_not_at_all() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    cluster.create_topic("debits", 1).await?;
    cluster.create_topic("credits", 1).await?;
    let (client, config) = (cluster.client(), TransactionalProducerConfig::default());
    let mut producer = client.transactional_producer("bank-1", config).await?;

    assert!(transfer(&mut producer, 5000).await.is_err());
    transfer(&mut producer, 250).await?;
    assert_eq!(first_amount(&client, "debits").await?, 250);
    assert_eq!(first_amount(&client, "credits").await?, 250);
    Ok(())
}

/// Waits for the first committed record of a topic.
async fn first_amount(client: &Client, topic: &str) -> Result<u64> {
    let mut consumer = client.consumer(ConsumerConfig::default());
    let partition = Assignment::new(topic, 0, StartOffset::Earliest);
    consumer.assign([partition]).await?;
    Ok(consumer.recv().await.context("no record")??.json()?)
}

#[tokio::test]
async fn each_order_gets_one_invoice() -> Result<()> {
    let (cluster, producer) = open_shop(1).await?;
    cluster.create_topic("invoices", 1).await?;
    producer.send(order("ada", 250)?.as_record()).await?;

    let invoice = |work: Arc<Work>| async move {
        let with_tax = work.record.json::<Order>()?.cents * 120 / 100;
        Ok(vec![OwnedRecord::new("invoices").json(&with_tax)?])
    };
    // The group, the input topic, and the transactional id of this instance.
    let config = TransformConfig::new("invoicing", "orders", "invoicing-1");
    let worker = cluster.client().transform(config, invoice).await?;
    assert_eq!(first_amount(&cluster.client(), "invoices").await?, 300);
    Ok(worker.close().await?)
}

async fn revenue_since(client: &Client, time: TimestampMs) -> Result<u64> {
    let topic = client.admin().describe_topic("orders").await?;
    let assignments = topic.partitions.iter().map(|described| {
        let start = StartOffset::Timestamp(time);
        Assignment::new("orders", described.partition, start).until(EndOffset::Latest)
    });
    let mut consumer = client.consumer(ConsumerConfig::default());
    consumer.assign(assignments).await?;
    let mut cents = 0;
    while let Some(batch) = consumer.next_batch().await {
        for record in batch?.into_records() {
            cents += record.json::<Order>()?.cents;
        }
    }
    Ok(cents)
}

#[tokio::test]
async fn replay_starts_at_a_time() -> Result<()> {
    let (cluster, producer) = open_shop(1).await?;
    for (millis, cents) in [(1000, 1), (3000, 20), (1500, 300), (4000, 4000)] {
        let record = order("ada", cents)?.timestamp(TimestampMs::new(millis));
        producer.send(record.as_record()).await?;
    }
    let since = TimestampMs::new(2000);
    assert_eq!(revenue_since(&cluster.client(), since).await?, 4020);
    Ok(())
}

#[tokio::test]
async fn orders_survive_a_failover() -> Result<()> {
    let (mut cluster, producer) = open_shop(3).await?;
    let first = producer.send(order("ada", 100)?.as_record()).await?;

    let killed = cluster.kill_leader("orders", first.partition).await?;
    producer.send(order("ada", 200)?.as_record()).await?;
    assert_eq!(bill(&cluster.client(), 2).await?, [100, 200]);

    cluster.restart(killed).await?;
    assert_eq!(cluster.records("orders").await?.len(), 2);
    Ok(())
}
