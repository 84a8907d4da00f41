//! Streams all matches of a search as a file.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use quipu_client::{ConsumerConfig, Offset, StartOffset};
use quipu_notation::{record_csv, record_json};
use tokio::time::Instant;

use super::{
    bookmark::{Bookmark, consumer_config},
    cursor::Cursor,
    filter::Filter,
    step::{Matcher, STEP_TIME, run_in_background},
};
use crate::{
    error::{Error, Result},
    visit::Visit,
};

/// A step ends with the record that exceeds this size.
const STEP_BYTES: usize = 4 << 20;

/// A download holds no turn and no consumer between its steps, so a slow client costs little.
struct Download {
    visit: Visit,
    topic: String,
    start: Bookmark,
    config: ConsumerConfig,
    filter: Filter,
    is_csv: bool,
    /// The partitions with their next offsets and their ends.
    ranges: VecDeque<(u32, Offset, Offset)>,
}

/// Returns the whole decoded records, one partition after another and the oldest first. An error of
/// the stream breaks the transfer, so that no client takes a part of the file for all of it.
pub(crate) async fn download(
    visit: Visit,
    topic: String,
    is_csv: bool,
) -> Result<impl Stream<Item = Result<Bytes>> + use<>> {
    drop(visit.reader().await?);
    let (admin, params) = (visit.admin(), &visit.params);
    let (filter, partitions) = (
        Filter::new(params)?,
        Cursor::partitions(&visit, &topic).await?,
    );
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
        is_csv,
        ranges,
    };
    // The first step gives a missing right its own status.
    let first = download.step().await?;
    let (first, rest) = first.map_or((Bytes::new(), None), |it| (it.0, Some(it.1)));
    let heading = if is_csv { record_csv::HEADING } else { "" };
    let rest = stream::try_unfold(rest, |download| async move {
        let Some(download) = download else {
            return Ok(None);
        };
        Ok(download
            .step()
            .await?
            .map(|(bytes, rest)| (bytes, Some(rest))))
    });
    Ok(stream::iter([Ok(heading.into()), Ok(first)]).chain(rest))
}

impl Download {
    async fn step(mut self) -> Result<Option<(Bytes, Self)>> {
        let Some(range) = self.ranges.pop_front() else {
            return Ok(None);
        };
        let visit = self.visit.clone();
        let _turn = visit.reader().await?;
        self.start.identify(&visit.admin(), &self.topic).await?;
        run_in_background(Box::pin(self.read(range)))
            .await
            .map(Some)
    }

    async fn read(
        mut self,
        (partition, start, end): (u32, Offset, Offset),
    ) -> Result<(Bytes, Self)> {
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
                    let write = if self.is_csv {
                        record_csv::write
                    } else {
                        record_json::write
                    };
                    write(&mut out, &self.topic, partition, &record).map_err(Error::unavailable)?;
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
            None => Ok((out.into(), self)),
        }
    }
}
