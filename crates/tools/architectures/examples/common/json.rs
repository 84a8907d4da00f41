//! Records with JSON values.

use anyhow::Result;
use quipu_client::{
    Assignment, Client, ConsumerConfig, ConsumerRecord, EndOffset, Producer, Record, StartOffset,
};
use serde::{Serialize, de::DeserializeOwned};

use super::launch::PARTITIONS;

pub(crate) fn decode<T: DeserializeOwned>(record: &ConsumerRecord) -> serde_json::Result<T> {
    serde_json::from_slice(record.value.as_deref().unwrap_or_default())
}

/// Sends a record and waits until it is durable.
pub(crate) async fn send(
    producer: &Producer,
    topic: &str,
    key: impl ToString,
    value: impl Serialize,
) -> Result<()> {
    let record = Record::new(topic).key(key.to_string());
    let record = record.value(serde_json::to_vec(&value)?);
    producer.send(record).await?;
    Ok(())
}

/// Returns the committed values of a topic. Those with the same key are in order.
pub(crate) async fn read_all<T: DeserializeOwned>(client: &Client, topic: &str) -> Result<Vec<T>> {
    let whole = |it| Assignment::new(topic, it, StartOffset::Earliest).until(EndOffset::Latest);
    let mut consumer = client.consumer(ConsumerConfig::default());
    consumer.assign((0..PARTITIONS).map(whole)).await?;
    let mut values = Vec::new();
    while let Some(record) = consumer.recv().await {
        values.push(decode(&record?)?);
    }
    Ok(values)
}
