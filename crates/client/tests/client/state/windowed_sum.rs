use std::sync::Arc;

use anyhow::Result;
use quipu_client::{
    Failure, OwnedRecord, ProducerConfig, Record, State, StatefulHandler, Tick, TimestampMs,
    TransformConfig, Work,
};
use quipu_testing::TestCluster;
use serde::{Deserialize, Serialize};

const WINDOW_MS: i64 = 60_000;
/// How long a window waits for late records.
const GRACE_MS: i64 = 10_000;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Sum {
    shop: String,
    start_ms: i64,
    cents: i64,
}

/// The keys of the windows sort by their time.
fn window_key(start_ms: i64, shop: &str) -> String {
    format!("window/{start_ms:015}/{shop}")
}

struct SumEachMinute;

impl StatefulHandler for SumEachMinute {
    async fn handle(
        &self,
        work: Arc<Work>,
        state: &mut State,
    ) -> Result<Vec<OwnedRecord>, Failure> {
        let (shop, time) = (work.record.key_text()?, work.record.timestamp.get());
        let start_ms = time - time % WINDOW_MS;
        let key = window_key(start_ms, shop);
        let before = state.json::<Sum>(&key)?.map_or(0, |it| it.cents);
        let sum = Sum {
            shop: shop.to_owned(),
            start_ms,
            cents: before + work.record.json::<i64>()?,
        };
        state.set_json(&key, &sum)?;
        state.set_json("time", &time)?;
        Ok(Vec::new())
    }

    async fn tick(&self, tick: Tick, state: &mut State) -> Result<Vec<OwnedRecord>, Failure> {
        // In a backlog, only the records show how far the time has come.
        let time = match tick.is_caught_up {
            true => tick.now.get(),
            false => state.json("time")?.unwrap_or(0),
        };
        let first_open = window_key((time - GRACE_MS - WINDOW_MS).max(0), "");
        let mut output = Vec::new();
        for key in state.keys("window/"..&first_open) {
            if let Some(sum) = state.json::<Sum>(&key)? {
                output.push(OwnedRecord::new("sums").key(sum.shop.clone()).json(&sum)?);
            }
            state.remove(&key);
        }
        Ok(output)
    }
}

#[tokio::test]
async fn each_minute_gets_its_sum() -> Result<()> {
    let cluster = TestCluster::start(1).await?;
    cluster.create_topic("sales", 2).await?;
    cluster.create_topic("sums", 1).await?;
    let client = cluster.client();
    let producer = client.producer(ProducerConfig::default()).await?;
    for (time, cents) in [(1_000, 5), (61_000, 300), (59_000, 20)] {
        let sale = Record::new("sales").key("berlin").json(&cents)?;
        let sale = sale.timestamp(TimestampMs::new(time));
        producer.send(sale).await?;
    }

    let config = TransformConfig::new("summing", "sales", "summing-1");
    let worker = client.transform_with_state(config, SumEachMinute).await?;
    let newest = client.table("sums", async |it| Ok(it.json::<Sum>()?.start_ms));
    let newest = newest.await?;
    newest.wait_until("berlin", |it| *it == 60_000).await?;
    worker.close().await?;

    let mut sums = Vec::new();
    for record in cluster.records("sums").await? {
        sums.push(record.json::<Sum>()?.cents);
    }
    assert_eq!(sums, [25, 300]);
    Ok(())
}
