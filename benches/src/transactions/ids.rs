//! Measures the memory of idle transactional ids, and the time to load them.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use quipu_proto::v1::{
    DescribeTransactionRequest, InitTransactionsRequest, transactions_client::TransactionsClient,
};
use tokio::time::{Instant, sleep};

use super::{Settings, producer};
use crate::{
    broker::Broker,
    load, process,
    report::{Report, count},
};

/// The number of ids in a sample that reaches every partition of `__transaction_state`.
const SAMPLE: u64 = 100;
const MAX_IN_FLIGHT: usize = 128;
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns an id with the length of a UUID.
fn id(number: u64) -> String {
    format!("{number:036}")
}

pub(super) async fn run(settings: &Settings, report: &mut Report) -> Result<()> {
    let (mut broker, client) = settings.start(1).await?;
    for number in 0..SAMPLE {
        producer(&client, &id(number)).await?;
    }
    let reference = restart(&mut broker).await?;
    let (before, ids) = (resident_mb(&broker)?, settings.amount(100_000));
    let service = TransactionsClient::new(load::channel(broker.address()).await?);
    let requests = stream::iter(SAMPLE..SAMPLE + ids).map(|number| {
        let request = InitTransactionsRequest {
            transactional_id: id(number),
            timeout_ms: 0,
        };
        let mut service = service.clone();
        async move { service.init(request).await.map(drop) }
    });
    requests
        .buffer_unordered(MAX_IN_FLIGHT)
        .try_collect::<()>()
        .await?;
    let created = resident_mb(&broker)? - before;
    let seconds = restart(&mut broker).await?;
    let loaded = resident_mb(&broker)? - before;
    let name = format!("{} idle transactional ids", count(ids as f64));
    report.row(
        format!("{name}, anonymous RSS"),
        format!("{created:+.1} MB, after a restart {loaded:+.1} MB"),
        format!("with {SAMPLE} ids: {before:.1} MB"),
        "goal 64 MB",
    );
    report.row(
        format!("{name}, start after kill -9 until they are loaded"),
        format!("{seconds:.2} s"),
        format!("with {SAMPLE} ids: {reference:.2} s"),
        "goal 1 s",
    );
    let listed = client.transactions().list(None).await?.len() as u64;
    ensure!(
        listed == SAMPLE + ids,
        "the broker has {listed} ids after the restart"
    );
    Ok(())
}

fn resident_mb(broker: &Broker) -> Result<f64> {
    Ok(process::memory(broker.pid()?, "RssAnon")? as f64 / 1e6)
}

/// Kills the broker. Returns the seconds from its next start until it has described the sample.
async fn restart(broker: &mut Broker) -> Result<f64> {
    broker.kill()?;
    let start = Instant::now();
    broker.spawn()?;
    broker.connect().await?;
    // The backoff of the Rust client would add to the time.
    let mut service = TransactionsClient::new(load::channel(broker.address()).await?);
    for number in 0..SAMPLE {
        let request = DescribeTransactionRequest {
            transactional_id: id(number),
        };
        while let Err(status) = service.describe(request.clone()).await {
            ensure!(
                start.elapsed() < LOAD_TIMEOUT,
                "the ids are not loaded: {}",
                status.message()
            );
            sleep(Duration::from_millis(2)).await;
        }
    }
    Ok(start.elapsed().as_secs_f64())
}
