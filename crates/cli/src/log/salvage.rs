//! `quipu topic salvage`.

use std::io::Write;

use anyhow::Result;
use clap::Args;
use quipu_client::operations::SalvagePlan;
use quipu_model::units::format_bytes;

use crate::{confirm::ApproveArgs, connect::ConnectArgs, table, terminal::stdout};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  quipu topic salvage orders --partition 0 --dry-run
  quipu topic salvage orders --partition 0 --yes")]
pub(crate) struct SalvageArgs {
    /// The name of the topic
    name: String,
    /// The partition that `quipu cluster status` reports as damaged
    #[arg(long, value_name = "NUMBER")]
    partition: u32,
    #[command(flatten)]
    approve: ApproveArgs,
    #[command(flatten)]
    connect: ConnectArgs,
}

pub(crate) async fn run(args: SalvageArgs) -> Result<()> {
    let operations = args.connect.connect().await?.operations();
    let topic = operations.resolve_topic(&args.name).await?;
    let plan = operations.plan_salvage(&topic, args.partition).await?;
    print(&plan)?;
    if args.approve.dry_run {
        eprintln!("nothing was changed");
        return Ok(());
    }
    args.approve.ask("Give up these records?")?;
    operations.salvage(&plan).await?;
    Ok(writeln!(
        stdout(),
        "the segment is replaced, and the partition starts again: check it with `quipu cluster status`"
    )?)
}

fn print(plan: &SalvagePlan) -> Result<()> {
    let mut out = stdout();
    writeln!(
        out,
        "partition {} of {} keeps the intact batches of {}",
        plan.partition,
        table::escape(&plan.topic),
        table::escape(&plan.file)
    )?;
    for range in &plan.lost {
        let (first, end) = (range.first_offset, range.end_offset);
        let bytes = format_bytes(range.bytes as f64);
        match end.saturating_sub(first) {
            0 => writeln!(out, "it loses {bytes} without an offset")?,
            count => writeln!(
                out,
                "it loses the offsets {first} to {}: up to {count} record(s) in {bytes}",
                end - 1
            )?,
        }
    }
    if plan.lost.is_empty() {
        writeln!(out, "it loses no record")?;
    }
    for note in &plan.notes {
        eprintln!("note: {}", table::escape(note));
    }
    Ok(())
}
