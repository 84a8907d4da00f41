//! Measures the transactional producer of the Rust client.

use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use quipu_client::{Client, ProducerConfig, Record, TransactionalProducer};
use tokio::{task::JoinSet, time::Instant};

use super::{Comparison, ROUNDS, Settings, TOPIC, producer};
use crate::{batches, report::Report};

const PARTITIONS: u32 = 4;
const COMMIT_INTERVAL: Duration = Duration::from_millis(100);
const BULK_SECONDS: f64 = 1.5;

/// Measures transactions of one record of 100 B. Each producer has its own client.
pub(super) async fn one_record(settings: &Settings, report: &mut Report) -> Result<()> {
    for (count, name, goal) in [
        (1, "1 producer", "goal 400/s, 2 / 6 ms"),
        (64, "64 producers", "goal 5,000/s"),
    ] {
        let (broker, _) = settings.start(PARTITIONS).await?;
        let mut producers = Vec::new();
        for number in 0..count {
            let client = Client::connect(broker.address()).await?;
            let mut producer = producer(&client, &format!("producer-{number}")).await?;
            // The first transaction opens the connections.
            commit_until(&mut producer, number % PARTITIONS, Instant::now()).await?;
            producers.push((producer, number % PARTITIONS));
        }
        let (mut tasks, start) = (JoinSet::new(), Instant::now());
        let end = start + settings.seconds(4.0);
        for (mut producer, partition) in producers {
            tasks.spawn(async move { commit_until(&mut producer, partition, end).await });
        }
        let mut times = Histogram::<u64>::new(3)?;
        for own in tasks.join_all().await {
            times.add(own?)?;
        }
        let rate = times.len() as f64 / start.elapsed().as_secs_f64();
        let [p50, p99] = [0.5, 0.99].map(|share| times.value_at_quantile(share) as f64 / 1e3);
        report.row(
            format!("one record per transaction, {name}"),
            format!("{rate:.0} transactions/s, p50 / p99 {p50:.2} / {p99:.2} ms"),
            "",
            goal,
        );
    }
    Ok(())
}

/// Commits at least one transaction. Returns a histogram of their times in microseconds.
async fn commit_until(
    producer: &mut TransactionalProducer,
    partition: u32,
    end: Instant,
) -> Result<Histogram<u64>> {
    let (mut times, value) = (Histogram::new(3)?, vec![0; 100]);
    while times.is_empty() || Instant::now() < end {
        let start = Instant::now();
        let transaction = producer.begin().await?;
        let record = Record::new(TOPIC).partition(partition).value(&value);
        drop(transaction.enqueue(record).await?);
        transaction.commit().await?;
        times.record(start.elapsed().as_micros() as u64)?;
    }
    Ok(times)
}

/// Compares transactions at full speed with the idempotent producer.
pub(super) async fn bulk(settings: &Settings, report: &mut Report) -> Result<()> {
    let (mut comparison, values) = (Comparison::default(), batches::values(1024, 100));
    for _ in 0..ROUNDS {
        let reference = idempotent(settings, &values).await?;
        comparison
            .0
            .push((transactional(settings, &values).await?, reference));
    }
    comparison.report(
        report,
        "produce, 1 KiB, commit every 100 ms",
        "idempotent",
        95,
    );
    Ok(())
}

async fn idempotent(settings: &Settings, values: &[Vec<u8>]) -> Result<f64> {
    let (_broker, client) = settings.start(PARTITIONS).await?;
    let producer = client.producer(ProducerConfig::default()).await?;
    let (mut sent, start) = (0, Instant::now());
    while start.elapsed() < settings.seconds(BULK_SECONDS) {
        for value in values {
            drop(producer.enqueue(Record::new(TOPIC).value(value)).await?);
        }
        sent += values.len();
    }
    producer.flush().await?;
    Ok(sent as f64 / start.elapsed().as_secs_f64())
}

async fn transactional(settings: &Settings, values: &[Vec<u8>]) -> Result<f64> {
    let (_broker, client) = settings.start(PARTITIONS).await?;
    let mut producer = producer(&client, "bulk").await?;
    let (mut sent, start) = (0, Instant::now());
    while start.elapsed() < settings.seconds(BULK_SECONDS) {
        let (transaction, began) = (producer.begin().await?, Instant::now());
        while began.elapsed() < COMMIT_INTERVAL {
            for value in values {
                drop(transaction.enqueue(Record::new(TOPIC).value(value)).await?);
            }
            sent += values.len();
        }
        transaction.commit().await?;
    }
    Ok(sent as f64 / start.elapsed().as_secs_f64())
}
