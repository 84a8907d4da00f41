//! Connecting to a cluster.

use std::time::Duration;

use anyhow::Result;
use clap::Args;
use futures::future::BoxFuture;
use quipu_client::{Client, ClientConfig};
use quipu_model::units::parse_timeout;

use crate::login::LoginArgs;

/// The section of `--help` for options that most commands have.
pub const GLOBAL_OPTIONS: &str = "Global options";

#[derive(Clone, Debug, Args)]
pub struct ConnectArgs {
    /// The gRPC address of one or more brokers, separated by commas
    #[arg(
        long,
        env = "QUIPU_BROKER",
        default_value = "localhost:9093",
        value_name = "HOST:PORT",
        help_heading = GLOBAL_OPTIONS,
        hide_env_values = true
    )]
    pub broker: String,
    /// Fail if the cluster does not complete the request within this time, including retries: a
    /// number of seconds, or with a unit such as 2m [default: 30, or 120 for produced records]
    #[arg(long, value_name = "TIME", value_parser = parse_timeout, help_heading = GLOBAL_OPTIONS)]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub login: LoginArgs,
}

impl ConnectArgs {
    pub fn connect(&self) -> BoxFuture<'_, Result<Client>> {
        Box::pin(async move { self.connect_as("").await })
    }

    /// Connects, and returns the topic that has the name, or whose queue or stream has it.
    pub fn connect_to<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(Client, String)>> {
        Box::pin(async move {
            let client = self.connect().await?;
            let topic = client.operations().resolve_topic(name).await?;
            Ok((client, topic))
        })
    }

    /// Connects with a client id, which quotas apply to.
    pub fn connect_as<'a>(&'a self, client_id: &'a str) -> BoxFuture<'a, Result<Client>> {
        Box::pin(async move {
            let defaults = ClientConfig::new(&self.broker);
            let config = ClientConfig {
                client_id: client_id.to_owned(),
                request_timeout: self.timeout.unwrap_or(defaults.request_timeout),
                tls: self.login.tls(),
                credentials: self.login.credentials()?,
                ..defaults
            };
            Ok(Client::connect(config).await?)
        })
    }
}
