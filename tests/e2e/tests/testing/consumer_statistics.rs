//! Tests the statistics of a consumer.

use anyhow::Result;
use quipu_client::{
    Assignment, ConsumerConfig, ProducerConfig, Record, StartOffset, TransactionalProducerConfig,
};
use quipu_testing::TestCluster;

#[tokio::test]
async fn lag_ends_at_an_open_transaction_and_a_restart_counts_as_a_retry() -> Result<()> {
    let mut cluster = TestCluster::start(1).await?;
    cluster.create_topic("t", 1).await?;
    let client = cluster.client();
    let producer = client.producer(ProducerConfig::default()).await?;
    for _ in 0..3 {
        producer.send(Record::new("t").value("v")).await?;
    }
    let config = TransactionalProducerConfig::default();
    let mut transactional = client.transactional_producer("id", config).await?;
    let transaction = transactional.begin().await?;
    transaction.send(Record::new("t").value("v")).await?;

    let mut consumer = client.consumer(ConsumerConfig::default());
    let all = Assignment::new("t", 0, StartOffset::Earliest);
    consumer.assign([all]).await?;
    consumer.recv().await.unwrap()?;
    let before = consumer.statistics();
    assert_eq!((before.returned_records, before.retries), (1, 0));
    assert_eq!(before.partitions[0].position.get(), 1);
    assert_eq!(before.partitions[0].lag, Some(2));

    cluster.restart(1).await?;
    transaction.commit().await?;
    assert_eq!(transactional.statistics().acknowledged_records, 1);
    for _ in 0..3 {
        consumer.next_batch().await.unwrap()?;
    }
    let after = consumer.statistics();
    assert_eq!(after.returned_records, 4);
    assert_eq!(after.partitions[0].lag, Some(0));
    assert!(after.retries > 0 && after.fetched_bytes > before.fetched_bytes);
    Ok(())
}
