//! Merges the small files and the manifests that exporters have written.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result, ensure};
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

use super::{
    Table,
    commit::NewSnapshot,
    data_file::DataFileWriter,
    loaded::Location,
    manifests::{DataFile, Entry, ManifestFile, Status},
    metadata::{Properties, now_ms},
    names,
    sweep::MAX_UNCOMMITTED_MS,
};
use crate::{file::REOPEN_BATCH_ROWS, rows::RowWriter, store::Write, task::Task};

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
    pub(super) async fn tidy(&mut self, task: &Arc<Task>) {
        if let Err(error) = self.merge(task).await {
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

    async fn merge(&mut self, task: &Arc<Task>) -> Result<()> {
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
        if kept.iter().all(|it| it.has_data) {
            let full = task.args.file_size as i64;
            for (schema_id, group) in choose(&entries, base.metadata.current_schema_id, full) {
                let files: Vec<_> = group.iter().map(|at| entries[*at].file.clone()).collect();
                let location = base.location.clone();
                let merged = task
                    .jobs
                    .run(async move || merge_files(&location, schema_id, &files).await);
                entries.push(Entry::added(merged.await??));
                group
                    .into_iter()
                    .for_each(|at| entries[at].status = Status::Deleted);
            }
        }
        ensure!(
            now_ms() - began_ms <= MAX_UNCOMMITTED_MS,
            "it has taken too long"
        );
        let operation = "replace";
        // After a conflict, the next commit causes another merge.
        let _: Write = self
            .commit(
                NewSnapshot {
                    operation,
                    entries,
                    kept,
                },
                Properties::new(),
            )
            .await?;
        Ok(())
    }
}

/// Returns the positions of the files that become one, with the id of their schema.
///
/// A large file joins only once the smaller ones together have its size, so a row is written again
/// only a few times.
fn choose(entries: &[Entry], current_schema: i32, full: i64) -> Vec<(i32, Vec<usize>)> {
    let bytes = |at: usize| entries[at].file.bytes;
    let mut small = BTreeMap::<i32, Vec<usize>>::new();
    for at in (0..entries.len()).filter(|at| bytes(*at) < full / SMALL_DIVISOR as i64) {
        if let Some(schema_id) = names::schema_of(&entries[at].file.url) {
            small.entry(schema_id).or_default().push(at);
        }
    }
    let mut groups = Vec::new();
    for (schema_id, mut files) in small {
        files.sort_by_key(|at| bytes(*at));
        // No further files with older columns arrive.
        let (needed, taken) = match schema_id == current_schema {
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
            groups.push((schema_id, files.drain(..count).collect()));
        }
    }
    groups
}

async fn merge_files(location: &Location, schema_id: i32, files: &[DataFile]) -> Result<DataFile> {
    let mut writer: Option<DataFileWriter> = None;
    for file in files {
        let invalid = || format!("{:?} is not a file of the export", file.url);
        let reader = ParquetRecordBatchReaderBuilder::try_new(location.read(&file.url).await?);
        let reader = reader.with_context(invalid)?;
        let columns = reader.schema().fields();
        let writer = match &mut writer {
            Some(writer) => writer,
            none => none.insert(DataFileWriter::new(columns, location, schema_id)?),
        };
        ensure!(
            writer.columns() == columns,
            "{:?} has other columns than its name says",
            file.url
        );
        for batch in reader.with_batch_size(REOPEN_BATCH_ROWS).build()? {
            writer.write(&batch.with_context(invalid)?).await?;
        }
    }
    let merged = writer.context("a merge has no files")?.store().await?;
    let rows: i64 = files.iter().map(|it| it.rows).sum();
    merged
        .filter(|it| it.rows == rows)
        .context("the files do not have the rows that their manifests count")
}
