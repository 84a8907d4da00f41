//! A progress line for long operations.

use std::{
    io::{IsTerminal, Result, Write, stderr},
    time::Duration,
};

use quipu_client::{Client, operations::CatchUp};
use tokio::time::{Instant, timeout};

const BAR_WIDTH: usize = 10;
/// Each request for the catch-ups makes all nodes report all of their replicas.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(1);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// Replaces the current progress line. An empty line removes it. Does nothing if standard error is
/// not a terminal.
pub(crate) fn show(line: &str) -> Result<()> {
    let mut err = stderr().lock();
    if err.is_terminal() {
        // A line that wraps could not be replaced, so the terminal must cut it.
        write!(err, "\r\x1b[?7l{line}\x1b[K\x1b[?7h")?;
        err.flush()?;
    }
    Ok(())
}

/// Returns a bar for the part of `total` that is done.
pub(crate) fn bar(done: u64, total: u64) -> String {
    let percent = (u128::from(done.min(total)) * 100 / u128::from(total.max(1))) as usize;
    let filled = "#".repeat(percent * BAR_WIDTH / 100);
    format!("[{filled:-<BAR_WIDTH$}] {percent}%")
}

/// The progress line of a command that waits for replicas to copy records.
#[derive(Debug, Default)]
pub(crate) struct CatchUpBar {
    asked_at: Option<Instant>,
    /// The most bytes that were left at a time.
    total_bytes: u64,
}

impl CatchUpBar {
    /// Shows the selected catch-ups, or `otherwise` if the cluster reports none.
    pub(crate) async fn show(
        &mut self,
        client: &Client,
        is_selected: impl Fn(&CatchUp) -> bool,
        otherwise: &str,
    ) -> Result<()> {
        let is_due = self
            .asked_at
            .is_none_or(|it| it.elapsed() >= CATCH_UP_INTERVAL);
        if !is_due || !stderr().is_terminal() {
            return Ok(());
        }
        // The command does not depend on the figures.
        let answer = timeout(CATCH_UP_TIMEOUT, client.operations().catch_ups()).await;
        let mut running = answer.ok().and_then(|it| it.ok()).unwrap_or_default();
        running.retain(is_selected);
        self.asked_at = Some(Instant::now());
        let Some(largest) = running.iter().max_by_key(|it| it.remaining_bytes) else {
            return show(otherwise);
        };
        let left = running.iter().map(|it| it.remaining_bytes).sum();
        self.total_bytes = self.total_bytes.max(left);
        let bar = bar(self.total_bytes - left, self.total_bytes);
        show(&format!("{bar} {}", largest.description))
    }
}

#[cfg(test)]
mod tests {
    use super::bar;

    #[test]
    fn a_bar_is_full_only_at_the_end() {
        for (done, total, expected) in [
            (0, 0, "[----------] 0%"),
            (1, 3, "[###-------] 33%"),
            (u64::MAX - 1, u64::MAX, "[#########-] 99%"),
            (5, 4, "[##########] 100%"),
        ] {
            assert_eq!(bar(done, total), expected);
        }
    }
}
