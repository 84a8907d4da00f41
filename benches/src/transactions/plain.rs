//! Compares two binaries on a topic without transactions.

use std::path::Path;

use anyhow::Result;

use super::{Comparison, ROUNDS, Settings, TOPIC};
use crate::{
    batches,
    broker::Broker,
    load::{self, Load},
    report::Report,
};

pub(super) async fn run(settings: &Settings, report: &mut Report) -> Result<()> {
    let Some(baseline) = &settings.baseline else {
        eprintln!("  skipped: topics without transactions, which need --baseline");
        return Ok(());
    };
    let (mut writes, mut reads) = (Comparison::default(), Comparison::default());
    for _ in 0..ROUNDS {
        let reference = measure(settings, baseline).await?;
        let measured = measure(settings, &settings.quipu).await?;
        writes.0.push((measured.0, reference.0));
        reads.0.push((measured.1, reference.1));
    }
    for (name, comparison) in [("produce", writes), ("fetch", reads)] {
        let what = format!("{name} without transactions, batches of 16 × 1 KiB");
        comparison.report(report, &what, "baseline", 100);
    }
    Ok(())
}

/// Returns the records per second of a producer and of a reader. The batches are small, so that a
/// cost per batch shows.
async fn measure(settings: &Settings, binary: &Path) -> Result<(f64, f64)> {
    let mut broker = Broker::start(binary, &settings.data).await?;
    broker.create_topic(TOPIC, 1).await?;
    let client = broker.connect().await?;
    let load = Load {
        topic: TOPIC.to_owned(),
        partitions: 1,
        batch: batches::plain(1024, 16)?,
        batches: settings.amount(20_000),
        in_flight: 256,
    };
    let written = load::produce(client.clone(), load).await?;
    let read = load::replay(client, TOPIC, 0, written.records, true).await?;
    Ok((written.records_per_second(), read.records_per_second()))
}
