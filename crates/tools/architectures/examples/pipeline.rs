//! A data pipeline from events to Parquet and live totals: see `docs/architectures/pipeline.md`.
//!
//! ```sh
//! cargo run --example pipeline
//! ```

mod common;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use arrow_array::{cast::AsArray, types::Int64Type};
use bytes::Bytes;
use clap::Parser;
use futures::future::try_join_all;
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use quipu_client::{Assignment, ConsumerConfig, ProducerConfig, Record, StartOffset};
use quipu_options::ExportArgs;
use serde::{Deserialize, Serialize};
use tokio::time::interval;

use crate::common::{
    delivery::work,
    json::{decode, read_all, send},
    launch::{Architecture, Env, PARTITIONS, topic},
    machine::{self, Machine, Output},
    trace,
};

/// The key of the sales and of the totals is the country.
const SALES: &str = "sales";
const TOTALS: &str = "sales.totals";
const REPORTS: &str = "sales.reports";

const COUNTRIES: [&str; 3] = ["CL", "EC", "PE"];
const SALES_PER_BATCH: u64 = 50;
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<()> {
    let totals = topic(TOTALS).config("cleanup.policy", "compact");
    let architecture = Architecture {
        topics: vec![topic(SALES), totals, topic(REPORTS)],
        queues: &[],
        services: &["aggregator", "dashboard", "exporter", "reporter"],
        source: "checkout",
        inputs: 12,
    };
    let run = async |role: &str, env: &Env| match role {
        "checkout" => checkout(env).await,
        "aggregator" => machine::run::<Totals>(&env.client, role, SALES).await,
        "dashboard" => dashboard(env).await,
        "exporter" => exporter(env).await,
        "reporter" => reporter(env).await,
        _ => check(env).await,
    };
    architecture.launch(run).await
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Sale {
    id: u64,
    country: String,
    dollars: u32,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
struct Total {
    sales: u64,
    dollars: u64,
}

/// The totals by country.
#[derive(Default, PartialEq)]
struct Totals(BTreeMap<String, Total>);

impl Totals {
    fn of(sales: &[Sale]) -> Self {
        let mut totals = Self::default();
        for sale in sales {
            totals.add(sale);
        }
        totals
    }

    fn add(&mut self, sale: &Sale) -> Total {
        let total = self.0.entry(sale.country.clone()).or_default();
        total.sales += 1;
        total.dollars += u64::from(sale.dollars);
        *total
    }

    fn describe(&self) -> String {
        let sales: u64 = self.0.values().map(|total| total.sales).sum();
        let mut text = format!("{sales} sales");
        for (country, total) in &self.0 {
            text += &format!(", {country} ${}", total.dollars);
        }
        text
    }
}

impl Machine for Totals {
    type Input = Sale;

    fn apply(&mut self, sale: Sale, output: &mut Output) {
        let total = self.add(&sale);
        output.send(TOTALS, &sale.country, (&sale.country, total));
    }
}

async fn checkout(env: &Env) -> Result<()> {
    let producer = env.client.producer(ProducerConfig::default()).await?;
    env.generate(async |batch| {
        let last = batch * SALES_PER_BATCH;
        let sales = (last - SALES_PER_BATCH + 1..=last).map(|id| {
            let country = COUNTRIES[id as usize % COUNTRIES.len()];
            let sale = Sale {
                id,
                country: country.to_owned(),
                dollars: (id * 7 % 41 + 1) as u32,
            };
            send(&producer, SALES, country, sale)
        });
        try_join_all(sales).await?;
        trace("checkout", format!("{last} sales"));
        Ok(())
    })
    .await
}

/// Follows the totals. The last record of a country replaces all earlier ones.
async fn dashboard(env: &Env) -> Result<()> {
    let mut updates = env.client.consumer(ConsumerConfig::default());
    let all = (0..PARTITIONS).map(|it| Assignment::new(TOTALS, it, StartOffset::Earliest));
    updates.assign(all).await?;
    let (mut totals, mut has_changed) = (Totals::default(), false);
    let mut redraw = interval(REDRAW_INTERVAL);
    loop {
        tokio::select! {
            Some(update) = updates.recv() => {
                let (country, total) = decode(&update?)?;
                totals.0.insert(country, total);
                has_changed = true;
            }
            _ = redraw.tick(), if has_changed => {
                trace("dashboard", totals.describe());
                has_changed = false;
            }
        }
    }
}

/// Does the same as `quipu export sales --out DIR --follow --interval 1s`.
async fn exporter(env: &Env) -> Result<()> {
    let out = env.dir.to_str().context("the directory is not UTF-8")?;
    let arguments = ["export", SALES, "--out", out, "--broker", &env.broker];
    let arguments = arguments
        .into_iter()
        .chain(["--follow", "--interval", "1s"]);
    quipu_export::export(ExportArgs::parse_from(arguments)).await
}

/// Runs a batch job over the files. The cluster keeps its schedule, and one worker receives each
/// run.
async fn reporter(env: &Env) -> Result<()> {
    let run = Record::new(REPORTS).value("null");
    env.client
        .scheduler()
        .send_periodically(run, "report", "* * * * * *")
        .await?;
    let dir = env.dir.clone();
    work(&env.client, REPORTS, move |(), _attempt| {
        let dir = dir.clone();
        async move {
            let sales = read_parquet(&dir).await?;
            let totals = Totals::of(&sales).describe();
            trace("reporter", format!("Parquet has {totals}"));
            Ok(())
        }
    })
    .await
}

async fn read_parquet(dir: &Path) -> Result<Vec<Sale>> {
    let mut sales = Vec::new();
    for path in parquet_files(dir)? {
        let file = Bytes::from(tokio::fs::read(path).await?);
        for rows in ParquetRecordBatchReader::try_new(file, 1024)? {
            let rows = rows?;
            let column = |name| rows.column_by_name(name).context("a column is missing");
            let ids = column("id")?.as_primitive::<Int64Type>();
            let countries = column("country")?.as_string::<i32>();
            let dollars = column("dollars")?.as_primitive::<Int64Type>();
            for row in 0..rows.num_rows() {
                sales.push(Sale {
                    id: ids.value(row).try_into()?,
                    country: countries.value(row).to_owned(),
                    dollars: dollars.value(row).try_into()?,
                });
            }
        }
    }
    Ok(sales)
}

/// Returns the files that match `DIR/sales/*/*.parquet`.
fn parquet_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let partitions = (0..PARTITIONS).map(|it| dir.join(format!("{SALES}/partition={it}")));
    let mut files = Vec::new();
    for partition in partitions.filter(|it| it.exists()) {
        for entry in fs::read_dir(partition)? {
            files.push(entry?.path());
        }
    }
    files.retain(|path| path.extension().is_some_and(|it| it == "parquet"));
    Ok(files)
}

/// Compares the files and the live totals with the log.
async fn check(env: &Env) -> Result<()> {
    let mut logged: Vec<Sale> = read_all(&env.client, SALES).await?;
    let mut exported = read_parquet(&env.dir).await?;
    logged.sort();
    exported.sort();
    ensure!(exported == logged, "the files and the log differ");
    let live = Totals(read_all(&env.client, TOTALS).await?.into_iter().collect());
    ensure!(live == Totals::of(&logged), "the totals and the log differ");
    trace("check", live.describe());
    trace("check", "the log, the Parquet files and the totals agree");
    Ok(())
}
