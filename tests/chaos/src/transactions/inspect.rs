//! Reads the output topic, and asks the nodes for their transactions.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use quipu_client::{
    Assignment, Client, Consumer, ConsumerConfig, ConsumerRecord, EndOffset, StartOffset,
};
use quipu_model::Isolation;
use tokio::time::timeout;

use super::{
    OUTPUT, OUTPUT_PARTITIONS, RECOVERY_TIMEOUT, history::Output, observations::Observations,
};

async fn consumer(client: &Client, isolation: Isolation, end: EndOffset) -> Result<Consumer> {
    let mut consumer = client.consumer(ConsumerConfig {
        isolation,
        ..ConsumerConfig::default()
    });
    let whole = |partition| Assignment::new(OUTPUT, partition, StartOffset::Earliest).until(end);
    consumer
        .assign((0..OUTPUT_PARTITIONS).map(whole).collect::<Vec<_>>())
        .await?;
    Ok(consumer)
}

fn parse(record: &ConsumerRecord) -> Result<Output> {
    let value = String::from_utf8_lossy(record.value.as_deref().unwrap_or_default());
    Output::parse((record.partition, record.offset.get()), &value)
}

/// Runs the live reader. It returns only after an error.
pub(super) async fn follow(client: Client, observations: Arc<Observations>) -> Result<()> {
    let mut consumer = consumer(&client, Isolation::ReadCommitted, EndOffset::Never).await?;
    while let Some(record) = consumer.recv().await {
        match record {
            Ok(record) => observations.receive(parse(&record)?, record.timestamp.get()),
            Err(error) if error.is_retryable() => {
                observations.load.note(format!("the live reader: {error}"))
            }
            Err(error) => return Err(error.into()),
        }
    }
    bail!("the consumer has ended")
}

/// Reads the output topic up to its current end.
pub(super) async fn read_all(client: &Client, isolation: Isolation) -> Result<Vec<Output>> {
    let mut consumer = consumer(client, isolation, EndOffset::Latest).await?;
    let mut read = Vec::new();
    loop {
        let record = timeout(RECOVERY_TIMEOUT, consumer.recv()).await;
        match record.context("stuck: reading the output")? {
            Some(record) => read.push(parse(&record?)?),
            None => return Ok(read),
        }
    }
}

/// Returns the node that coordinates a transactional id.
pub(super) async fn coordinator(client: &Client, id: &str) -> Result<u8> {
    let node = client.transactions().describe(id).await?.coordinator;
    Ok(node.context("no coordinator is known")?.try_into()?)
}

/// Returns an error if a coordinator or the leader of a partition has an open transaction.
pub(super) async fn require_none_open(client: &Client) -> Result<()> {
    let coordinated = client.transactions().list(Some(Duration::ZERO)).await?;
    let stored = client.transactions().open().await?;
    ensure!(
        coordinated.is_empty() && stored.is_empty(),
        "transactions hang: {coordinated:?}, {stored:?}"
    );
    Ok(())
}
