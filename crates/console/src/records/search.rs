//! Searches a topic backwards, from the newest record to the oldest.
//!
//! A search consists of short steps. Each step is one request and returns a cursor for the next
//! one, so the server keeps no state and does no work for a page that was closed.

use std::{collections::VecDeque, thread, time::Duration};

use bytes::Bytes;
use quipu_client::{
    Assignment, Consumer, ConsumerConfig, EndOffset, Offset, OffsetReset, StartOffset,
};
use tokio::{runtime::Handle, sync::oneshot, time::Instant, try_join};

use super::{cursor::Cursor, decoding::Decoding, filter::Filter, preview::Preview};
use crate::{
    error::{Error, Result},
    listing::PAGE_ROWS,
    visit::Visit,
};

/// A step ends after this time, or after the shorter one if it has a result to show.
const STEP_TIME: Duration = Duration::from_secs(1);
const STEP_TIME_WITH_MATCHES: Duration = Duration::from_millis(200);
/// The matches of all partitions that wait until newer ones are ruled out.
const MAX_WAITING_MATCHES: usize = 2000;
/// Partitions can only be read forwards, so the search reads ranges of about this size.
const RANGE_BYTES: u64 = 8 << 20;
const FIRST_RANGE_OFFSETS: u64 = 16;
const NICE_INCREMENT: i32 = 10;

#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) partition: u32,
    pub(crate) preview: Preview,
}

#[derive(Debug, Default)]
pub(crate) struct SearchStep {
    /// The newest first.
    pub(crate) found: Vec<Found>,
    /// The offsets before which the next step continues. `None` if the search is complete.
    pub(crate) cursor: Option<Cursor>,
    /// The offsets before which this step began.
    pub(crate) end: Cursor,
    /// The number of offsets that this step has searched, and of those that remain.
    pub(crate) searched: u64,
    pub(crate) remaining: u64,
}

/// Runs one step. The field `cursor` or `before` gives its start, and `after` excludes the offsets
/// below another cursor. [`Filter::new`] lists the fields of the conditions.
pub(crate) async fn search(visit: &Visit, topic: &str) -> Result<SearchStep> {
    let (admin, params) = (visit.admin(), &visit.params);
    let filter = Filter::new(params)?;
    let _turn = visit.reader().await?;
    let cursor: Option<Cursor> = params.parse("cursor")?;
    let partitions = match &cursor {
        Some(cursor) => cursor.0.keys().copied().collect(),
        None => Cursor::partitions(visit, topic).await?,
    };
    let before = params.parse("before")?.unwrap_or(StartOffset::Latest);
    let (mut start, mut end) = try_join!(
        Cursor::resolve(&admin, topic, &partitions, StartOffset::Earliest),
        Cursor::resolve(&admin, topic, &partitions, before),
    )?;
    if let StartOffset::Offset(_) = before {
        // Reading would wait at an open transaction.
        let stable = Cursor::resolve(&admin, topic, &partitions, StartOffset::Latest).await?;
        limit(&mut end, &stable, Offset::min);
    }
    limit(&mut end, &cursor.unwrap_or_default(), Offset::min);
    limit(
        &mut start,
        &params.parse("after")?.unwrap_or_default(),
        Offset::max,
    );
    Search::new(visit, topic, filter, &start, end)
        .run_in_background(PAGE_ROWS)
        .await
}

/// Returns the offset of the last record before an offset of a partition.
pub(crate) async fn search_before(
    visit: &Visit,
    topic: &str,
    partition: u32,
    offset: Offset,
) -> Result<Option<Offset>> {
    let _turn = visit.reader().await?;
    let start = Cursor::resolve(&visit.admin(), topic, &[partition], StartOffset::Earliest).await?;
    let end = Cursor([(partition, offset)].into());
    let mut search = Search::new(visit, topic, Filter::default(), &start, end);
    search.decoding = Decoding::default();
    let found = search.run(1).await?.found.pop();
    Ok(found.map(|found| found.preview.record.offset))
}

fn limit(cursor: &mut Cursor, bounds: &Cursor, choose: fn(Offset, Offset) -> Offset) {
    for (partition, offset) in &mut cursor.0 {
        *offset = choose(*offset, bounds.get(*partition).unwrap_or(*offset));
    }
}

/// The progress of a search in one partition.
struct Lane {
    partition: u32,
    start: u64,
    /// The offsets from here on are read.
    read_from: u64,
    /// The oldest timestamp of the last range.
    read_time: i64,
    range_offsets: u64,
    /// The matches that are read and not returned yet, the newest last.
    matches: VecDeque<Preview>,
}

impl Lane {
    /// The newest timestamp that the next match can have, or `None` if there is no further match.
    fn next_time(&self) -> Option<i64> {
        match self.matches.back() {
            Some(preview) => Some(preview.record.timestamp.get()),
            None => (self.read_from > self.start).then_some(self.read_time),
        }
    }

    /// The offset before which a later step must continue.
    fn position(&self) -> u64 {
        let waiting = self.matches.back();
        waiting.map_or(self.read_from, |preview| preview.record.offset.get() + 1)
    }
}

struct Search {
    consumer: Consumer,
    topic: String,
    filter: Filter,
    decoding: Decoding,
    lanes: Vec<Lane>,
    end: Cursor,
}

impl Search {
    fn new(visit: &Visit, topic: &str, filter: Filter, start: &Cursor, end: Cursor) -> Self {
        let lanes = end.0.iter().map(|(partition, end)| Lane {
            partition: *partition,
            start: start.get(*partition).unwrap_or(*end).min(*end).get(),
            read_from: end.get(),
            read_time: i64::MAX,
            range_offsets: FIRST_RANGE_OFFSETS,
            matches: VecDeque::new(),
        });
        Self {
            consumer: visit.client().consumer(ConsumerConfig {
                offset_reset: OffsetReset::Earliest,
                ..ConsumerConfig::default()
            }),
            topic: topic.to_owned(),
            filter,
            decoding: Decoding::new(visit),
            lanes: lanes.collect(),
            end,
        }
    }

    /// Decodes and matches on a thread with low priority, so that producers do not wait for it.
    async fn run_in_background(self, limit: usize) -> Result<SearchStep> {
        let (runtime, (mut sender, receiver)) = (Handle::current(), oneshot::channel());
        let run = async move {
            tokio::select! {
                step = self.run(limit) => drop(sender.send(step)),
                () = sender.closed() => {}
            }
        };
        let spawned = thread::Builder::new().name("search".into()).spawn(move || {
            // Only on Linux does `nice` affect a single thread.
            if cfg!(target_os = "linux") {
                let _ = rustix::process::nice(NICE_INCREMENT);
            }
            runtime.block_on(run);
        });
        spawned.map_err(Error::unavailable)?;
        receiver.await.map_err(Error::unavailable)?
    }

    /// Merges the partitions by time. It always advances the one that may have the newest match.
    async fn run(mut self, limit: usize) -> Result<SearchStep> {
        let (began, total) = (Instant::now(), self.remaining());
        let mut found = Vec::new();
        while found.len() < limit {
            let lanes = self.lanes.iter().enumerate();
            let times = lanes.filter_map(|(index, lane)| Some((lane.next_time()?, index)));
            let Some((time, index)) = times.max() else {
                break;
            };
            let lane = &mut self.lanes[index];
            if let Some(preview) = lane.matches.pop_back() {
                let partition = lane.partition;
                found.push(Found { partition, preview });
                continue;
            }
            let allowed = match found.is_empty() {
                true => STEP_TIME,
                false => STEP_TIME_WITH_MATCHES,
            };
            // A step that ended before it has read each partition might never return a match.
            if time < i64::MAX && began.elapsed() > allowed {
                break;
            }
            self.read_range(index, limit).await?;
        }
        let open = self.lanes.iter().filter(|it| it.position() > it.start);
        let open = open.map(|lane| (lane.partition, Offset::new(lane.position())));
        Ok(SearchStep {
            found,
            cursor: Some(Cursor(open.collect())).filter(|cursor| !cursor.0.is_empty()),
            searched: total - self.remaining(),
            remaining: self.remaining(),
            end: self.end,
        })
    }

    fn remaining(&self) -> u64 {
        self.lanes.iter().map(|it| it.position() - it.start).sum()
    }

    async fn read_range(&mut self, index: usize, limit: usize) -> Result<()> {
        let max_matches = (MAX_WAITING_MATCHES / self.lanes.len()).clamp(1, limit);
        let lane = &mut self.lanes[index];
        let end = lane.read_from;
        let from = end.saturating_sub(lane.range_offsets).max(lane.start);
        let start = StartOffset::Offset(Offset::new(from));
        let range = Assignment::new(&self.topic, lane.partition, start);
        let range = range.until(EndOffset::Offset(Offset::new(end)));
        self.consumer.assign([range]).await?;
        let (mut bytes, mut oldest) = (0, lane.read_time.min(i64::MAX - 1));
        lane.read_from = from;
        while let Some(batch) = self.consumer.next_batch().await {
            for mut record in batch?.records {
                bytes += record.value.as_ref().map_or(0, Bytes::len) as u64 + 64;
                oldest = oldest.min(record.timestamp.get());
                self.decoding.apply(&mut record).await;
                // A search in undecoded records would miss matches.
                if let Some(failure) = self.decoding.failure()
                    && self.filter.has_conditions()
                {
                    return Err(Error::unavailable(failure));
                }
                if !self.filter.matches(&record) {
                    continue;
                }
                lane.matches.push_back(Preview::of(&record));
                if lane.matches.len() > max_matches
                    && let Some(dropped) = lane.matches.pop_front()
                {
                    lane.read_from = dropped.record.offset.get() + 1;
                    lane.read_time = dropped.record.timestamp.get().min(i64::MAX - 1);
                }
            }
        }
        // After dropped matches, a larger range would only read them more often.
        if lane.read_from == from {
            lane.read_time = oldest;
            let fitting = (end - from).saturating_mul(RANGE_BYTES) / bytes.max(1);
            lane.range_offsets = fitting.clamp(1, lane.range_offsets.saturating_mul(8));
        }
        Ok(())
    }
}
