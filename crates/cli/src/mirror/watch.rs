//! Follows a mirror while a command waits for it.

use std::{
    io::{IsTerminal, stderr},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use quipu_client::operations::{Operations, mirrors::MirrorStatus};
use tokio::time::{Instant, sleep};

use crate::{progress, signals, table};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time between the lines that stay on the screen or in a log.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The state of unfinished work.
pub(super) struct Pending {
    pub(super) progress: String,
    /// What delays the work.
    pub(super) causes: Vec<String>,
}

/// Says what `remains` in the cluster if a signal ends a command.
pub(super) async fn interruptible(
    command: impl Future<Output = Result<()>>,
    remains: &str,
) -> Result<()> {
    signals::finish_on_signal(async |mut stop| {
        tokio::select! {
            result = command => result,
            () = stop.requested() => {
                progress::show("")?;
                bail!("the command was interrupted, but {remains}")
            }
        }
    })
    .await
}

/// Polls until `pending` returns `None`, and shows what it returns meanwhile. `remains` says what
/// the cluster does if the command gives up.
pub(super) async fn until_done(
    operations: &Operations,
    name: &str,
    (limit, remains): (Option<Duration>, &str),
    pending: &mut dyn FnMut(&MirrorStatus) -> Result<Option<Pending>>,
) -> Result<MirrorStatus> {
    let started = Instant::now();
    let (mut report_at, mut reported) = (started + MAX_POLL_INTERVAL, Vec::new());
    loop {
        let status = operations.mirror(name).await;
        progress::show("")?;
        let status = status.with_context(|| format!("cannot follow the mirror, but {remains}"))?;
        let Some(Pending {
            progress,
            causes: mut lines,
        }) = pending(&status)?
        else {
            return Ok(status);
        };
        if !stderr().is_terminal() {
            lines.push(progress.clone());
        }
        let is_late = limit.is_some_and(|limit| started.elapsed() > limit);
        if is_late || report_at <= Instant::now() {
            for line in lines.iter().filter(|it| !reported.contains(*it)) {
                eprintln!("{}", table::escape(line));
            }
            (report_at, reported) = (Instant::now() + REPORT_INTERVAL, lines);
        }
        ensure!(!is_late, "the timeout has passed, and {remains}");
        progress::show(&progress)?;
        sleep((started.elapsed() / 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}
