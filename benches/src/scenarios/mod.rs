//! The measured scenarios. Each scenario starts a broker with an empty data directory. If a
//! scenario compares the broker with the bare server or disk, it measures them in alternating
//! rounds and compares the medians.

mod client;
mod commits;
mod compaction;
mod connections;
mod latency;
mod limits;
mod members;
mod partitions;
mod start;
mod sustained;
mod throughput;

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, bail};

use crate::{broker::Broker, disk::Disk, process, report::Report};

/// The names of the scenarios, in the order in which they run.
pub const NAMES: [&str; 12] = [
    "limits",
    "throughput",
    "shapes",
    "client",
    "latency",
    "partitions",
    "members",
    "commits",
    "compaction",
    "start",
    "connections",
    "sustained",
];

/// The settings of a benchmark run.
#[derive(Debug)]
pub struct Settings {
    /// The path of the `quipu` binary.
    pub quipu: PathBuf,
    /// The directory for the brokers' data and the file of the bare disk.
    pub data: PathBuf,
    /// The number of rounds of each measurement.
    pub rounds: usize,
    /// The divisor for the amounts of data: 1 in a normal run.
    pub divisor: u64,
    /// The number of gigabytes that the sustained scenario writes.
    pub sustained_gb: u64,
}

impl Settings {
    pub(crate) fn amount(&self, full: u64) -> u64 {
        (full / self.divisor).max(1)
    }

    pub(crate) async fn broker(&self) -> Result<Broker> {
        Broker::start(&self.quipu, &self.data).await
    }

    fn disk(&self) -> Result<Disk> {
        Disk::prepare(&self.data)
    }
}

/// Runs one scenario.
///
/// # Errors
/// Returns an error if the name is unknown or the measurement fails.
pub async fn run(name: &str, settings: &Settings, report: &mut Report) -> Result<()> {
    match name {
        "limits" => limits::run(settings, report).await,
        "throughput" => throughput::limits(settings, report).await,
        "shapes" => throughput::shapes(settings, report).await,
        "client" => client::run(settings, report).await,
        "latency" => latency::run(settings, report).await,
        "partitions" => partitions::run(settings, report).await,
        "members" => members::run(settings, report).await,
        "commits" => commits::run(settings, report).await,
        "compaction" => compaction::run(settings, report).await,
        "start" => start::run(settings, report).await,
        "connections" => connections::run(settings, report).await,
        "sustained" => sustained::run(settings, report).await,
        _ => bail!("unknown scenario {name}: use one of {}", NAMES.join(", ")),
    }
}

fn milliseconds(time: Duration) -> String {
    format!("{:.1}", time.as_secs_f64() * 1000.0)
}

/// Measures the processor time of server and client per gigabyte, from `start` to `per_gb`.
pub(crate) struct CpuMeter {
    server: u32,
    server_before: Duration,
    client_before: Duration,
}

impl CpuMeter {
    pub(crate) fn start(server: u32) -> Result<Self> {
        Ok(Self {
            server,
            server_before: process::cpu_time(server)?,
            client_before: process::cpu_time(std::process::id())?,
        })
    }

    /// Returns the seconds per 10⁹ bytes, of the server and of this process.
    pub(crate) fn per_gb(&self, bytes: u64) -> Result<(f64, f64)> {
        let gb = bytes as f64 / 1e9;
        let server = process::cpu_time(self.server)? - self.server_before;
        let client = process::cpu_time(std::process::id())? - self.client_before;
        Ok((server.as_secs_f64() / gb, client.as_secs_f64() / gb))
    }
}
