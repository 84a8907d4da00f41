//! Consumer offsets in transactions.

use quipu_proto::v1::{self, ErrorReason, groups_client::GroupsClient};

use super::{
    producer::{Producer, retried},
    send_plain, start,
};

async fn send_offset(producer: &Producer, offset: u64) -> Result<(), ErrorReason> {
    let request = v1::CommitOffsetsRequest {
        transaction: Some(producer.identity.clone()),
        ..crate::groups::commit("g", "a", &[(0, offset)])
    };
    let mut groups = GroupsClient::new(producer.channel.clone());
    let response = retried(async || groups.commit_offsets(request.clone()).await).await?;
    assert_eq!(response.refused, []);
    Ok(())
}

async fn stored(producer: &Producer, require_stable: bool) -> Result<Option<u64>, ErrorReason> {
    let request = v1::FetchOffsetsRequest {
        group: "g".into(),
        topics: Vec::new(),
        require_stable,
    };
    let mut groups = GroupsClient::new(producer.channel.clone());
    let response = retried(async || groups.fetch_offsets(request.clone()).await).await?;
    Ok(response.topics.first().map(|it| it.partitions[0].offset))
}

#[tokio::test]
async fn offsets_are_unstable_until_their_transaction_ends() {
    let (node, mut producer) = start().await;
    send_plain(&node, "a", "input").await;
    send_offset(&producer, 1).await.unwrap();
    let node = node.restart().await;
    producer.channel = node.channel().await;
    assert_eq!(stored(&producer, false).await, Ok(None));
    assert_eq!(
        stored(&producer, true).await,
        Err(ErrorReason::UnstableOffsets)
    );
    producer.commit().await.unwrap();
    assert_eq!(stored(&producer, true).await, Ok(Some(1)));

    send_offset(&producer, 0).await.unwrap();
    producer.abort().await.unwrap();
    Producer::start(&node, "billing").await;
    assert_eq!(
        send_offset(&producer, 0).await,
        Err(ErrorReason::ProducerFenced)
    );
    assert_eq!(stored(&producer, true).await, Ok(Some(1)));
}
