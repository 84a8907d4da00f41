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
use quipu_client::{
    Assignment, Client, Consumer, ConsumerBatch, ConsumerConfig, EndOffset, ErrorReason, Offset,
    StartOffset,
};
use quipu_columnar::{Schema, TableBuilder};
use quipu_options::ExportArgs;

use crate::{
    file::{self, FileWriter, Footer},
    report::Report,
    store::{Object, Store, Write},
    transient::{Transient, next_batch},
    values::Values,
};

/// The things that all partitions of an export share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) args: ExportArgs,
    pub(crate) client: Client,
    pub(crate) store: Store,
    pub(crate) values: Values,
    pub(crate) schema: Schema,
    pub(crate) topic_id: String,
}

/// The end of a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Tail {
    /// The first offset of the file to write next. If it is before `end`, that file is open.
    file: Offset,
    /// The first offset that is not exported.
    end: Offset,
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
    shared: Arc<Shared>,
    pub(crate) number: u32,
    /// The end of the chain when this exporter last saw it.
    tail: Tail,
    /// The files that this exporter has written since the report was last taken.
    pub(crate) report: Report,
}

impl Partition {
    pub(crate) fn new(shared: Arc<Shared>, number: u32, start: Offset) -> Self {
        Self {
            shared,
            number,
            tail: Tail::at(start),
            report: Report::default(),
        }
    }

    /// Extends the chain to `--to`, or to the oldest open transaction if that is earlier.
    pub(crate) async fn export(&mut self) -> Result<()> {
        let end = self.end().await?;
        if self.tail.end >= end {
            return Ok(());
        }
        self.tail = self.find_tail().await?;
        while self.tail.end < end {
            self.tail = match self.extend(self.tail, end).await? {
                Some(extended) => extended,
                None => {
                    let found = self.find_tail().await?;
                    let path = file::path(self.number, found.file);
                    let stuck = || Transient(format!("another process is writing {path}"));
                    ensure!(found != self.tail, stuck());
                    found
                }
            };
        }
        Ok(())
    }

    async fn end(&self) -> Result<Offset> {
        let (admin, args) = (self.shared.client.admin(), &self.shared.args);
        let resolve = |position| admin.resolve_offset(&args.topic, self.number, position);
        let latest = resolve(StartOffset::Latest).await?;
        Ok(match args.to {
            StartOffset::Latest => latest,
            StartOffset::Offset(offset) => latest.min(offset),
            time => latest.min(resolve(time).await?),
        })
    }

    /// Follows the chain from the last listed file, because a listing can be outdated.
    async fn find_tail(&self) -> Result<Tail> {
        let store = &self.shared.store;
        let last = file::last(store, self.number, self.tail.file).await?;
        let mut tail = Tail::at(last.unwrap_or(self.tail.file));
        while !tail.is_open()
            && let Some(footer) = Footer::read(store, self.number, tail.file).await?
        {
            tail = Tail::after(tail.file, footer);
        }
        Ok(tail)
    }

    /// Takes one step. Returns `None` if another exporter has changed the chain.
    async fn extend(&mut self, tail: Tail, end: Offset) -> Result<Option<Tail>> {
        let Shared {
            args,
            store,
            schema,
            ..
        } = &*self.shared;
        let path = file::path(self.number, tail.file);
        let mut table = TableBuilder::new(schema);
        let columns = table.finish().schema().fields().clone();
        let (mut writer, replaced) = match tail.is_open() {
            false => (FileWriter::new(columns.clone())?, None),
            true => match self.reopen(tail, &path).await? {
                Some((writer, object)) => (writer, Some(object)),
                None => return Ok(None),
            },
        };
        let mut report = Report::default();
        let (bytes, footer) =
            if writer.columns == columns && !(tail.is_open() && args.merge_below == 0) {
                let copied = self.copy(tail.end..end, &mut table, &mut writer, &mut report);
                let reached = copied.await?;
                let may_grow = args.follow && reached == end;
                let open_below = args.merge_below.min(args.file_size);
                writer.finish(reached, if may_grow { open_below } else { 0 })?
            } else {
                // The open file has another schema, or its readers would miss added rows.
                writer.finish(tail.end, 0)?
            };
        self.check_topic().await?;
        // Another exporter may have created this file long ago, and the user may have deleted it.
        if replaced.is_none() && file::last(store, self.number, tail.file).await?.is_some() {
            return Ok(None);
        }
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

    /// Consumers find a topic by its name, so they can have read from a new topic with that name.
    async fn check_topic(&self) -> Result<()> {
        let Shared {
            args,
            client,
            topic_id,
            ..
        } = &*self.shared;
        let topic = client.admin().describe_topic(&args.topic).await?.topic;
        ensure!(
            topic.is_some_and(|topic| topic.id == *topic_id),
            "the topic was deleted and created again: use another --out"
        );
        Ok(())
    }

    /// Reads the open file. Returns `None` if it is no longer the file that `tail` describes.
    async fn reopen(&self, tail: Tail, path: &str) -> Result<Option<(FileWriter, Object)>> {
        let store = &self.shared.store;
        let Some(object) = store.read(path).await? else {
            return Ok(None);
        };
        let (writer, footer) = FileWriter::reopen(object.bytes.clone(), tail.file)
            .with_context(|| file::invalid(store, path))?;
        Ok((Tail::after(tail.file, footer) == tail).then_some((writer, object)))
    }

    /// Writes the records of a range until the file is full. Returns the offset that it reached.
    async fn copy(
        &self,
        range: Range<Offset>,
        table: &mut TableBuilder,
        writer: &mut FileWriter,
        report: &mut Report,
    ) -> Result<Offset> {
        let Shared {
            args,
            client,
            values,
            ..
        } = &*self.shared;
        let mut values = values.clone();
        let mut consumer = client.consumer(ConsumerConfig::default());
        let assignment =
            Assignment::new(&args.topic, self.number, StartOffset::Offset(range.start));
        let assignment = assignment.until(EndOffset::Offset(range.end));
        consumer.assign([assignment]).await?;
        let mut flush = |table: &mut TableBuilder| {
            let batch = table.finish();
            report.count(&batch);
            writer.write(&batch).map(|()| writer.size())
        };
        while let Some(batch) = self.next_batch(&mut consumer).await? {
            for record in &batch.records {
                let decoder = values.decoder_for(record.value.as_deref()).await?;
                table.push(decoder, self.number, record);
                if table.is_full() && flush(table)? >= args.file_size {
                    return Ok(record.offset.plus(1));
                }
            }
        }
        flush(table)?;
        Ok(range.end)
    }

    /// Returns the next records. With `--skip-deleted`, it continues after deleted records.
    async fn next_batch(&self, consumer: &mut Consumer) -> Result<Option<ConsumerBatch>> {
        let (args, number) = (&self.shared.args, self.number);
        loop {
            let error = match next_batch(consumer, args.connect.timeout).await {
                Err(error) if is_out_of_range(&error) => error,
                other => return other,
            };
            let from = consumer.position(&args.topic, number);
            consumer
                .seek(&args.topic, number, StartOffset::Earliest)
                .await?;
            let gap = from.zip(consumer.position(&args.topic, number));
            let (from, to) = gap.filter(|(from, to)| from < to).ok_or(error)?;
            let loss = format!(
                "offsets {from} to {} were deleted before they were exported",
                to.get() - 1
            );
            ensure!(
                args.skip_deleted,
                "{loss}: use --skip-deleted to continue without them"
            );
            eprintln!(
                "warning: partition {number} of topic {:?}: {loss}",
                args.topic
            );
        }
    }
}

fn is_out_of_range(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<quipu_client::Error>();
    cause.is_some_and(|cause| cause.is(ErrorReason::OffsetOutOfRange))
}
