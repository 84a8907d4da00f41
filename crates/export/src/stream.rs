//! `quipu consume --format arrow`.

use std::{
    fs::File,
    io::{BufWriter, IsTerminal, Write, stdout},
    os::fd::AsFd,
    time::Duration,
};

use anyhow::{Result, anyhow, ensure};
use arrow_ipc::writer::StreamWriter;
use futures::{TryStreamExt, stream::BoxStream};
use quipu_client::{ConsumerBatch, StartOffset};
use quipu_columnar::{Growth, Need, Pushed, Schema, TableBuilder};
use quipu_options::{DecodeArgs, ReadArgs};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    report::{Report, note_doubts},
    sample::{Selection, find_schema},
    source::Source,
    transient::in_time,
    values::Values,
};

/// With `--follow`, the longest time that a row waits for its batch to fill.
const LINGER: Duration = Duration::from_millis(100);
/// The time between two attempts to sample an empty topic.
const SAMPLE_BACKOFF: Duration = Duration::from_millis(500);
/// The beginning of an IPC message of eight bytes: the continuation marker and the length. Readers
/// accept a stream that ends between two messages, but not one that ends here.
const BROKEN_MESSAGE: [u8; 8] = [0xff, 0xff, 0xff, 0xff, 8, 0, 0, 0];

/// Writes a range of a topic to standard output as an Arrow IPC stream.
///
/// # Errors
/// Returns an error if the options are invalid, or if the range cannot be read completely. A stream
/// that has begun then ends with a broken message, so that its reader fails too.
pub async fn stream(args: &mut ReadArgs, decode: &DecodeArgs) -> Result<()> {
    ensure!(
        !stdout().is_terminal(),
        "--format arrow is binary: redirect standard output to a file or a program"
    );
    let mut values = Values::new(decode)?;
    let client = args.connect().await?;
    let admin = client.admin();
    let partitions = args.partitions(&admin).await?;
    // Fixes positions such as `latest` before the sample takes time.
    let batches = args
        .read(&client, &partitions, args.selector(&client, decode)?)
        .await?;
    let source = Source::cluster(
        client.clone(),
        &args.topic,
        args.connect.timeout,
        args.completeness,
    );
    let selection = Selection {
        source: &source,
        topic: &args.topic,
        partitions: &partitions,
        from: args.from,
        to: args.to.unwrap_or(StartOffset::Latest),
    };
    let schema = loop {
        match find_schema(&selection, &mut values).await? {
            None if args.follow && args.count != Some(0) => sleep(SAMPLE_BACKOFF).await,
            schema => break schema.unwrap_or_default(),
        }
    };

    // A stream cannot change its types, so it ends at a value that an inferred one does not hold.
    let growth = values
        .schema
        .as_ref()
        .map_or(Growth::Types, |_| Growth::Fixed);
    let table = TableBuilder::new(&schema).with_notation(&values.notation);
    let mut output = Output::new(&args.topic, table.with_growth(growth))?;
    let copied = copy(args, batches, &schema, &mut values, &mut output).await;
    output.finish(copied)
}

async fn copy(
    args: &ReadArgs,
    mut batches: BoxStream<'_, Result<ConsumerBatch>>,
    schema: &Schema,
    values: &mut Values,
    output: &mut Output,
) -> Result<()> {
    let mut deadline = Instant::now();
    loop {
        let batch = if !args.follow {
            in_time(batches.try_next(), args.connect.timeout).await??
        } else if output.table.is_empty() {
            let batch = batches.try_next().await;
            deadline = Instant::now() + LINGER;
            batch?
        } else if let Ok(batch) = timeout_at(deadline, batches.try_next()).await {
            batch?
        } else {
            output.flush()?;
            continue;
        };
        let Some(batch) = batch else { break };
        for record in &batch.records {
            let decoders = values.decoders_for(record).await?;
            if let Pushed::NeedsColumns(need) = output.table.push(decoders, batch.partition, record)
            {
                let place = format!("offset {} of partition {}", record.offset, batch.partition);
                return Err(refusal(&place, schema.clone(), &need, values));
            }
            if output.table.is_full() {
                output.flush()?;
            }
        }
    }
    output.flush()
}

fn refusal(place: &str, mut schema: Schema, need: &Need, values: &Values) -> anyhow::Error {
    let followed = schema.follow(need, &values.notation, values.reads_text);
    let advice = format!(
        "put this in a file, and give it as --schema: {}",
        serde_json::json!(schema)
    );
    match followed {
        Ok(()) => {
            anyhow!("a value at {place} needs a wider type than the sample has shown: {advice}")
        }
        Err(conflict) => anyhow!("at {place}, {conflict}: to get such values in _rest, {advice}"),
    }
}

struct Output {
    topic: String,
    table: TableBuilder,
    writer: StreamWriter<BufWriter<File>>,
    report: Report,
}

impl Output {
    fn new(topic: &str, mut table: TableBuilder) -> Result<Self> {
        // `Stdout` would search all bytes for line breaks.
        let out = File::from(stdout().as_fd().try_clone_to_owned()?);
        // A larger pipe saves context switches. This fails for a file, which needs none.
        #[cfg(target_os = "linux")]
        let _ = rustix::pipe::fcntl_setpipe_size(&out, 256 << 10);
        let mut writer = StreamWriter::try_new_buffered(out, &table.finish().schema())?;
        writer.flush()?;
        let report = Report::default();
        Ok(Self {
            topic: topic.to_owned(),
            table,
            writer,
            report,
        })
    }

    fn flush(&mut self) -> Result<()> {
        if !self.table.is_empty() {
            let batch = self.table.finish();
            self.report.count(&batch);
            note_doubts(&self.topic, &mut self.table);
            self.writer.write(&batch)?;
        }
        Ok(self.writer.flush()?)
    }

    fn finish(mut self, copied: Result<()>) -> Result<()> {
        if copied.is_err() {
            // The reader may be gone, and the first error is the one to report.
            let _ = self.writer.get_mut().write_all(&BROKEN_MESSAGE);
        }
        copied?;
        self.report.warn_about_errors();
        Ok(self.writer.finish()?)
    }
}
