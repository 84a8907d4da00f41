use anyhow::Result;
use futures::StreamExt;
use quipu_client::{Client, GroupConfig, GroupConsumer, NewTopic, ProducerConfig, Record};

/// Reads three records in two groups. In both, a member dies while it processes the second record.
/// Returns the records that each group processed.
pub async fn run(client: &Client) -> Result<(Vec<String>, Vec<String>)> {
    client
        .admin()
        .create_topic(NewTopic::new("letters").partitions(1))
        .await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    for letter in ["a", "b", "c"] {
        // The acknowledgement means that a majority has synced the record to disk. The producer is
        // idempotent, so a retry does not store the record twice.
        let record = Record::new("letters").value(letter.as_bytes());
        producer.send(record).await?;
    }

    let mut at_least_once = Vec::new();
    let mut consumer = consumer(client, "at-least-once")?;
    at_least_once.extend(next(&mut consumer).await?);
    // Process the record first, then commit its offset.
    consumer.commit().await?;
    at_least_once.extend(next(&mut consumer).await?);
    // The member dies here. It has processed "b" but not committed it, so the next member processes
    // it again.
    drop(consumer);
    at_least_once.extend(rest(client, "at-least-once", 2).await?);

    let mut at_most_once = Vec::new();
    let mut consumer = self::consumer(client, "at-most-once")?;
    at_most_once.extend(next(&mut consumer).await?);
    let lost = next(&mut consumer).await?;
    // Commit the offset first, then process the record.
    consumer.commit().await?;
    // The member dies here. "b" is committed but will never be processed.
    drop((consumer, lost));
    at_most_once.extend(rest(client, "at-most-once", 1).await?);
    Ok((at_least_once, at_most_once))
}

fn consumer(client: &Client, group: &str) -> Result<GroupConsumer> {
    let config = GroupConfig {
        // This example commits explicitly. By default, the records that a tracker has finished are
        // committed every second.
        auto_commit_interval: None,
        ..GroupConfig::new(group, "letters")
    };
    Ok(client.group_consumer(config)?)
}

async fn next(consumer: &mut GroupConsumer) -> Result<Option<String>> {
    let Some(record) = consumer.next().await else {
        return Ok(None);
    };
    let value = record?.value.unwrap_or_default();
    Ok(Some(String::from_utf8(value.to_vec())?))
}

/// Returns the records that a new member of the group receives.
async fn rest(client: &Client, group: &str, count: usize) -> Result<Vec<String>> {
    let mut consumer = consumer(client, group)?;
    let mut values = Vec::new();
    for _ in 0..count {
        values.extend(next(&mut consumer).await?);
    }
    consumer.close().await?;
    Ok(values)
}
