//! The options with which a read gives up a part of its range.

use anyhow::anyhow;
use clap::Args;
use quipu_client::{ConsumerConfig, ErrorKind, ErrorReason, OffsetReset};

/// Without these options, a read returns each acknowledged record of its range, or fails.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct CompletenessArgs {
    /// Select each record by its timestamp, even if they are out of order. This is the default
    #[arg(long, conflicts_with = "approximate_times")]
    pub exact_times: bool,
    /// Take a time for the offset of the first record that has reached it. The range can then lack
    /// late records, and have older ones
    #[arg(long)]
    pub approximate_times: bool,
    /// Continue if retention, the removal of tombstones or a forced recovery has taken records of
    /// the range
    #[arg(long)]
    pub skip_deleted: bool,
    /// End each partition before its oldest open transaction, instead of waiting for it
    #[arg(long)]
    pub skip_open_transactions: bool,
    /// Read what a replica without a quorum has. The newest records can be missing
    #[arg(long)]
    pub allow_stale: bool,
}

impl CompletenessArgs {
    pub fn consumer_config(self) -> ConsumerConfig {
        ConsumerConfig {
            offset_reset: match self.skip_deleted {
                true => OffsetReset::Earliest,
                false => OffsetReset::Fail,
            },
            exact_times: !self.approximate_times,
            awaits_transactions: !self.skip_open_transactions,
            allow_stale: self.allow_stale,
            ..ConsumerConfig::default()
        }
    }
}

/// Names the option with which a failed read would continue.
pub fn explain_read_error(error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    let Some(cause) = error.downcast_ref::<quipu_client::Error>() else {
        return error;
    };
    if let Some(loss) = cause.loss() {
        return anyhow!("{loss}: use --skip-deleted to continue without them");
    }
    // The cause stays in the chain, because an export that follows its topic retries it.
    if cause.is_held_back() {
        return error.context("the read is incomplete (--skip-open-transactions ends it earlier)");
    }
    if cause.is(ErrorReason::NotLeader) || cause.kind() == ErrorKind::Unreachable {
        return error.context(
            "no leader with a quorum confirms the range (--allow-stale reads what one node has)",
        );
    }
    error
}
