//! The scenarios of the program `queues`. Each measurement starts a broker with one queue, which
//! has one partition.

mod consumers;
mod delays;
mod queue;
mod speed;
mod state;

use std::path::PathBuf;

use anyhow::Result;
use clap::ValueEnum;

use crate::report::Report;

/// The settings of a benchmark run.
#[derive(Debug)]
pub struct Settings {
    /// The path of the `quipu` binary.
    pub quipu: PathBuf,
    /// The directory for the brokers' data.
    pub data: PathBuf,
    /// The factor for all numbers of messages: 1 in a normal run.
    pub scale: f64,
}

impl Settings {
    fn amount(&self, full: u64) -> u64 {
        (full as f64 * self.scale).ceil() as u64
    }
}

/// A group of related measurements. `benches/README.md` describes them.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum Scenario {
    OneByOne,
    Latency,
    Unsettled,
    Locked,
    Delayed,
    Keys,
    Members,
}

impl Scenario {
    /// Runs the scenario and adds its rows to the report.
    ///
    /// # Errors
    /// Returns an error if a request fails, or if the queue stalls or delivers a message too early.
    pub async fn run(self, settings: &Settings, report: &mut Report) -> Result<()> {
        match self {
            Self::OneByOne => speed::one_by_one(settings, report).await,
            Self::Latency => speed::latency(settings, report).await,
            Self::Unsettled => state::unsettled(settings, report).await,
            Self::Locked => state::locked(settings, report).await,
            Self::Delayed => delays::run(settings, report).await,
            Self::Keys => speed::keys(settings, report).await,
            Self::Members => speed::members(settings, report).await,
        }
    }
}
