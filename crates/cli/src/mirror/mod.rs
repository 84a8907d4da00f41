//! `quipu mirror`.

mod change;
mod create;
mod late;
mod review;
mod source;
mod status;
mod switch;
mod verified;
mod verify;
mod watch;

use anyhow::Result;
use clap::{Args, Subcommand};

use self::change::Selection;

#[derive(Debug, Args)]
pub(crate) struct MirrorArgs {
    #[command(subcommand)]
    command: Box<MirrorCommand>,
}

#[derive(Debug, Subcommand)]
enum MirrorCommand {
    /// Copy topics and group offsets from Kafka or Quipu, and keep following them
    #[command(after_help = "\
Examples:
  quipu mirror create old --source kafka-1:9092 --dry-run
  quipu mirror create old --source kafka-1:9092 --topics 'orders.*' --rate 50MiB
  quipu mirror create east --source east:9092 --source-ca ca.crt --source-user ada --source-password-file pw")]
    Create(create::CreateArgs),
    /// Show the state and the lag of mirrors. Fails if something does not follow the source
    #[command(
        after_help = "Examples:\n  quipu mirror status\n  quipu mirror status old --partitions"
    )]
    #[command(visible_alias = "list")]
    Status(status::StatusArgs),
    /// Compare all copied records with the source. Fails if they differ
    #[command(
        after_help = "Examples:\n  quipu mirror verify old\n  quipu mirror verify old --topic orders\n  quipu mirror verify old --progress-file verified.json"
    )]
    Verify(verify::VerifyArgs),
    /// Stop copying for a while
    #[command(after_help = "Examples:\n  quipu mirror pause old")]
    Pause(Selection),
    /// Continue after a pause or a failure, cancel a waiting promotion, or change the selection,
    /// the login or the rate
    #[command(after_help = "\
Examples:
  quipu mirror resume old
  quipu mirror resume old --skip-deleted --rate none
  quipu mirror resume old --exclude-topics 'audit|scratch.*' --delete-topics")]
    Resume(change::ResumeArgs),
    /// Make the topics writable once the source is quiet and nothing is missing
    #[command(
        after_help = "Examples:\n  quipu mirror promote old --dry-run\n  quipu mirror promote old\n  quipu mirror promote old --topic orders"
    )]
    Promote(switch::PromoteArgs),
    /// Make the topics writable at once, without the source. The newest records can be missing
    #[command(
        after_help = "Examples:\n  quipu mirror failover east --dry-run\n  quipu mirror failover east --yes"
    )]
    Failover(switch::FailoverArgs),
    /// Append the records that a forgotten producer has written to the source after the promotion
    #[command(after_help = "Examples:\n  quipu mirror fetch-late old")]
    FetchLate(late::LateArgs),
    /// Delete a mirror and its credentials. Promoted topics stay
    #[command(
        after_help = "Examples:\n  quipu mirror delete old\n  quipu mirror delete trial --delete-topics"
    )]
    Delete(change::DeleteArgs),
}

pub(crate) async fn run(args: MirrorArgs) -> Result<()> {
    match &*args.command {
        MirrorCommand::Create(args) => create::run(args).await,
        MirrorCommand::Status(args) => status::run(args).await,
        MirrorCommand::Verify(args) => verify::run(args).await,
        MirrorCommand::Pause(args) => change::pause(args).await,
        MirrorCommand::Resume(args) => change::resume(args).await,
        MirrorCommand::Promote(args) => switch::promote(args).await,
        MirrorCommand::Failover(args) => switch::failover(args).await,
        MirrorCommand::FetchLate(args) => late::run(args).await,
        MirrorCommand::Delete(args) => change::delete(args).await,
    }
}
