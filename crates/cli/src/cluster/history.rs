//! `quipu cluster history`.

use std::io::Write;

use anyhow::Result;
use clap::Args;
use quipu_model::Offset;
use serde_json::json;

use crate::{connect::ConnectArgs, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu cluster history
  quipu cluster history --from 120 --json")]
pub(super) struct HistoryArgs {
    /// The offset of the first change. The first column shows the offsets
    #[arg(long, value_name = "OFFSET", default_value_t = 0)]
    from: u64,
    /// Print one JSON object for each change
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Prints each page when it arrives, because the history has no size limit.
pub(super) async fn run(args: HistoryArgs) -> Result<()> {
    let access = args.connect.connect().await?.access();
    let mut next = Some(Offset::new(args.from));
    while let Some(from) = next {
        let page = access.history(from).await?;
        for entry in page.entries {
            let offset = entry.offset.get();
            if args.json {
                let entry = json!({
                    "offset": offset,
                    "timestamp": entry.timestamp.get(),
                    "principal": entry.principal,
                    "description": entry.description,
                });
                writeln!(stdout(), "{entry}")?;
            } else {
                let time = entry.timestamp.to_rfc3339().unwrap_or_default();
                let principal = entry.principal.as_deref().unwrap_or("-");
                writeln!(
                    stdout(),
                    "{offset:<5} {time}  {principal:<14}  {}",
                    entry.description
                )?;
            }
        }
        next = page.next_offset;
    }
    Ok(())
}
