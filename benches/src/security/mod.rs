//! The scenarios that measure the cost of security. Their client is no super user.

mod authorization;
mod connections;
mod flood;
mod kafka;
mod node;
mod throughput;

use anyhow::{Result, bail};

use crate::{report::Report, scenarios::Settings};

/// The names of the scenarios, in the order in which they run.
pub const NAMES: [&str; 5] = ["grpc", "kafka", "authorization", "connections", "flood"];

/// Runs one scenario.
///
/// # Errors
/// Returns an error if the name is unknown or the measurement fails.
pub async fn run(name: &str, settings: &Settings, report: &mut Report) -> Result<()> {
    match name {
        "grpc" => throughput::run(throughput::Protocol::Grpc, settings, report).await,
        "kafka" => throughput::run(throughput::Protocol::Kafka, settings, report).await,
        "authorization" => authorization::run(settings, report).await,
        "connections" => connections::run(settings, report).await,
        "flood" => flood::run(settings, report).await,
        _ => bail!("unknown scenario {name}: use one of {}", NAMES.join(", ")),
    }
}
