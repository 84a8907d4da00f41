//! The option `--if-not-exists` of the commands that create something.

use std::{fmt::Display, io::Write};

use anyhow::Result;
use clap::Args;
use serde_json::Value;

use crate::{table, terminal::stdout};

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct IfNotExists {
    /// Succeed without a change if it already exists
    #[arg(id = "if_not_exists", long = "if-not-exists")]
    pub(crate) keeps: bool,
}

pub(crate) fn report(subject: &dyn Display) -> Result<()> {
    report_as(subject, None)
}

/// Prints `json` instead of the text, if it is given.
pub(crate) fn report_as(subject: &dyn Display, json: Option<Value>) -> Result<()> {
    let text = match json {
        Some(object) => object.to_string(),
        None => table::escape(&format!("{subject} already exists: nothing was changed")),
    };
    Ok(writeln!(stdout(), "{text}")?)
}
