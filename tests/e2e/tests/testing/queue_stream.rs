//! Tests a `Receiver` as a stream.

use anyhow::Result;
use futures::StreamExt;
use quipu_client::{NewMessage, QueueConfig, ReceiverConfig};
use quipu_testing::TestCluster;

#[tokio::test]
async fn stream_of_a_deleted_queue_ends_after_one_error() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    let queue = cluster.client().queue_with_group("jobs", "resizers");
    queue.create(QueueConfig::default()).await?;
    queue.send(NewMessage::new("1.png")).await?;
    let mut receiver = queue.receiver(ReceiverConfig::default()).await?;
    receiver.next().await.unwrap()?.accept().await?;

    queue.delete().await?;
    let error = receiver.next().await.unwrap().unwrap_err();
    assert!(receiver.next().await.is_none());
    assert_eq!(receiver.recv().await.unwrap_err().kind(), error.kind());
    Ok(())
}
