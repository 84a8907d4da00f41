//! Deprecated methods and fields that the programs of the patterns do not use.

use std::sync::Arc;

use anyhow::Result;
use futures::{
    StreamExt,
    future::{BoxFuture, try_join_all},
};
use parking_lot::Mutex;
use quipu_client::{
    Assignment, Assignor, Client, ConsumerConfig, DeadLetters, Delivery, ErrorReason, GroupConfig,
    Letters, NewTopic, Offset, OutOfRange, ProducerConfig, Reason, RebalanceListener, Record,
    Redriven, Start, TopicPartition,
};

use super::run;

/// Creates the topic `letters` with three records in one batch.
async fn write_letters(client: &Client) -> Result<()> {
    let topic = NewTopic::new("letters").partitions(1);
    client.admin().create_topic(topic).await?;
    let producer = client.numbered_producer("letters", 0, client.new_producer_id().await?);
    let records = [b"a", b"b", b"c"].map(|value| Record::new("letters").value(value));
    assert_eq!(producer.send(0, &records).await?, Some(Offset::new(0)));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deliveries_are_futures_and_errors_have_a_reason() {
    run(async |client| {
        write_letters(client).await?;
        let producer = client.producer(ProducerConfig::default()).await?;
        let mut deliveries: Vec<Delivery> = Vec::new();
        for value in [b"d", b"e"] {
            deliveries.push(producer.send(Record::new("letters").value(value)).await?);
        }
        let stored = try_join_all(deliveries).await?;
        let offsets: Vec<_> = stored.iter().map(|it| it.offset.unwrap().get()).collect();
        assert_eq!(offsets, [3, 4]);

        let error = client.admin().describe_topic("nowhere").await.unwrap_err();
        assert_eq!(error.reason(), Reason::Broker(ErrorReason::UnknownTopic));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_consumer_follows_out_of_range() {
    run(async |client| {
        write_letters(client).await?;
        let kept = Offset::new(2);
        let admin = client.admin();
        admin.delete_records("letters", 0, Some(kept)).await?;
        let mut consumer = client.consumer(ConsumerConfig {
            out_of_range: OutOfRange::Earliest,
            ..ConsumerConfig::default()
        });
        let deleted = Assignment::new("letters", 0, Start::Offset(Offset::new(0)));
        consumer.assign([deleted]).await?;
        assert_eq!(consumer.next().await.unwrap()?.offset, kept);
        Ok(())
    })
    .await;
}

#[derive(Default)]
struct Calls(Mutex<Vec<&'static str>>);

impl RebalanceListener for Calls {
    fn assigned(&self, _: &[TopicPartition]) {
        self.0.lock().push("assigned");
    }

    fn revoked<'a>(&'a self, _: &'a [TopicPartition]) -> BoxFuture<'a, ()> {
        Box::pin(async { self.0.lock().push("revoked") })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_member_calls_its_listener_and_follows_auto_commit() {
    run(async |client| {
        write_letters(client).await?;
        let calls = Arc::new(Calls::default());
        let mut consumer = client.group_consumer(GroupConfig {
            auto_commit: None,
            assignor: Assignor::Rack,
            listener: Some(calls.clone()),
            ..GroupConfig::new("readers", "letters")
        })?;
        assert_eq!(consumer.next_batch().await.unwrap()?.records.len(), 3);
        consumer.stop_at("letters", 0, Offset::new(1));
        consumer.commit().await?;
        // With automatic commits, closing would commit this offset.
        consumer.stop_at("letters", 0, Offset::new(2));
        consumer.close().await?;

        let committed = client.admin().group_offsets("readers").await?;
        assert_eq!(committed[0].offset, Offset::new(1));
        assert_eq!(*calls.0.lock(), ["assigned", "revoked"]);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn letters_select_records_and_a_redrive_keeps_those_without_a_trail() {
    run(async |client| {
        write_letters(client).await?;
        let which = Letters {
            partition: Some(0),
            from: Some(Offset::new(1)),
            to: Some(Offset::new(2)),
            key: None,
            redriven: false,
        };
        let redriven = DeadLetters::new(client, "letters").redrive(&which).await?;
        assert_eq!(redriven, Redriven { sent: 0, kept: 1 });
        Ok(())
    })
    .await;
}
