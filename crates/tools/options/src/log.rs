//! Log lines on standard error.

use std::io::{IsTerminal, stderr};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use tracing::Subscriber;
use tracing_subscriber::{EnvFilter, Layer, registry::LookupSpan};

use crate::connect::GLOBAL_OPTIONS;

#[derive(Debug, Args)]
pub struct LogArgs {
    /// The log level: error, warn, info, debug, trace or off. It can be set for each crate:
    /// info,quipu_storage=debug. Only quipu::audit=off turns off the audit log of a node
    #[arg(
        id = "log_filter",
        long = "log",
        env = "QUIPU_LOG",
        global = true,
        help_heading = GLOBAL_OPTIONS,
        value_name = "LEVEL",
        hide_env_values = true
    )]
    filter: Option<String>,
    /// The format of log lines
    #[arg(
        id = "log_format",
        long = "log-format",
        env = "QUIPU_LOG_FORMAT",
        global = true,
        help_heading = GLOBAL_OPTIONS,
        value_name = "FORMAT",
        default_value = "text",
        hide_env_values = true
    )]
    format: LogFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum LogFormat {
    Text,
    Json,
}

impl LogArgs {
    /// Returns the filter of `--log`, or `default` without that option.
    pub fn filter(&self, default: &str) -> Result<EnvFilter> {
        let filter = self.filter.as_deref().unwrap_or(default);
        EnvFilter::try_new(filter).with_context(|| {
            format!(
                "--log {filter:?} is not a log level: use a level or CRATE=LEVEL, separated by commas"
            )
        })
    }

    /// Returns the layer that prints the lines.
    pub fn layer<S>(&self) -> Box<dyn Layer<S> + Send + Sync>
    where
        S: Subscriber + for<'a> LookupSpan<'a>,
    {
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(stderr)
            .with_ansi(stderr().is_terminal());
        match self.format {
            LogFormat::Text => layer.boxed(),
            LogFormat::Json => layer.json().boxed(),
        }
    }
}
