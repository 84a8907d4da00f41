//! Tests that no reader takes its position from a deleted topic into a new one with the same name.

use anyhow::{Context, Result};
use futures::StreamExt;
use quipu_client::{
    Assignment, ConsumerConfig, ErrorReason, GroupConfig, ProducerConfig, Record, StartOffset,
};
use quipu_testing::TestCluster;

async fn create(cluster: &TestCluster, values: &[&'static str]) -> Result<()> {
    cluster.create_topic("t", 1).await?;
    let producer = cluster.client().producer(ProducerConfig::default()).await?;
    for value in values {
        producer.send(Record::new("t").value(*value)).await?;
    }
    Ok(())
}

#[tokio::test]
async fn consumer_fails_and_member_starts_again() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    let client = cluster.client();
    create(&cluster, &["old"]).await?;
    let mut consumer = client.consumer(ConsumerConfig::default());
    let all = Assignment::new("t", 0, StartOffset::Earliest);
    consumer.assign([all]).await?;
    let mut member = client.group_consumer(GroupConfig::new("g", "t"))?;
    let _tracker = member.tracker();
    assert_eq!(consumer.recv().await.context("ended")??.text()?, "old");
    assert_eq!(member.next().await.context("ended")??.text()?, "old");

    // The pause hides the time without a topic from the consumer.
    consumer.pause("t", 0)?;
    client.admin().delete_topic("t").await?;
    create(&cluster, &["first", "second"]).await?;
    consumer.resume("t", 0)?;

    let error = consumer.recv().await.context("ended")?.unwrap_err();
    assert!(error.is(ErrorReason::UnknownTopic), "{error}");
    assert!(error.to_string().contains("created again"), "{error}");
    consumer.seek("t", 0, StartOffset::Earliest).await?;
    assert_eq!(consumer.recv().await.context("ended")??.text()?, "first");
    assert_eq!(member.next().await.context("ended")??.text()?, "first");
    Ok(())
}
