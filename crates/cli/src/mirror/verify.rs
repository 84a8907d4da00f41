//! `quipu mirror verify`.

use std::{
    cell::{Cell, RefCell},
    io::{IsTerminal, Write, stderr},
    path::PathBuf,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};
use quipu_client::operations::{
    Operations,
    mirrors::{MirroredPartitionStatus, VerifyMirrorRequest, VerifyMirrorResponse},
};
use quipu_notation::mirrors::Lag;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{change::Selection, verified::Verified, watch};
use crate::{progress, table, terminal::stdout};

/// Each comparison holds some megabytes on a node.
const MAX_CONCURRENT_PARTITIONS: usize = 4;
/// The time for which a partition may fail or be throttled, unless `--timeout` says otherwise.
const MAX_STALL: Duration = Duration::from_secs(300);
const RETRY_BACKOFF: Duration = Duration::from_secs(2);
const SHOW_INTERVAL: Duration = Duration::from_secs(1);
/// A log gets a line after so many intervals.
const LOG_INTERVALS: u32 = 10;

#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    /// Keep the progress in this file, and continue from it. A complete run removes it
    #[arg(long, value_name = "FILE")]
    progress_file: Option<PathBuf>,
    #[command(flatten)]
    selection: Selection,
}

/// A partition with its topic, and with both as `TOPIC/PARTITION`.
type Partition<'a> = (&'a str, &'a MirroredPartitionStatus, String);

struct Comparison<'a> {
    args: &'a VerifyArgs,
    operations: Operations,
    partitions: &'a [Partition<'a>],
    verified: RefCell<Verified>,
    /// An error before the first answer is a mistake, and not an outage.
    has_answer: Cell<bool>,
}

pub(super) async fn run(args: &VerifyArgs) -> Result<()> {
    match args.progress_file {
        Some(_) => {
            watch::interruptible(verify(args), "another run with the same file continues").await
        }
        None => verify(args).await,
    }
}

async fn verify(args: &VerifyArgs) -> Result<()> {
    let selection = &args.selection;
    let operations = selection.connect.connect().await?.operations();
    let mirror = operations.mirror(&selection.name).await?;
    let mut partitions = Vec::new();
    for topic in selection.topics(&mirror)? {
        let (name, all) = (&*topic.name, topic.partitions.iter());
        partitions.extend(all.map(|it| (name, it, format!("{name}/{}", it.partition))));
    }
    let comparison = Comparison {
        args,
        operations,
        partitions: &partitions,
        verified: Verified::load(args.progress_file.as_deref(), &mirror)?.into(),
        has_answer: Cell::new(false),
    };
    comparison.save()?;
    let comparing = stream::iter(&partitions)
        .map(|it| comparison.compare(it))
        .buffer_unordered(MAX_CONCURRENT_PARTITIONS)
        .try_collect::<Vec<_>>();
    let compared = tokio::select! {
        compared = comparing => compared,
        Err(error) = comparison.show_progress() => Err(error),
    };
    progress::show("")?;
    comparison.save()?;
    let mut differences: Vec<String> = compared?.into_iter().flatten().collect();
    differences.sort_unstable();
    args.progress_file
        .as_deref()
        .map_or(Ok(()), Verified::remove)?;
    comparison.report(&differences)
}

impl Comparison<'_> {
    /// Returns the first difference. It stops at the end in the status, because the log grows.
    async fn compare(&self, (topic, status, label): &Partition<'_>) -> Result<Option<String>> {
        let mut request = VerifyMirrorRequest {
            name: self.args.selection.name.clone(),
            topic: (*topic).to_owned(),
            partition: status.partition,
            offset: self
                .verified
                .borrow()
                .offsets
                .get(label)
                .copied()
                .unwrap_or(0),
        };
        loop {
            let part = self.next_part(&request, label).await;
            let part = part.with_context(|| format!("cannot compare {label}"))?;
            let mut verified = self.verified.borrow_mut();
            verified.equal_records += part.records;
            verified.compacted_records += part.compacted_records;
            if !part.difference.is_empty() {
                return Ok(Some(format!("{label}: {}", part.difference)));
            }
            request.offset = part
                .next_offset
                .unwrap_or(status.end_offset.max(request.offset));
            verified.offsets.insert(label.clone(), request.offset);
            if part.next_offset.is_none()
                || status.leader > 0 && request.offset >= status.end_offset
            {
                let failure = Some(&status.failure).filter(|it| !it.is_empty());
                return Ok(failure.map(|it| format!("{label}: {it}")));
            }
        }
    }

    /// Repeats a request until its answer advances.
    async fn next_part(
        &self,
        request: &VerifyMirrorRequest,
        label: &str,
    ) -> Result<VerifyMirrorResponse> {
        let limit = self.args.selection.connect.timeout.unwrap_or(MAX_STALL);
        let (began, mut reported) = (Instant::now(), String::new());
        loop {
            let answer = self.operations.verify_mirror(request).await;
            self.has_answer.update(|it| it || answer.is_ok());
            let cause = match answer {
                Ok(part) if part.next_offset != Some(request.offset) => return Ok(part),
                Ok(_) => anyhow!("the source is slow, or throttles the client id quipu-mirror"),
                Err(error) => error.into(),
            };
            if !self.has_answer.get() || began.elapsed() > limit {
                return Err(cause);
            }
            if reported != cause.to_string() {
                reported = cause.to_string();
                progress::show("")?;
                eprintln!("{label} is tried again: {}", table::escape(&reported));
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    /// Ends only with an error.
    async fn show_progress(&self) -> Result<()> {
        for round in 1.. {
            sleep(SHOW_INTERVAL).await;
            self.save()?;
            let line = self.progress_line();
            progress::show(&line)?;
            if round % LOG_INTERVALS == 0 && !stderr().is_terminal() {
                eprintln!("{line}");
            }
        }
        Ok(())
    }

    fn progress_line(&self) -> String {
        let (verified, mut done, mut total) = (self.verified.borrow(), 0_u64, 0_u64);
        for (_, status, label) in self.partitions {
            let length = |end: u64| end.saturating_sub(status.source_start_offset);
            let reached = verified.offsets.get(label).copied().unwrap_or(0);
            done = done.saturating_add(length(reached.min(status.end_offset)));
            total = total.saturating_add(length(status.end_offset));
        }
        format!(
            "{} compared {} records",
            progress::bar(done, total),
            verified.equal_records
        )
    }

    fn save(&self) -> Result<()> {
        let path = self.args.progress_file.as_deref();
        path.map_or(Ok(()), |it| self.verified.borrow().save(it))
    }

    fn report(&self, differences: &[String]) -> Result<()> {
        let verified = self.verified.borrow();
        let (equal, compacted) = (verified.equal_records, verified.compacted_records);
        let lag = Lag::of(self.partitions.iter().map(|it| it.1)).known_records();
        let mut out = stdout();
        if self.args.selection.json {
            let report = json!({
                "equal_records": equal,
                "compacted_records": compacted,
                "lag_records": lag,
                "differences": differences,
            });
            writeln!(out, "{report}")?;
        } else {
            let lag = lag.map_or_else(|| "unknown".to_owned(), |it| it.to_string());
            writeln!(
                out,
                "equal records: {equal}, compacted on one side: {compacted}, not copied yet: {lag}"
            )?;
            for difference in differences {
                writeln!(out, "{}", table::escape(difference))?;
            }
        }
        ensure!(
            differences.is_empty(),
            "{} of {} partitions differ from the source",
            differences.len(),
            self.partitions.len()
        );
        Ok(())
    }
}
