//! Exports one partition, each record exactly once.
//!
//! The files of a partition form a chain: a file is named by its first offset, and its footer has
//! the offset at which the next file starts. The last file allows exactly one next step:
//!
//! - If the file is closed, create the file that starts at its end.
//! - If the file is open, replace it with a file that has the same rows and more.
//!
//! Each step is one atomic, conditional write. If two exporters take the same step, one write is
//! refused, and that exporter continues from the other's file. No step deletes a file, so a reader
//! never sees a record twice, and a crash leaves nothing to repair.

use std::{ops::Range, sync::Arc};

use anyhow::{Context, Result, ensure};
use quipu_client::Offset;

use crate::{
    amendment::Amendment,
    chain::{Chain, Survey},
    file::{self, FileWriter, Footer},
    history::Lane,
    report::Report,
    rows::{self, Rows, Stop},
    source::Source,
    store::{Object, Write},
    task::{Outdated, Task},
    transient::Transient,
};

/// The end of a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Tail {
    /// The first offset of the file to write next. If it is before `end`, that file is open.
    file: Offset,
    /// The first offset that is not exported.
    pub(crate) end: Offset,
}

impl Tail {
    fn at(end: Offset) -> Self {
        Self { file: end, end }
    }

    fn after(file: Offset, Footer { end, is_open }: Footer) -> Self {
        let file = if is_open { file } else { end };
        Self { file, end }
    }

    fn is_open(self) -> bool {
        self.file < self.end
    }
}

#[derive(Debug)]
pub(crate) struct Partition {
    task: Arc<Task>,
    pub(crate) chain: Chain,
    /// The ranges of missing files, which are written again.
    holes: Vec<Range<Offset>>,
    /// Whether the user has deleted all files of a complete backfill.
    is_retired: bool,
    /// The end of the chain when this exporter last saw it.
    pub(crate) tail: Tail,
    /// The files that were written.
    pub(crate) report: Report,
    pub(crate) needed: Option<Amendment>,
}

impl Partition {
    pub(crate) fn new(task: Arc<Task>, chain: Chain, start: Offset, survey: &Survey) -> Self {
        let last = survey.links.last_key_value();
        Self {
            is_retired: last.is_none() && task.backfill().is_some_and(|it| it.is_complete),
            task,
            chain,
            holes: survey.holes(),
            tail: last.map_or(Tail::at(start), |(start, footer)| {
                Tail::after(*start, *footer)
            }),
            report: Report::default(),
            needed: None,
        }
    }

    /// Fills the holes, and extends the chain to the end of the task.
    pub(crate) async fn export(&mut self, source: &Source) -> Result<()> {
        for mut hole in std::mem::take(&mut self.holes) {
            while !hole.is_empty() && self.needed.is_none() {
                let filled = self.extend(source, Tail::at(hole.start), hole.end).await?;
                hole.start = filled.ok_or(Outdated)?.end;
            }
        }
        let end = self.task.end(source, self.chain.partition).await?;
        if self.tail.end > end {
            self.task
                .check_not_ahead(source, self.chain.partition, self.tail.end)
                .await?;
        }
        while self.tail.end < end && self.needed.is_none() && !self.is_retired {
            self.tail = match self.extend(source, self.tail, end).await? {
                Some(extended) => extended,
                None => {
                    let found = self.find_tail().await?;
                    let path = self.chain.file(found.file).path;
                    let stuck = || Transient(format!("another process is writing {path}"));
                    ensure!(found != self.tail, stuck());
                    found
                }
            };
        }
        Ok(())
    }

    /// Follows the chain from the last listed file, because a listing can be outdated.
    async fn find_tail(&self) -> Result<Tail> {
        let last = self.chain.list(self.tail.file).await?.pop();
        let mut tail = Tail::at(last.unwrap_or(self.tail.file));
        while !tail.is_open()
            && let Some((footer, _)) = self.chain.read(tail.file).await?
        {
            tail = Tail::after(tail.file, footer);
        }
        Ok(tail)
    }

    /// Takes one step. Returns `None` if another exporter has changed the chain.
    async fn extend(&mut self, source: &Source, tail: Tail, end: Offset) -> Result<Option<Tail>> {
        let Task { args, schema, .. } = &*self.task;
        let (store, columns) = (&self.chain.store, rows::columns(schema));
        let (path, is_last) = (self.chain.file(tail.file).path, tail == self.tail);
        let (mut writer, replaced) = match tail.is_open() {
            false => (FileWriter::new(columns.clone())?, None),
            true => match self.reopen(tail, &path).await? {
                Some((writer, object)) => (writer, Some(object)),
                None => return Ok(None),
            },
        };
        let mut rows = Rows::new(&self.task, source);
        let (bytes, footer) =
            if writer.columns == columns && !(tail.is_open() && args.merge_below == 0) {
                let mut range = tail.end..end;
                match rows
                    .copy(self.chain.partition, &mut range, &mut writer)
                    .await?
                {
                    Stop::Done => {}
                    Stop::Needs(amendment) => self.needed = Some(amendment),
                    Stop::Failed(error) => return Err(error),
                }
                let reached = range.start;
                if reached == tail.end {
                    return Ok(Some(tail));
                }
                let may_grow =
                    args.follow && reached == end && is_last && self.chain.lane == Lane::MAIN;
                let open_below = args.merge_below.min(args.file_size);
                writer.finish(reached, if may_grow { open_below } else { 0 })?
            } else {
                // The open file has another schema, or its readers would miss added rows.
                writer.finish(tail.end, 0)?
            };
        self.task.check_topic(source).await?;
        self.task.check_directory(store).await?;
        // Another exporter may have created this file long ago, and the user may have deleted it.
        if is_last && replaced.is_none() && !self.chain.list(tail.file).await?.is_empty() {
            return Ok(None);
        }
        let mut report = rows.report;
        report.files = 1;
        report.bytes = bytes.len();
        Ok(match store.write(&path, bytes, replaced.as_ref()).await? {
            Write::Done => {
                self.report += report;
                Some(Tail::after(tail.file, footer))
            }
            Write::Conflict => None,
        })
    }

    /// Reads the open file. Returns `None` if it is no longer the file that `tail` describes.
    async fn reopen(&self, tail: Tail, path: &str) -> Result<Option<(FileWriter, Object)>> {
        let store = &self.chain.store;
        let Some(object) = store.read(path).await? else {
            return Ok(None);
        };
        let (writer, footer) = FileWriter::reopen(object.bytes.clone(), tail.file)
            .with_context(|| file::invalid(store, path))?;
        Ok((Tail::after(tail.file, footer) == tail).then_some((writer, object)))
    }
}
