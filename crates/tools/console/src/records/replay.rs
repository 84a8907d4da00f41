//! Reads a topic forwards from a position, in steps like those of a search.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::future::try_join_all;
use quipu_client::{Offset, OffsetGaps};
use tokio::time::Instant;

use super::{
    cursor::Cursor,
    preview::Preview,
    step::{
        FIRST_RANGE_OFFSETS, Found, MAX_WAITING_MATCHES, Matcher, SearchStep, is_over,
        next_range_offsets,
    },
};
use crate::error::Result;

/// The progress in one partition.
struct Lane {
    partition: u32,
    /// The offsets before this one are read.
    read_to: u64,
    end: u64,
    gaps: OffsetGaps,
    /// The newest timestamp that was read.
    read_time: Option<i64>,
    range_offsets: u64,
    /// The matches that are read and not returned yet, the oldest first.
    matches: VecDeque<Preview>,
}

impl Lane {
    /// The oldest timestamp that the next match can have, or `None` if there is no further match.
    fn next_time(&self) -> Option<i64> {
        match self.matches.front() {
            Some(preview) => Some(preview.record.timestamp.get()),
            None => (self.read_to < self.end).then(|| self.read_time.unwrap_or(i64::MIN)),
        }
    }

    fn position(&self) -> u64 {
        self.matches
            .front()
            .map_or(self.read_to, |it| it.record.offset.get())
    }

    fn remaining(&self) -> u64 {
        (self.gaps).count(Offset::new(self.position()), Offset::new(self.end))
    }

    async fn read_range(&mut self, matcher: &mut Matcher, max_matches: usize) -> Result<()> {
        let from = Offset::new(self.read_to);
        let to = (self.gaps.after(from, self.range_offsets)).min(Offset::new(self.end));
        matcher.read(self.partition, from..to).await?;
        let mut bytes = 0;
        self.read_time.get_or_insert(i64::MIN);
        while let Some(batch) = matcher.reader.next_batch().await? {
            for mut record in batch.records {
                bytes += record.value.as_ref().map_or(0, Bytes::len) as u64 + 64;
                self.read_time = self.read_time.max(Some(record.timestamp.get()));
                if let Some(fit) = matcher.matches(&mut record).await? {
                    self.matches.push_back(Preview {
                        fit,
                        ..Preview::of(&record)
                    });
                }
                if self.matches.len() == max_matches {
                    self.read_to = record.offset.get() + 1;
                    return Ok(());
                }
            }
        }
        self.read_to = to.get();
        self.range_offsets =
            next_range_offsets(self.gaps.count(from, to), bytes, self.range_offsets);
        Ok(())
    }
}

/// Merges the partitions by time. It always advances the one that may have the oldest match.
pub(super) async fn replay(mut matcher: Matcher, end: Cursor, limit: usize) -> Result<SearchStep> {
    let start = matcher.start.offsets();
    let gaps = try_join_all(Vec::from_iter(end.0.keys().map(|it| matcher.gaps(*it)))).await?;
    let lanes = end.0.iter().zip(gaps).map(|((partition, end), gaps)| Lane {
        gaps,
        partition: *partition,
        read_to: start.get(*partition).unwrap_or(*end).min(*end).get(),
        end: end.get(),
        read_time: None,
        range_offsets: FIRST_RANGE_OFFSETS,
        matches: VecDeque::new(),
    });
    let mut lanes: Vec<_> = lanes.collect();
    let remaining = |lanes: &[Lane]| lanes.iter().map(Lane::remaining).sum::<u64>();
    let max_matches = (MAX_WAITING_MATCHES / lanes.len().max(1)).clamp(1, limit);
    let (began, total, mut found) = (Instant::now(), remaining(&lanes), Vec::new());
    while found.len() < limit {
        let open = lanes.iter_mut().filter(|it| it.next_time().is_some());
        let Some(lane) = open.min_by_key(|it| it.next_time()) else {
            break;
        };
        if let Some(preview) = lane.matches.pop_front() {
            found.push(Found {
                partition: lane.partition,
                preview,
            });
        } else if lane.read_time.is_some() && is_over(began, &found) {
            break;
        } else {
            lane.read_range(&mut matcher, max_matches).await?;
        }
    }
    let positions = lanes
        .iter()
        .map(|it| (it.partition, Offset::new(it.position())));
    let remaining = remaining(&lanes);
    Ok(SearchStep {
        found,
        cursor: (remaining > 0).then(|| matcher.start.moved_to(&Cursor(positions.collect()))),
        end: matcher.start.moved_to(&end),
        searched: total - remaining,
        remaining,
        ..SearchStep::default()
    })
}
