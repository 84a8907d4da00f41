//! Turns the records of partitions into the rows of one file.

use std::ops::Range;

use anyhow::{Result, ensure};
use arrow_array::RecordBatch;
use arrow_schema::Fields;
use quipu_client::Offset;
use quipu_columnar::{Description, Pushed, Schema, TableBuilder};

use crate::{
    report::{Report, note_doubts},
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
    NeedsColumns(Description),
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
}

impl<'a> Rows<'a> {
    pub(crate) fn new(task: &'a Task, source: &'a Source) -> Self {
        let mut values = task.values.clone();
        values.read_from(source);
        let table = TableBuilder::new(&task.schema).with_notation(&values.notation);
        Self {
            task,
            source,
            // The columns of `--schema` are the user's choice.
            table: table.following(values.schema.is_none()),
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
        let start = self.task.partitions.get(&partition);
        let purpose = Purpose::Copy(start.map(|it| it.baseline).unwrap_or_default());
        let mut reader = self.source.read(partition, range.clone(), purpose).await?;
        while let Some(part) = reader.next().await? {
            let mut records = match part {
                Part::Records(records) => records,
                Part::Deleted(offsets) => {
                    let (first, last) = (offsets.start, offsets.end.get() - 1);
                    let loss =
                        format!("offsets {first} to {last} were deleted before they were exported");
                    self.skip(partition, &loss)?;
                    continue;
                }
                Part::Lost(loss) => {
                    self.skip(partition, &loss)?;
                    continue;
                }
            };
            self.task.times.filter(&mut records);
            for record in &records {
                let decoders = self.values.decoders_for(record).await?;
                if let Pushed::NeedsColumns(schema) = self.table.push(decoders, partition, record) {
                    return Ok(Stop::NeedsColumns(schema));
                }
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

    /// Fails unless `--skip-deleted` allows the loss of these records.
    fn skip(&self, partition: u32, loss: &str) -> Result<()> {
        let args = &self.task.args;
        ensure!(
            args.completeness.skip_deleted,
            "{loss}: use --skip-deleted to continue without them"
        );
        eprintln!(
            "warning: partition {partition} of topic {:?}: {loss}",
            args.topic
        );
        Ok(())
    }
}
