//! Log lines on standard error.

mod events;

use std::{io::IsTerminal, sync::LazyLock};

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use quipu_broker::EventLog;
use tracing_subscriber::{EnvFilter, layer::SubscriberExt, util::SubscriberInitExt};

use self::events::EventLayer;
use crate::connect::GLOBAL_OPTIONS;

const AUDIT_TARGET: &str = "quipu::audit";

/// The recent warnings and errors of this process.
pub(crate) static EVENTS: LazyLock<EventLog> = LazyLock::new(EventLog::default);

#[derive(Debug, Args)]
pub(crate) struct LogArgs {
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

/// With `has_audit_log`, the audit log is on at every level, unless the filter names its target.
pub(crate) fn init(args: &LogArgs, default: &str, has_audit_log: bool) -> Result<()> {
    let filter = args.filter.as_deref().unwrap_or(default);
    let adds_audit_log = has_audit_log && !filter.contains(AUDIT_TARGET);
    let mut filter = EnvFilter::try_new(filter).with_context(|| {
        format!(
            "--log {filter:?} is not a log level: use a level or CRATE=LEVEL, separated by commas"
        )
    })?;
    if adds_audit_log {
        filter = filter.add_directive(format!("{AUDIT_TARGET}=info").parse()?);
    }
    let subscriber = tracing_subscriber::fmt()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        .with_env_filter(filter);
    let events = EventLayer(EVENTS.clone());
    match args.format {
        LogFormat::Text => subscriber.finish().with(events).init(),
        LogFormat::Json => subscriber.json().finish().with(events).init(),
    }
    Ok(())
}
