//! Bounds on the disorder of a partition's timestamps. With them, a read up to a time can stop
//! before the end of the log, and still gets each late record.
//!
//! A span states a fact about offsets, so it stays true when their records are compacted, copied or
//! evicted. Nothing is known about the offsets between two spans.

use std::ops::Range;

use bytes::{Buf, BufMut, TryGetError};
use quipu_model::{Offset, TimestampMs, batch::Timestamps};

const MAX_SPANS: usize = 16;
/// Disorder up to this time begins no new span, so most partitions have one.
const TOLERATED_LATENESS_MS: u64 = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Span {
    start: Offset,
    end: Offset,
    times: Timestamps,
    /// No record is older by more than this than a record of an earlier batch of the span.
    lateness_ms: u64,
}

impl Span {
    fn followed_by(self, next: Self) -> Option<Self> {
        let behind = (self.times.newest.get()).saturating_sub(next.times.oldest.get());
        let lateness_ms = self.lateness_ms.max(next.lateness_ms);
        (self.end == next.start).then(|| Self {
            start: self.start,
            end: next.end,
            times: self.times.with(next.times),
            lateness_ms: lateness_ms.max(behind.max(0).unsigned_abs()),
        })
    }
}

/// What the spans know about the last record before a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TimeEnd {
    /// The timestamps of these offsets must be learned first.
    Unlearned(Range<Offset>),
    /// No record from this offset on is older.
    At(Offset),
    /// No record is older after the first batch in `offsets` that reaches `bound`, or after
    /// `offsets`.
    Within {
        offsets: Range<Offset>,
        bound: TimestampMs,
    },
}

/// Spans in the order of their offsets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TimeSpans(Vec<Span>);

impl TimeSpans {
    /// Notes the timestamps of an appended batch. One without records begins no span, because a
    /// follower knows only those of its markers.
    pub(super) fn add_newest(&mut self, offsets: Range<Offset>, times: Timestamps) {
        let continues = self.0.last().is_some_and(|it| it.end == offsets.start);
        if continues || times != Timestamps::EMPTY {
            self.add(offsets, times);
        }
    }

    /// Notes the timestamps of a batch, unless a span has its first offset.
    pub(super) fn add(&mut self, offsets: Range<Offset>, times: Timestamps) {
        let mut at = self.0.partition_point(|it| it.end <= offsets.start);
        let end = (self.0.get(at)).map_or(offsets.end, |next| next.start.min(offsets.end));
        if end <= offsets.start {
            return;
        }
        let span = Span {
            start: offsets.start,
            end,
            times,
            lateness_ms: 0,
        };
        let previous = at.checked_sub(1).map(|it| self.0[it]);
        if let Some(joined) = previous.and_then(|it| join_cheaply(it, span)) {
            at -= 1;
            self.0[at] = joined;
        } else {
            self.0.insert(at, span);
        }
        let next = self.0.get(at + 1);
        if let Some(joined) = next.and_then(|it| join_cheaply(self.0[at], *it)) {
            self.0[at] = joined;
            self.0.remove(at + 1);
        }
        if self.0.len() > MAX_SPANS {
            self.shrink(at);
        }
    }

    /// Joins the two spans that lose least by it. If no spans touch, forgets the shortest one
    /// except the one at `kept`.
    fn shrink(&mut self, kept: usize) {
        let pairs = self.0.windows(2).enumerate();
        let joined = pairs.filter_map(|(at, two)| Some((at, two[0].followed_by(two[1])?)));
        if let Some((at, span)) = joined.min_by_key(|(_, span)| span.lateness_ms) {
            self.0[at] = span;
            self.0.remove(at + 1);
            return;
        }
        let others = (0..self.0.len()).filter(|at| *at != kept);
        if let Some(at) = others.min_by_key(|at| self.0[*at].end.since(self.0[*at].start)) {
            self.0.remove(at);
        }
    }

    /// Forgets what lies outside of `offsets`.
    pub(super) fn keep(&mut self, offsets: Range<Offset>) {
        self.0.retain_mut(|span| {
            (span.start, span.end) = (span.start.max(offsets.start), span.end.min(offsets.end));
            span.start < span.end
        });
    }

    /// Bounds the last record in `offsets` that is older than `time`.
    pub(super) fn end_before(&self, time: TimestampMs, offsets: Range<Offset>) -> TimeEnd {
        let mut end = offsets.end;
        for span in self.0.iter().rev().filter(|it| it.start < offsets.end) {
            if span.end < end || end <= offsets.start {
                let start = span.end.max(offsets.start);
                return unlearned(start..end, offsets.start);
            }
            if span.times.oldest < time {
                let bound = time.get().saturating_add_unsigned(span.lateness_ms);
                return match span.times.newest.get() < bound || bound == i64::MAX {
                    true => TimeEnd::At(end),
                    false => TimeEnd::Within {
                        offsets: span.start..end,
                        bound: TimestampMs::new(bound),
                    },
                };
            }
            end = span.start;
        }
        unlearned(offsets.start..end, offsets.start)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.0.len() as u32);
        for span in &self.0 {
            out.put_u64_le(span.start.get());
            out.put_u64_le(span.end.get());
            out.put_i64_le(span.times.oldest.get());
            out.put_i64_le(span.times.newest.get());
            out.put_u64_le(span.lateness_ms);
        }
    }

    pub(super) fn decode(bytes: &mut &[u8]) -> Result<Self, TryGetError> {
        let mut spans = Vec::new();
        for _ in 0..bytes.try_get_u32_le()? {
            spans.push(Span {
                start: Offset::new(bytes.try_get_u64_le()?),
                end: Offset::new(bytes.try_get_u64_le()?),
                times: Timestamps {
                    oldest: TimestampMs::new(bytes.try_get_i64_le()?),
                    newest: TimestampMs::new(bytes.try_get_i64_le()?),
                },
                lateness_ms: bytes.try_get_u64_le()?,
            });
        }
        Ok(Self(spans))
    }
}

fn join_cheaply(first: Span, second: Span) -> Option<Span> {
    let known = first.lateness_ms.max(second.lateness_ms);
    let joined = first.followed_by(second);
    joined.filter(|it| it.lateness_ms <= known.max(TOLERATED_LATENESS_MS))
}

fn unlearned(offsets: Range<Offset>, first: Offset) -> TimeEnd {
    match offsets.is_empty() {
        true => TimeEnd::At(first),
        false => TimeEnd::Unlearned(offsets),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MINUTE: i64 = 60_000;

    fn learn(spans: &mut TimeSpans, times: &[i64], at: usize) {
        let (offset, time) = (Offset::new(at as u64), TimestampMs::new(times[at]));
        spans.add(offset..offset.plus(1), Timestamps::of(time));
    }

    /// Returns the offset at which a read up to `time` stops. Each batch has one record.
    fn end(spans: &mut TimeSpans, times: &[i64], first: usize, time: i64) -> usize {
        let all = Offset::new(first as u64)..Offset::new(times.len() as u64);
        for _ in 0..=2 * times.len() {
            match spans.end_before(TimestampMs::new(time), all.clone()) {
                TimeEnd::Unlearned(offsets) => learn(spans, times, offsets.start.get() as usize),
                TimeEnd::At(end) => return end.get() as usize,
                TimeEnd::Within { offsets, bound } => {
                    let (start, end) = (offsets.start.get() as usize, offsets.end.get() as usize);
                    return (start..end)
                        .find(|it| times[*it] >= bound.get())
                        .unwrap_or(end);
                }
            }
        }
        panic!("the search does not end");
    }

    #[test]
    fn an_outlier_delays_only_the_reads_that_need_it() {
        let mut times: Vec<_> = (0..1000).map(|it| it * MINUTE).collect();
        (times[200], times[700]) = (5000 * MINUTE, 400 * MINUTE);
        let mut spans = TimeSpans::default();
        for (minute, expected) in [(100, 100), (300, 300), (401, 701), (800, 800)] {
            assert_eq!(end(&mut spans, &times, 0, minute * MINUTE), expected);
        }
        assert_eq!(spans.0.len(), 3);
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn no_older_record_follows_the_end(
            records in prop::collection::vec((-40..40i64, 0..4u8, any::<bool>()), 1..150),
            queries in prop::collection::vec((0..150usize, -40..190i64), 1..8),
        ) {
            let time = |(at, it): (i64, &(i64, u8, bool))| (at + it.0 * i64::from(it.1 == 0)) * MINUTE;
            let times: Vec<_> = (0..).zip(&records).map(time).collect();
            let mut spans = TimeSpans::default();
            for at in (0..times.len()).filter(|it| records[*it].2) {
                learn(&mut spans, &times, at);
            }
            for (first, minute) in queries {
                let first = first % times.len();
                let end = end(&mut spans, &times, first, minute * MINUTE).max(first);
                prop_assert!(times[end..].iter().all(|it| *it >= minute * MINUTE));
                prop_assert!(spans.0.len() <= MAX_SPANS);
            }
        }
    }
}
