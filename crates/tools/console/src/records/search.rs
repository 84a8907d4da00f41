//! Searches a topic backwards, from the newest record to the oldest.
//!
//! A search consists of short steps. Each step is one request and returns a cursor for the next
//! one, so the server keeps no state and does no work for a page that was closed.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use futures::future::try_join_all;
use quipu_client::{ConsumerConfig, Offset, OffsetGaps, OffsetReset, StartOffset};
use tokio::time::{Instant, timeout};

use super::{
    bookmark::Bookmark,
    cursor::Cursor,
    decoding::Decoding,
    filter::Filter,
    preview::Preview,
    replay::replay,
    step::{
        FIRST_RANGE_OFFSETS, Found, MAX_WAITING_MATCHES, Matcher, SearchStep, is_over,
        next_range_offsets, run_in_background,
    },
};
use crate::{error::Result, listing::PAGE_ROWS, visit::Visit};

/// Without a quorum, a page shows what one node has after this time.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs one step. The field `cursor` or `before` gives its start, and `after` excludes the offsets
/// below another cursor. With the field `from`, the step reads forwards from there or from
/// `cursor`. [`Filter::new`] lists the fields of the conditions.
pub(crate) async fn search(
    visit: &Visit,
    topic: &str,
    config: ConsumerConfig,
) -> Result<SearchStep> {
    let (admin, params) = (visit.admin(), &visit.params);
    let filter = Filter::new(params)?;
    let _turn = visit.reader().await?;
    let cursor: Option<Bookmark> = params.parse("cursor")?;
    let after: Bookmark = params.parse("after")?.unwrap_or_default();
    let partitions = match &cursor {
        Some(cursor) => cursor.places.keys().copied().collect(),
        None => Cursor::partitions(visit, topic).await?,
    };
    Cursor::check_bounds(visit, topic, &partitions).await?;
    let from: Option<StartOffset> = params.parse("from")?;
    let mut start = match (&cursor, from) {
        (Some(cursor), Some(_)) => cursor.clone(),
        (_, from) => {
            let from = from.unwrap_or(StartOffset::Earliest);
            Bookmark::start(&admin, topic, &partitions, from, &config).await?
        }
    };
    let given_id = cursor.as_ref().unwrap_or(&after).topic_id;
    start.topic_id = start.topic_id.or(given_id);
    start.identify(&admin, topic).await?;
    let before = params.parse("before")?.unwrap_or(StartOffset::Latest);
    let mut end = Cursor::end(&admin, topic, &partitions, before, &config).await?;
    let whole = ConsumerConfig {
        awaits_transactions: true,
        ..config.clone()
    };
    // With this order, a record that arrives in between counts only if a transaction holds it back.
    let is_held_back = !config.awaits_transactions && cursor.is_none() && {
        let whole = Cursor::end(&admin, topic, &partitions, before, &whole).await?;
        let stable = Cursor::end(&admin, topic, &partitions, before, &config).await?;
        whole.0.iter().any(|(it, end)| stable.get(*it) < Some(*end))
    };
    let is_unconfirmed = config.allow_stale && cursor.is_none() && {
        let confirmed = ConsumerConfig {
            allow_stale: false,
            ..config.clone()
        };
        let asking = Cursor::end(&admin, topic, &partitions, StartOffset::Latest, &confirmed);
        !timeout(CONFIRMATION_TIMEOUT, asking)
            .await
            .is_ok_and(|it| it.is_ok())
    };
    let gone = |(partition, seen): (&u32, &quipu_client::Cursor)| {
        let first = start.places.get(partition)?.offset;
        first.get().checked_sub(seen.offset.get())
    };
    let deleted = after.places.iter().filter_map(gone).sum();
    let step = if from.is_some() {
        let matcher = Matcher::new(visit, topic, filter, config, start).await?;
        run_in_background(Box::pin(replay(matcher, end, PAGE_ROWS))).await?
    } else {
        limit(&mut end, &cursor.unwrap_or_default().offsets(), Offset::min);
        let mut first = start.offsets();
        limit(&mut first, &after.offsets(), Offset::max);
        let search = Search::new(visit, topic, filter, start.moved_to(&first), end).await?;
        run_in_background(Box::pin(search.run(PAGE_ROWS))).await?
    };
    Ok(SearchStep {
        is_held_back,
        is_unconfirmed,
        deleted,
        ..step
    })
}

/// Returns the offset of the last record before an offset of a partition.
pub(crate) async fn search_before(
    visit: &Visit,
    topic: &str,
    partition: u32,
    offset: Offset,
) -> Result<Option<Offset>> {
    let _turn = visit.reader().await?;
    let start =
        Bookmark::nearest(&visit.admin(), topic, &[partition], StartOffset::Earliest).await?;
    let end = Cursor([(partition, offset)].into());
    let mut search = Search::new(visit, topic, Filter::default(), start, end).await?;
    search.matcher.decoding = Decoding::default();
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
    gaps: OffsetGaps,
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
    matcher: Matcher,
    lanes: Vec<Lane>,
    end: Cursor,
}

impl Search {
    /// A search backwards takes the records that exist, so no loss concerns it.
    async fn new(
        visit: &Visit,
        topic: &str,
        filter: Filter,
        first: Bookmark,
        end: Cursor,
    ) -> Result<Self> {
        let config = ConsumerConfig {
            offset_reset: OffsetReset::Earliest,
            ..ConsumerConfig::default()
        };
        let start = first.offsets();
        let matcher = Matcher::new(visit, topic, filter, config, first).await?;
        let gaps = try_join_all(Vec::from_iter(end.0.keys().map(|it| matcher.gaps(*it)))).await?;
        let lanes = end.0.iter().zip(gaps).map(|((partition, end), gaps)| Lane {
            gaps,
            partition: *partition,
            start: start.get(*partition).unwrap_or(*end).min(*end).get(),
            read_from: end.get(),
            read_time: i64::MAX,
            range_offsets: FIRST_RANGE_OFFSETS,
            matches: VecDeque::new(),
        });
        Ok(Self {
            matcher,
            lanes: lanes.collect(),
            end,
        })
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
            // A step that ended before it has read each partition might never return a match.
            if time < i64::MAX && is_over(began, &found) {
                break;
            }
            self.read_range(index, limit).await?;
        }
        let open = self.lanes.iter().filter(|it| it.position() > it.start);
        let open = open.map(|lane| (lane.partition, Offset::new(lane.position())));
        let (open, start) = (Cursor(open.collect()), &self.matcher.start);
        Ok(SearchStep {
            found,
            cursor: (!open.0.is_empty()).then(|| start.moved_to(&open)),
            searched: total - self.remaining(),
            remaining: self.remaining(),
            end: start.moved_to(&self.end),
            ..SearchStep::default()
        })
    }

    fn remaining(&self) -> u64 {
        let count = |it: &Lane| (it.gaps).count(Offset::new(it.start), Offset::new(it.position()));
        self.lanes.iter().map(count).sum()
    }

    async fn read_range(&mut self, index: usize, limit: usize) -> Result<()> {
        let max_matches = (MAX_WAITING_MATCHES / self.lanes.len()).clamp(1, limit);
        let lane = &mut self.lanes[index];
        let end = Offset::new(lane.read_from);
        let from = (lane.gaps.before(end, lane.range_offsets)).max(Offset::new(lane.start));
        self.matcher.read(lane.partition, from..end).await?;
        let (mut bytes, mut oldest) = (0, lane.read_time.min(i64::MAX - 1));
        lane.read_from = from.get();
        while let Some(batch) = self.matcher.reader.next_batch().await? {
            for mut record in batch.records {
                bytes += record.value.as_ref().map_or(0, Bytes::len) as u64 + 64;
                oldest = oldest.min(record.timestamp.get());
                let Some(fit) = self.matcher.matches(&mut record).await? else {
                    continue;
                };
                lane.matches.push_back(Preview {
                    fit,
                    ..Preview::of(&record)
                });
                if lane.matches.len() > max_matches
                    && let Some(dropped) = lane.matches.pop_front()
                {
                    lane.read_from = dropped.record.offset.get() + 1;
                    lane.read_time = dropped.record.timestamp.get().min(i64::MAX - 1);
                }
            }
        }
        // After dropped matches, a larger range would only read them more often.
        if lane.read_from == from.get() {
            lane.read_time = oldest;
            lane.range_offsets =
                next_range_offsets(lane.gaps.count(from, end), bytes, lane.range_offsets);
        }
        Ok(())
    }
}
