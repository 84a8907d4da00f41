//! Writes the new records of a topic to data files, and commits them with their offsets.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Result, bail};
use futures::{StreamExt, stream::FuturesUnordered};
use quipu_client::Offset;
use tokio::time::{Instant, sleep};

use super::{
    Table,
    columns::Columns,
    commit::{MAX_ATTEMPTS, NewSnapshot},
    data_file::DataFileWriter,
    days::DayFiles,
    loaded::Location,
    manifests::{DataFile, Entry},
    metadata::{Ends, ends_property},
    rollback::last_row_property,
    sweep::MAX_UNCOMMITTED_MS,
};
use crate::{
    clock::now_ms,
    history::Lane,
    report::Report,
    rows::{RowId, RowWriter, Rows, Stop},
    source::Source,
    store::Write,
    task::{Pass, Task},
    transient::{Transient, is_transient},
};

/// A backlog is committed after this many bytes or files or this time, so a kill repeats little.
const COMMIT_BYTES: usize = 1 << 30;
const COMMIT_FILES: usize = 1000;
const COMMIT_TIME: Duration = Duration::from_secs(300);
/// Fewer records share one job, and so one file.
const RECORDS_PER_JOB: u64 = 100_000;
const BACKOFF: Duration = Duration::from_millis(50);

/// The records of a partition that the table lacks.
type Backlog = (u32, Range<Offset>);

/// What the jobs of one commit share.
struct Work {
    task: Arc<Task>,
    source: Source,
    location: Location,
    columns: Columns,
    /// A partition returns here when the file with its earlier records is stored.
    queue: Mutex<VecDeque<Backlog>>,
}

/// The files of one commit.
#[derive(Default)]
struct Written {
    files: Vec<DataFile>,
    /// The time before the first file was stored.
    since_ms: i64,
    report: Report,
    last_row: Option<RowId>,
    /// The offsets at which the files end.
    reached: Ends,
    /// The partitions that cannot continue.
    stops: Vec<(u32, Stop)>,
    /// The failure of a file. The other files can be committed.
    error: Option<anyhow::Error>,
}

/// The outcome of one job.
struct Filled {
    files: Vec<DataFile>,
    report: Report,
    last_row: Option<RowId>,
    /// What remains of each partition in the files.
    parts: Vec<(Backlog, Stop)>,
}

impl Work {
    fn queue(&self) -> MutexGuard<'_, VecDeque<Backlog>> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next(&self) -> Option<Backlog> {
        self.queue().pop_front()
    }

    /// Runs jobs until the queue is empty, or until it is time for a commit.
    async fn write_files(self: &Arc<Self>) -> Written {
        let records: u64 = self
            .queue()
            .iter()
            .map(|it| it.1.end.since(it.1.start))
            .sum();
        let jobs = self
            .task
            .jobs
            .count
            .min(records.div_ceil(RECORDS_PER_JOB) as usize);
        let (began, mut running) = (Instant::now(), FuturesUnordered::new());
        let mut written = Written {
            since_ms: now_ms(),
            ..Written::default()
        };
        loop {
            let is_due = written.report.bytes >= COMMIT_BYTES
                || written.files.len() >= COMMIT_FILES
                || began.elapsed() >= COMMIT_TIME;
            while running.len() < jobs
                && !is_due
                && written.error.is_none()
                && !self.queue().is_empty()
            {
                let work = Arc::clone(self);
                running.push(self.task.jobs.run(async move || work.write_file().await));
            }
            match running.next().await.map(Result::flatten) {
                None => return written,
                Some(Err(error)) => written.error = Some(error),
                Some(Ok(Filled {
                    files,
                    report,
                    last_row,
                    parts,
                })) => {
                    written.files.extend(files);
                    written.last_row = last_row.or(written.last_row);
                    written.report += report;
                    for ((partition, rest), stop) in parts {
                        written.reached.insert(partition, rest.start);
                        match stop {
                            Stop::Done if rest.is_empty() => {}
                            Stop::Done => self.queue().push_back((partition, rest)),
                            stop => written.stops.push((partition, stop)),
                        }
                    }
                }
            }
        }
    }

    /// Fills one file from the queue, or one for each day.
    async fn write_file(&self) -> Result<Filled> {
        let mut writer = DayFiles::new(
            DataFileWriter::new(&self.columns.fields, &self.location)?,
            &self.location,
        );
        let (mut rows, mut parts) = (Rows::new(&self.task, &self.source), Vec::new());
        while (parts.is_empty() || writer.size() < self.task.args.file_size)
            && let Some((partition, mut range)) = self.next()
        {
            let stop = rows.copy(partition, &mut range, &mut writer).await?;
            parts.push(((partition, range), stop));
        }
        let (files, mut report) = (writer.store().await?, rows.report);
        report.files = files.len();
        report.bytes = files.iter().map(|it| it.bytes as usize).sum();
        Ok(Filled {
            files,
            report,
            last_row: rows.last_row,
            parts,
        })
    }
}

impl Table {
    pub(crate) async fn export(
        &mut self,
        task: &Arc<Task>,
        source: &Source,
        pass: &mut Pass,
    ) -> Result<()> {
        let mut wanted = Vec::new();
        for &partition in task.partitions.keys() {
            match task.end(source, partition).await {
                Ok(end) => wanted.push((partition, end)),
                Err(error) => pass.errors.push(task.failure(partition, error)),
            }
        }
        self.reload().await?;
        task.check_manifest(self.manifest()?.as_ref())?;
        if task.lane == Lane::MAIN {
            self.check_files(task).await?;
        }
        let stored = self.ends(task)?;
        for &(partition, _) in wanted.iter().filter(|it| stored[&it.0] > it.1) {
            let checked = task
                .check_not_ahead(source, partition, stored[&partition])
                .await;
            pass.errors
                .extend(checked.err().map(|it| task.failure(partition, it)));
        }
        loop {
            let columns = self.fit(task).await?;
            let before = self.ends(task)?;
            pass.ends.clone_from(&before);
            let backlogs = wanted
                .iter()
                .filter_map(|&(it, end)| Some((it, *before.get(&it)?..end)));
            let queue: VecDeque<_> = backlogs.filter(|it| !it.1.is_empty()).collect();
            if queue.is_empty() {
                break;
            }
            let work = Arc::new(Work {
                task: Arc::clone(task),
                source: source.clone(),
                location: self.loaded()?.location.clone(),
                columns,
                queue: queue.into(),
            });
            let mut written = work.write_files().await;
            written
                .reached
                .retain(|it, end| before.get(it) != Some(end));
            task.check_topic(source).await?;
            if !written.reached.is_empty() && self.append(task, &before, &written).await? {
                pass.report += written.report;
                pass.ends.extend(&written.reached);
                self.tidy(task, &work.columns).await;
            }
            // Partitions take turns.
            wanted.sort_by_key(|it| written.reached.contains_key(&it.0));
            for (partition, stop) in written.stops {
                wanted.retain(|it| it.0 != partition);
                match stop {
                    Stop::Needs(amendment) => pass.needed.push(amendment),
                    Stop::Failed(error) => pass.errors.push(task.failure(partition, error)),
                    Stop::Done => {}
                }
            }
            written.error.map_or(Ok(()), Err)?;
        }
        Ok(())
    }

    /// Returns the first offset that the loaded table lacks, for each partition of the task.
    fn ends(&self, task: &Task) -> Result<Ends> {
        let stored = self.loaded()?.metadata.ends(task.lane)?;
        let partitions = task.partitions.iter();
        Ok(partitions
            .map(|(it, start)| (*it, stored.get(it).copied().unwrap_or(*start)))
            .collect())
    }

    /// Commits files that begin at `before`. Returns `false` if another commit has moved one of
    /// their partitions, so that they would repeat its records.
    async fn append(&mut self, task: &Task, before: &Ends, written: &Written) -> Result<bool> {
        self.reload().await?;
        for attempt in 1..=MAX_ATTEMPTS {
            task.check_manifest(self.manifest()?.as_ref())?;
            let current = self.ends(task)?;
            if written
                .reached
                .keys()
                .any(|it| current.get(it) != before.get(it))
            {
                return Ok(false);
            }
            if now_ms() - written.since_ms > MAX_UNCOMMITTED_MS {
                bail!(Transient(
                    "the new files have waited too long for their commit, and are written again"
                        .into()
                ));
            }
            let base = self.loaded()?;
            let mut ends = base.metadata.ends(task.lane)?;
            for (partition, end) in &written.reached {
                assert!(
                    current.get(partition) < Some(end),
                    "a commit moves a partition forward"
                );
                ends.insert(*partition, *end);
            }
            let entries = written.files.iter().cloned().map(Entry::added).collect();
            let snapshot = NewSnapshot::append(entries, base.manifests().await?);
            let mut properties = ends_property(task.lane, &ends)?;
            properties.extend(written.last_row.map(|it| last_row_property(Some(it))));
            match self.commit(snapshot, properties).await {
                Ok(Write::Done) => return Ok(true),
                Ok(Write::Conflict) => {}
                Err(error) if attempt == MAX_ATTEMPTS || !is_transient(&error) => {
                    return Err(error);
                }
                Err(_) => sleep(BACKOFF * attempt).await,
            }
        }
        bail!(Transient(format!(
            "other writers have changed {} during {MAX_ATTEMPTS} commits",
            task.place
        )))
    }
}
