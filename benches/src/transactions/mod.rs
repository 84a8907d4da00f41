//! The scenarios of the program `transactions`. Each measurement starts a broker.

mod ids;
mod plain;
mod reads;
mod writes;

use std::{path::PathBuf, time::Duration};

use anyhow::Result;
use clap::ValueEnum;
use quipu_client::{Client, TransactionalProducer, TransactionalProducerConfig};

use crate::{
    broker::Broker,
    report::{Report, count, median, percent},
};

const TOPIC: &str = "transactions";
/// The number of rounds of a comparison.
const ROUNDS: usize = 5;

/// The settings of a benchmark run.
#[derive(Debug)]
pub struct Settings {
    /// The path of the `quipu` binary.
    pub quipu: PathBuf,
    /// The path of the binary with which [`Scenario::Plain`] compares it.
    pub baseline: Option<PathBuf>,
    /// The directory for the brokers' data.
    pub data: PathBuf,
    /// The factor for all amounts and durations: 1 in a normal run.
    pub scale: f64,
}

impl Settings {
    fn amount(&self, full: u64) -> u64 {
        (full as f64 * self.scale).ceil() as u64
    }

    fn seconds(&self, full: f64) -> Duration {
        Duration::from_secs_f64(full * self.scale)
    }

    async fn start(&self, partitions: u32) -> Result<(Broker, Client)> {
        let mut broker = Broker::start(&self.quipu, &self.data).await?;
        broker.create_topic(TOPIC, partitions).await?;
        let client = Client::connect(broker.address()).await?;
        Ok((broker, client))
    }
}

/// A group of related measurements. `benches/README.md` describes them.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Scenario {
    OneRecord,
    Produce,
    Read,
    IdleIds,
    Plain,
}

impl Scenario {
    /// Runs the scenario and adds its rows to the report.
    ///
    /// # Errors
    /// Returns an error if a request fails, or if records or transactional ids are missing.
    pub async fn run(self, settings: &Settings, report: &mut Report) -> Result<()> {
        match self {
            Self::OneRecord => writes::one_record(settings, report).await,
            Self::Produce => writes::bulk(settings, report).await,
            Self::Read => reads::run(settings, report).await,
            Self::IdleIds => ids::run(settings, report).await,
            Self::Plain => plain::run(settings, report).await,
        }
    }
}

async fn producer(client: &Client, id: &str) -> Result<TransactionalProducer> {
    let config = TransactionalProducerConfig::default();
    Ok(client.transactional_producer(id, config).await?)
}

/// The records per second of each round: the measured rate, and the rate of its reference.
#[derive(Debug, Default)]
struct Comparison(Vec<(f64, f64)>);

impl Comparison {
    fn report(self, report: &mut Report, what: &str, reference: &str, goal: u32) {
        let mut ratios: Vec<_> = self.0.iter().map(|(rate, other)| rate / other).collect();
        ratios.sort_by(f64::total_cmp);
        let [lowest, middle, highest] =
            [0, ratios.len() / 2, ratios.len() - 1].map(|index| percent(ratios[index]));
        let (rates, references) = self.0.into_iter().unzip();
        report.row(
            what,
            format!("{} records/s", count(median(rates))),
            format!("{reference}: {} records/s", count(median(references))),
            format!("{middle} ({lowest} to {highest}; goal {goal} %)"),
        );
    }
}
