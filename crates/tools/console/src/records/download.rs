//! Streams all matches of a search as a file.

use std::{collections::VecDeque, io};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use quipu_client::{ConsumerConfig, Offset, StartOffset, StoredRecord};
use quipu_notation::{record_csv, record_json};
use tokio::time::Instant;

use super::{
    bookmark::{Bookmark, consumer_config},
    cursor::Cursor,
    filter::Filter,
    step::{Matcher, STEP_TIME, run_in_background},
    workbook::Workbook,
};
use crate::{
    error::{Error, Result},
    visit::Visit,
};

/// A step ends with the record that exceeds this size.
const STEP_BYTES: usize = 4 << 20;

#[derive(Clone, Copy, Debug)]
pub(crate) enum FileFormat {
    Json,
    Csv,
    Xlsx,
}

/// Turns records into the bytes of a file.
enum FileWriter {
    Json,
    Csv,
    Xlsx(Box<Workbook>),
}

impl FileWriter {
    fn new(format: FileFormat) -> io::Result<Self> {
        Ok(match format {
            FileFormat::Json => Self::Json,
            FileFormat::Csv => Self::Csv,
            FileFormat::Xlsx => Self::Xlsx(Box::new(Workbook::new()?)),
        })
    }

    fn heading(&self) -> &'static str {
        match self {
            Self::Csv => record_csv::HEADING,
            Self::Json | Self::Xlsx(_) => "",
        }
    }

    fn write(
        &mut self,
        out: &mut Vec<u8>,
        topic: &str,
        partition: u32,
        record: &StoredRecord,
    ) -> io::Result<()> {
        match self {
            Self::Json => record_json::write(out, topic, partition, record),
            Self::Csv => record_csv::write(out, topic, partition, record),
            Self::Xlsx(workbook) => workbook.write(out, topic, partition, record),
        }
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Json | Self::Csv => Ok(Vec::new()),
            Self::Xlsx(workbook) => workbook.finish(),
        }
    }
}

/// A part of the file.
struct Step {
    bytes: Bytes,
    /// `None` after the last part.
    rest: Option<Download>,
}

/// A download holds no turn and no consumer between its steps, so a slow client costs little.
struct Download {
    visit: Visit,
    topic: String,
    start: Bookmark,
    config: ConsumerConfig,
    filter: Filter,
    writer: FileWriter,
    /// The partitions with their next offsets and their ends.
    ranges: VecDeque<(u32, Offset, Offset)>,
}

/// Returns the whole decoded records, one partition after another and the oldest first. An error of
/// the stream breaks the transfer, so that no client takes a part of the file for all of it.
pub(crate) async fn download(
    visit: Visit,
    topic: String,
    format: FileFormat,
) -> Result<impl Stream<Item = Result<Bytes>> + use<>> {
    drop(visit.reader().await?);
    let (admin, params) = (visit.admin(), &visit.params);
    let (filter, partitions) = (
        Filter::new(params)?,
        Cursor::partitions(&visit, &topic).await?,
    );
    Cursor::check_bounds(&visit, &topic, &partitions).await?;
    let config = consumer_config(params)?;
    let from = params.parse("from")?.unwrap_or(StartOffset::Earliest);
    let before = params.parse("before")?.unwrap_or(StartOffset::Latest);
    let mut start = Bookmark::start(&admin, &topic, &partitions, from, &config).await?;
    start.identify(&admin, &topic).await?;
    let end = Cursor::end(&admin, &topic, &partitions, before, &config).await?;
    let ranges = start.places.iter().filter_map(|(partition, start)| {
        let end = end.get(*partition).filter(|end| start.offset < *end)?;
        Some((*partition, start.offset, end))
    });
    let ranges = ranges.collect();
    let download = Download {
        visit,
        topic,
        start,
        config,
        filter,
        writer: FileWriter::new(format).map_err(Error::unavailable)?,
        ranges,
    };
    let heading = download.writer.heading();
    // The first step gives a missing right its own status.
    let first = download.step().await?;
    let rest = stream::try_unfold(first.rest, |download| async move {
        let Some(download) = download else {
            return Ok(None);
        };
        let Step { bytes, rest } = download.step().await?;
        Ok(Some((bytes, rest)))
    });
    Ok(stream::iter([Ok(heading.into()), Ok(first.bytes)]).chain(rest))
}

impl Download {
    async fn step(mut self) -> Result<Step> {
        let Some(range) = self.ranges.pop_front() else {
            let bytes = self.writer.finish().map_err(Error::unavailable)?.into();
            return Ok(Step { bytes, rest: None });
        };
        let visit = self.visit.clone();
        let _turn = visit.reader().await?;
        self.start.identify(&visit.admin(), &self.topic).await?;
        run_in_background(Box::pin(self.read(range))).await
    }

    async fn read(mut self, (partition, start, end): (u32, Offset, Offset)) -> Result<Step> {
        let mut matcher = Matcher::new(
            &self.visit,
            &self.topic,
            self.filter.clone(),
            self.config.clone(),
            self.start.clone(),
        )
        .await?;
        matcher.reader.set_buffer_bytes(STEP_BYTES)?;
        matcher.read(partition, start..end).await?;
        let (began, mut out) = (Instant::now(), Vec::new());
        'step: while let Some(batch) = matcher.reader.next_batch().await? {
            for mut record in batch.records {
                if matcher.matches(&mut record).await?.is_some() {
                    let written = self.writer.write(&mut out, &self.topic, partition, &record);
                    written.map_err(Error::unavailable)?;
                }
                let next = record.offset.plus(1);
                if next < end && (out.len() > STEP_BYTES || began.elapsed() > STEP_TIME) {
                    self.ranges.push_front((partition, next, end));
                    break 'step;
                }
            }
        }
        // Without its registry, the file would mix decoded and stored values.
        match matcher.decoding.failure() {
            Some(failure) => Err(Error::unavailable(failure)),
            None => Ok(Step {
                bytes: out.into(),
                rest: Some(self),
            }),
        }
    }
}
