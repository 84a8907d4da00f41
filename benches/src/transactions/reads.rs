//! Compares the two isolation levels on the same partition.

use anyhow::{Result, ensure};
use quipu_client::{Assignment, Client, ConsumerConfig, EndOffset, Isolation, Record, StartOffset};
use tokio::time::Instant;

use super::{Comparison, ROUNDS, Settings, TOPIC, producer};
use crate::{batches, report::Report};

/// Reads large and small transactions, with and without aborted ones among them.
pub(super) async fn run(settings: &Settings, report: &mut Report) -> Result<()> {
    for (records, tens) in [(1000, 30), (10, 200)] {
        for (aborted_of_ten, goal) in [(0, 98), (1, 85)] {
            let (_broker, client) = settings.start(1).await?;
            let tens = settings.amount(tens);
            write(&client, tens * 10, records, aborted_of_ten).await?;
            let (all, committed) = (tens * 10 * records, tens * (10 - aborted_of_ten) * records);
            // The first reading is a warm-up.
            read(&client, Isolation::ReadUncommitted).await?;
            let mut comparison = Comparison::default();
            for _ in 0..ROUNDS {
                let reference = rate(settings, &client, Isolation::ReadUncommitted, all).await?;
                let measured = rate(settings, &client, Isolation::ReadCommitted, committed).await?;
                comparison.0.push((measured, reference));
            }
            let what = format!(
                "read_committed, transactions of {records} × 1 KiB, {} % aborted",
                aborted_of_ten * 10
            );
            comparison.report(report, &what, "read_uncommitted", goal);
        }
    }
    Ok(())
}

async fn write(
    client: &Client,
    transactions: u64,
    records: u64,
    aborted_of_ten: u64,
) -> Result<()> {
    let mut producer = producer(client, "writer").await?;
    let values = batches::values(1024, records as usize);
    for number in 0..transactions {
        let transaction = producer.begin().await?;
        for value in &values[1..] {
            drop(transaction.enqueue(Record::new(TOPIC).value(value)).await?);
        }
        // Wait for the last record, because an abort may discard those that are not sent yet.
        transaction
            .send(Record::new(TOPIC).value(&values[0]))
            .await?;
        match number % 10 < aborted_of_ten {
            true => transaction.abort().await?,
            false => transaction.commit().await?,
        }
    }
    Ok(())
}

/// Reads the partition repeatedly, and returns the received records per second.
async fn rate(
    settings: &Settings,
    client: &Client,
    isolation: Isolation,
    expected: u64,
) -> Result<f64> {
    let (mut total, start) = (0, Instant::now());
    while total == 0 || start.elapsed() < settings.seconds(0.4) {
        let received = read(client, isolation).await?;
        ensure!(
            received == expected,
            "{isolation:?} returned {received} records instead of {expected}"
        );
        total += received;
    }
    Ok(total as f64 / start.elapsed().as_secs_f64())
}

async fn read(client: &Client, isolation: Isolation) -> Result<u64> {
    let mut consumer = client.consumer(ConsumerConfig {
        isolation,
        ..ConsumerConfig::default()
    });
    let whole = Assignment::new(TOPIC, 0, StartOffset::Earliest).until(EndOffset::Latest);
    consumer.assign([whole]).await?;
    let mut received = 0;
    while let Some(batch) = consumer.next_batch().await {
        received += batch?.records.len() as u64;
    }
    Ok(received)
}
