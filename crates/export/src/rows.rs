//! Turns the records of partitions into the rows of one file.

use std::ops::Range;

use anyhow::{Result, anyhow, ensure};
use arrow_array::RecordBatch;
use arrow_schema::Fields;
use quipu_client::{Baseline, Offset, StartOffset, StoredRecord};
use quipu_columnar::{Conflict, Growth, Need, Pushed, Schema, TableBuilder};

use crate::{
    amendment::Amendment,
    history::{Cause, Gap, Lane},
    report::{Report, command_with, note_doubts},
    source::{Part, Purpose, Source},
    task::Task,
    values::Values,
};

/// A file that is being built.
pub(crate) trait RowWriter {
    async fn write(&mut self, batch: &RecordBatch) -> Result<()>;
    /// Estimates the size of the file.
    fn size(&self) -> usize;
}

/// Why a copy has ended.
pub(crate) enum Stop {
    /// The range has ended, or the file is full.
    Done,
    Needs(Amendment),
    /// The next record cannot be read. The earlier ones are in the file.
    Failed(anyhow::Error),
}

/// Returns the columns of the rows with a schema.
pub(crate) fn columns(schema: &Schema) -> Fields {
    TableBuilder::new(schema).finish().schema().fields().clone()
}

pub(crate) struct Rows<'a> {
    task: &'a Task,
    source: &'a Source,
    values: Values,
    table: TableBuilder,
    pub(crate) report: Report,
    pub(crate) last_row: Option<RowId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowId {
    pub(crate) partition: u32,
    pub(crate) position: Offset,
}

fn builder(schema: &Schema, values: &Values) -> TableBuilder {
    // The columns of `--schema` are the user's choice.
    let growth = values
        .schema
        .as_ref()
        .map_or(Growth::Columns, |_| Growth::Fixed);
    TableBuilder::new(schema)
        .with_notation(&values.notation)
        .with_growth(growth)
}

impl<'a> Rows<'a> {
    pub(crate) fn new(task: &'a Task, source: &'a Source) -> Self {
        let mut values = task.values.clone();
        values.read_from(source);
        // The schema also has the omissions of earlier runs.
        values
            .omitted
            .extend(task.schema.rules.omitted.iter().cloned());
        Self {
            task,
            source,
            table: builder(&task.schema, &values),
            last_row: None,
            values,
            report: Report::default(),
        }
    }

    /// Writes the records of a range until the file is full, and moves the start of the range past
    /// them. After an error, the file lacks some of them.
    pub(crate) async fn copy(
        &mut self,
        partition: u32,
        range: &mut Range<Offset>,
        file: &mut impl RowWriter,
    ) -> Result<Stop> {
        let (mut written, full) = (Ok(()), self.task.args.file_size);
        let read = self.read(partition, range, async |batch: &RecordBatch| {
            written = file.write(batch).await;
            written.is_ok() && file.size() < full
        });
        let stop = read.await.unwrap_or_else(Stop::Failed);
        written?;
        file.write(&self.finish_batch()).await?;
        Ok(stop)
    }

    /// `write` takes a full batch, and returns whether it wants more.
    async fn read(
        &mut self,
        partition: u32,
        range: &mut Range<Offset>,
        mut write: impl AsyncFnMut(&RecordBatch) -> bool,
    ) -> Result<Stop> {
        let manifest = &self.task.manifest;
        let (origin, times) = (manifest.history.origin(partition), manifest.times());
        // The topic of earlier positions is gone.
        let first = Offset::new(origin.position).clamp(range.start, range.end);
        if let Some(stop) = self.pass_deleted(partition, range.start..first)? {
            return Ok(stop);
        }
        range.start = first;
        if range.is_empty() {
            return Ok(Stop::Done);
        }
        let offsets = origin.offset_of(range.start)..origin.offset_of(range.end);
        let purpose = Purpose::Copy(manifest.baseline(partition));
        let mut reader = self.source.read(partition, offsets, purpose).await?;
        while let Some(part) = reader.next().await? {
            let mut records = match part {
                Part::Records(records) => records,
                Part::Deleted(offsets) => {
                    let end = origin.position_of(offsets.end).min(range.end);
                    match self.pass_deleted(partition, origin.position_of(offsets.start)..end)? {
                        Some(stop) => return Ok(stop),
                        None => continue,
                    }
                }
                Part::Lost(loss) => return self.accept_loss(partition, range.start, loss).await,
            };
            times.filter(&mut records);
            if origin.position != origin.offset {
                records
                    .iter_mut()
                    .for_each(|it| it.offset = origin.position_of(it.offset));
            }
            if !manifest.history.backfills.is_empty() {
                records.retain(|it| {
                    manifest.history.lane_of(partition, it.offset, it.timestamp) == self.task.lane
                });
            }
            for (at, record) in records.iter().enumerate() {
                let decoders = self.values.decoders_for(record).await?;
                if let Pushed::NeedsColumns(need) = self.table.push(decoders, partition, record) {
                    return self.gather_needs(partition, need, &records[at..]).await;
                }
                self.last_row = Some(RowId {
                    partition,
                    position: record.offset,
                });
                debug_assert!(range.contains(&record.offset), "a record is read once");
                range.start = record.offset.plus(1);
                if self.table.is_full() && !write(&self.finish_batch()).await {
                    return Ok(Stop::Done);
                }
            }
        }
        range.start = range.end;
        Ok(Stop::Done)
    }

    fn finish_batch(&mut self) -> RecordBatch {
        let batch = self.table.finish();
        self.report.count(&batch);
        note_doubts(&self.task.args.topic, &mut self.table);
        batch
    }

    /// Also takes what the next records need, so that a new field in each costs no pass for each.
    async fn gather_needs(
        &mut self,
        partition: u32,
        first: Need,
        records: &[StoredRecord],
    ) -> Result<Stop> {
        let (manifest, mut schema) = (&self.task.manifest, self.task.schema.clone());
        let follow = |schema: &mut Schema, need: &Need| {
            schema.follow(need, &manifest.notation, manifest.reads_text)
        };
        follow(&mut schema, &first).map_err(|it| self.refusal(&it, records[0].offset))?;
        let (mut needs, mut table) = (vec![first], builder(&schema, &self.values));
        for record in records {
            if let Pushed::NeedsColumns(need) =
                table.push(self.values.decoders_for(record).await?, partition, record)
            {
                if follow(&mut schema, &need).is_err() {
                    break;
                }
                needs.push(need);
                table = builder(&schema, &self.values);
            } else if table.is_full() {
                break;
            }
        }
        Ok(Stop::Needs(Amendment::Columns(needs)))
    }

    fn refusal(&self, conflict: &Conflict, position: Offset) -> anyhow::Error {
        let command = command_with(&self.task.args, &["--column", &conflict.field]);
        anyhow!("at offset {position}, {conflict}: to put such values in _rest, {command}")
    }

    /// Returns `None` if the export can do without these positions.
    fn pass_deleted(&self, partition: u32, deleted: Range<Offset>) -> Result<Option<Stop>> {
        let (history, lane) = (&self.task.manifest.history, self.task.lane);
        // An export that begins with the first record has no gap before its first row.
        let is_before_rows = lane == Lane::MAIN
            && self.task.partitions.get(&partition) == Some(&deleted.start)
            && history
                .first_ends
                .get(&partition)
                .is_some_and(|it| deleted.end.get() <= *it);
        let lost = history.unaccepted(partition, deleted);
        if lost.is_empty() || is_before_rows {
            return Ok(None);
        }
        let (first, last) = (lost.start, lost.end.get() - 1);
        let loss = format!("offsets {first} to {last} were deleted before they were exported");
        self.accept(Gap::new(Some(partition), lost, Cause::Deleted, loss), None)
            .map(Some)
    }

    async fn accept_loss(&self, partition: u32, position: Offset, loss: String) -> Result<Stop> {
        let baseline = self
            .source
            .resolve(partition, StartOffset::Earliest)
            .await?
            .baseline;
        // No baseline helps an offset after the end.
        ensure!(baseline != self.task.manifest.baseline(partition), loss);
        let end = baseline.compacted_before.max(baseline.recovered_before);
        let end = self
            .task
            .manifest
            .history
            .origin(partition)
            .position_of(end)
            .max(position);
        self.accept(
            Gap::new(Some(partition), position..end, Cause::Lost, loss),
            Some(baseline),
        )
    }

    /// Fails unless an option allows the loss.
    fn accept(&self, gap: Gap, baseline: Option<Baseline>) -> Result<Stop> {
        let args = &self.task.args;
        ensure!(
            self.task.resumes || args.completeness.skip_deleted,
            "{}: to store this gap and continue, {}, or accept all such losses with --skip-deleted",
            gap.reason,
            command_with(args, &["--resume"])
        );
        Ok(Stop::Needs(Amendment::Gap(gap, baseline)))
    }
}
