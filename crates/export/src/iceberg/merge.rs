//! Merges the small files and the manifests that exporters have written.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result, ensure};
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

use super::{
    Table,
    columns::Columns,
    commit::NewSnapshot,
    data_file::DataFileWriter,
    days::DAY_MS,
    loaded::Location,
    manifests::{DataFile, Entry, ManifestFile, Status},
    metadata::Properties,
    names,
    sweep::MAX_UNCOMMITTED_MS,
};
use crate::{clock::now_ms, file::REOPEN_BATCH_ROWS, rows::RowWriter, store::Write, task::Task};

/// This many new files cause a merge.
const MERGE_AFTER_FILES: i64 = 16;
/// The small files with the current columns are merged once there are this many.
const MIN_MERGED_FILES: usize = 8;
/// A manifest with this many files is not written again.
const MAX_MANIFEST_FILES: i64 = 5000;
/// A file is small below this part of `--file-size`.
const SMALL_DIVISOR: usize = 4;

impl Table {
    /// Follows a commit. A table with small files is still right, so a failure stops nothing.
    pub(super) async fn tidy(&mut self, task: &Arc<Task>, columns: &Columns) {
        if let Err(error) = self.merge(task, columns).await {
            eprintln!(
                "warning: cannot merge the files of {}: {error:#}",
                task.place
            );
        }
        if let Err(error) = self.sweep().await {
            eprintln!(
                "warning: cannot delete the unused files of {}: {error:#}",
                task.place
            );
        }
    }

    async fn merge(&mut self, task: &Arc<Task>, columns: &Columns) -> Result<()> {
        let (base, began_ms) = (self.loaded()?, now_ms());
        let is_open = |it: &ManifestFile| {
            it.has_data && names::is_own(&it.url) && it.live_files < MAX_MANIFEST_FILES
        };
        let (open, kept): (Vec<_>, Vec<_>) = base.manifests().await?.into_iter().partition(is_open);
        if open.iter().map(|it| it.added_files).sum::<i64>() < MERGE_AFTER_FILES {
            return Ok(());
        }
        let mut entries = Vec::new();
        for manifest in &open {
            entries.extend(base.location.entries(manifest).await?);
        }
        // A delete file names rows by their files, and a merge would bring them back.
        if kept.iter().all(|it| it.has_data) && task.args.merge_below > 0 {
            let full = task.args.file_size as i64;
            for group in choose(&entries, columns, full) {
                let files: Vec<_> = group.iter().map(|at| entries[*at].file.clone()).collect();
                let location = base.location.clone();
                let merged = task
                    .jobs
                    .run(async move || merge_files(&location, &files).await);
                entries.extend(merged.await??.into_iter().map(Entry::added));
                group
                    .into_iter()
                    .for_each(|at| entries[at].status = Status::Deleted);
            }
        }
        ensure!(
            now_ms() - began_ms <= MAX_UNCOMMITTED_MS,
            "it has taken too long"
        );
        // After a conflict, the next commit causes another merge.
        let _: Write = self
            .commit(NewSnapshot::replace(entries, kept), Properties::new())
            .await?;
        Ok(())
    }
}

/// What the files of one merge have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    layout: u32,
    /// `None` for files with the rows of more than two days.
    last_day: Option<i64>,
}

impl Kind {
    fn of(file: &DataFile, columns: &Columns) -> Option<Self> {
        let day = |micros: &i64| micros.div_euclid(DAY_MS * 1000);
        let times = file.bounds(columns.schema.id_of("_timestamp"));
        let times = times.filter(|it| day(it.end()) - day(it.start()) <= 1);
        Some(Self {
            layout: names::layout_of(&file.url)?,
            last_day: times.map(|it| day(it.end())),
        })
    }
}

/// Returns the positions of the files that become one.
///
/// A large file joins only once the smaller ones together have its size, so a row is written again
/// only a few times.
fn choose(entries: &[Entry], columns: &Columns, full: i64) -> Vec<Vec<usize>> {
    let bytes = |at: usize| entries[at].file.bytes;
    let mut small = BTreeMap::<Kind, Vec<usize>>::new();
    for at in (0..entries.len()).filter(|at| bytes(*at) < full / SMALL_DIVISOR as i64) {
        if let Some(kind) = Kind::of(&entries[at].file, columns) {
            small.entry(kind).or_default().push(at);
        }
    }
    let mut groups = Vec::new();
    let (layout, today) = (names::layout(&columns.fields), now_ms() / DAY_MS);
    for (kind, mut files) in small {
        files.sort_by_key(|at| bytes(*at));
        // Few further files with older columns or of earlier days arrive.
        let (needed, taken) =
            match kind.layout == layout && kind.last_day.is_none_or(|it| it >= today) {
                true => (MIN_MERGED_FILES, MIN_MERGED_FILES / 2),
                false => (2, usize::MAX),
            };
        while files.len() >= needed {
            let (mut count, mut total) = (0, 0);
            while let Some(next) = files.get(count).map(|at| bytes(*at))
                && total + next <= full
                && (count < taken || next <= total)
            {
                (count, total) = (count + 1, total + next);
            }
            groups.push(files.drain(..count).collect());
        }
    }
    groups
}

/// Returns one file for each set of columns. The names of an earlier release do not show them.
async fn merge_files(location: &Location, files: &[DataFile]) -> Result<Vec<DataFile>> {
    let mut writers: Vec<DataFileWriter> = Vec::new();
    for file in files {
        let invalid = || format!("{:?} is not a file of the export", file.url);
        let reader = ParquetRecordBatchReaderBuilder::try_new(location.read(&file.url).await?);
        let reader = reader.with_context(invalid)?;
        let columns = reader.schema().fields();
        let at = writers
            .iter()
            .position(|it| it.columns() == columns)
            .unwrap_or(writers.len());
        if at == writers.len() {
            writers.push(DataFileWriter::new(columns, location)?);
        }
        for batch in reader.with_batch_size(REOPEN_BATCH_ROWS).build()? {
            writers[at].write(&batch.with_context(invalid)?).await?;
        }
    }
    let mut merged = Vec::new();
    for writer in writers {
        merged.extend(writer.store().await?);
    }
    let rows = |files: &[DataFile]| files.iter().map(|it| it.rows).sum::<i64>();
    ensure!(
        rows(&merged) == rows(files),
        "the files do not have the rows that their manifests count"
    );
    Ok(merged)
}
