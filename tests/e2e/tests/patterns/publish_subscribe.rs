use anyhow::Result;
use futures::StreamExt;
use quipu_client::{Client, GroupConfig, NewTopic, ProducerConfig, Record};

/// Publishes three prices to two subscribers. Returns the prices that each subscriber received.
pub async fn run(client: &Client) -> Result<Vec<(&'static str, Vec<String>)>> {
    let admin = client.admin();
    admin
        .create_topic(NewTopic::new("prices").partitions(1))
        .await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    for price in ["10", "12", "11"] {
        let record = Record::new("prices").key(b"apples").value(price.as_bytes());
        producer.send(record).await?;
    }

    let mut all_prices = Vec::new();
    // Each subscriber is a separate group with its own position. A subscriber that starts later
    // still receives all retained records.
    for subscriber in ["shop-window", "statistics"] {
        let mut consumer = client.group_consumer(GroupConfig::new(subscriber, "prices"))?;
        let tracker = consumer.tracker();
        let mut prices = Vec::new();
        while prices.len() < 3
            && let Some(record) = consumer.next().await
        {
            let record = record?;
            prices.push(record.text()?.to_owned());
            tracker.finish(&record);
        }
        consumer.close().await?;
        all_prices.push((subscriber, prices));
    }
    Ok(all_prices)
}
