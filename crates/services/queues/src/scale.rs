//! Keeps the size of the bodies of a group's waiting messages.
//!
//! The sum consists of piles of a few mebibytes. A change costs at most the reading of its pile,
//! and a pile whose messages have all left costs nothing.

use quipu_coordinator::queue::{OffsetRange, Weight, Weights, push_range, sort_ranges};
use quipu_metadata::BrokerError;
use quipu_model::Offset;
use twox_hash::XxHash3_64;

/// The size from which a pile takes no later messages.
const PILE_BYTES: u64 = 4 << 20;
/// What a message adds to the cost of a read, apart from its body.
const MESSAGE_BYTES: u64 = 256;
/// The number of changed piles that a new leader may have to read. The first and the last one
/// change all the time.
const MAX_UNSTORED_PILES: usize = 4;
const MAX_READ_RANGES: usize = 4096;

/// The result of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Weighed {
    /// It has covered the wanted offsets before this one.
    pub(crate) end: Offset,
    pub(crate) bytes: u64,
}

/// Reads the first of some records. Returns `None` if the log has none of them yet.
pub(crate) trait Log {
    fn weigh(
        &self,
        wanted: &[OffsetRange],
    ) -> impl Future<Output = Result<Option<Weighed>, BrokerError>> + Send;
}

#[derive(Debug, Default)]
struct Pile {
    offsets: Vec<OffsetRange>,
    bytes: u64,
    /// Set if the state of the group has the present weight.
    stored: Option<Weight>,
}

impl Pile {
    fn span(&self) -> OffsetRange {
        let first = self.offsets.first().map_or(Offset::ZERO, |it| it.first);
        OffsetRange::new(first, self.offsets.last().map_or(first, |it| it.end))
    }

    fn is_full(&self) -> bool {
        self.bytes + MESSAGE_BYTES * count(&self.offsets) >= PILE_BYTES
    }
}

fn count(ranges: &[OffsetRange]) -> u64 {
    ranges.iter().map(|it| it.len()).sum()
}

/// The hash must never change, because it is stored.
fn fingerprint(offsets: &[OffsetRange]) -> u64 {
    let bounds = offsets.iter().flat_map(|it| [it.first, it.end]);
    XxHash3_64::oneshot(&Vec::from_iter(
        bounds.flat_map(|it| it.get().to_le_bytes()),
    ))
}

/// Returns the parts of an ascending list that lie in a range.
pub(crate) fn within(all: &[OffsetRange], span: OffsetRange) -> impl Iterator<Item = OffsetRange> {
    let later = &all[all.partition_point(|it| it.end <= span.first)..];
    let parts = later.iter().map(move |it| it.intersection(span));
    parts.take_while(|it| !it.is_empty())
}

/// Returns the offsets of `all` that are not in `others`. All lists are in ascending order.
pub(crate) fn without(all: &[OffsetRange], others: &[OffsetRange]) -> Vec<OffsetRange> {
    let mut rest = Vec::new();
    for range in all {
        let mut first = range.first;
        for other in within(others, *range) {
            push_range(&mut rest, OffsetRange::new(first, other.first));
            first = other.end;
        }
        push_range(&mut rest, OffsetRange::new(first, range.end));
    }
    rest
}

fn before(end: Offset) -> [OffsetRange; 1] {
    [OffsetRange::new(Offset::ZERO, end)]
}

/// Each read leaves the piles true for their offsets, so a cancelled call keeps its progress.
#[derive(Debug, Default)]
pub(crate) struct Scale {
    /// Their spans are disjoint and ascending.
    piles: Vec<Pile>,
    /// The weights that the state of the group had at the last look.
    stored: Weights,
}

impl Scale {
    pub(crate) fn bytes(&self) -> u64 {
        self.piles.iter().map(|it| it.bytes).sum()
    }

    /// Continues with the weights of the group if another leader has stored them.
    pub(crate) fn adopt(&mut self, stored: Weights, waiting: &[OffsetRange]) {
        if stored == self.stored {
            return;
        }
        let piles = stored.iter().filter_map(|(span, weight)| {
            let offsets = Vec::from_iter(within(waiting, *span));
            (fingerprint(&offsets) == weight.fingerprint).then_some(Pile {
                offsets,
                bytes: weight.bytes,
                stored: Some(*weight),
            })
        });
        self.piles = piles.collect();
        self.stored = stored;
    }

    /// Makes the sum that of the waiting messages. The log begins at `start`.
    pub(crate) async fn update(
        &mut self,
        waiting: &[OffsetRange],
        start: Offset,
        log: &impl Log,
    ) -> Result<(), BrokerError> {
        self.piles.retain(|pile| {
            let gone = count(&without(&pile.offsets, waiting));
            pile.span().first >= start && 2 * gone < count(&pile.offsets)
        });
        for pile in &mut self.piles {
            let mut gone = without(&pile.offsets, waiting);
            while !gone.is_empty()
                && let Some(read) = log.weigh(&gone).await?
            {
                let rest = without(&gone, &before(read.end));
                pile.offsets = without(&pile.offsets, &without(&gone, &rest));
                (pile.bytes, pile.stored) = (pile.bytes.saturating_sub(read.bytes), None);
                gone = rest;
            }
        }
        let known = Vec::from_iter(self.piles.iter().flat_map(|it| &it.offsets).copied());
        self.add(&without(waiting, &known), start, log).await
    }

    async fn add(
        &mut self,
        new: &[OffsetRange],
        mut next: Offset,
        log: &impl Log,
    ) -> Result<(), BrokerError> {
        loop {
            let rest = OffsetRange::new(next, OffsetRange::ALL.end);
            let Some(first) = within(new, rest).next().map(|it| it.first) else {
                return Ok(());
            };
            let later = self.piles.partition_point(|it| it.span().first <= first);
            let earlier = later.checked_sub(1).map(|it| &self.piles[it]);
            let limit = match earlier.map(|it| it.span().end).filter(|it| first < *it) {
                Some(end) => end,
                None => self.piles.get(later).map_or(rest.end, |it| it.span().first),
            };
            let joins = earlier.is_some_and(|it| first < it.span().end || !it.is_full());
            let wanted = within(new, OffsetRange::new(first, limit));
            let wanted = Vec::from_iter(wanted.take(MAX_READ_RANGES));
            let Some(read) = log.weigh(&wanted).await? else {
                return Ok(());
            };
            let added = Vec::from_iter(within(&wanted, OffsetRange::new(first, read.end)));
            next = added.last().map_or(rest.end, |it| it.end);
            if !joins {
                self.piles.insert(later, Pile::default());
            }
            let pile = &mut self.piles[later - usize::from(joins)];
            pile.offsets = sort_ranges([added, std::mem::take(&mut pile.offsets)].concat());
            (pile.bytes, pile.stored) = (pile.bytes + read.bytes, None);
        }
    }

    /// Returns the size of the messages before an offset.
    pub(crate) async fn bytes_before(
        &self,
        end: Offset,
        log: &impl Log,
    ) -> Result<u64, BrokerError> {
        let begun = &self.piles[..self.piles.partition_point(|it| it.span().first < end)];
        let mut bytes: u64 = begun.iter().map(|it| it.bytes).sum();
        let mut rest = begun
            .last()
            .map_or_else(Vec::new, |it| without(&it.offsets, &before(end)));
        while !rest.is_empty()
            && let Some(read) = log.weigh(&rest).await?
        {
            bytes = bytes.saturating_sub(read.bytes);
            rest = without(&rest, &before(read.end));
        }
        Ok(bytes)
    }

    /// Returns whether a new leader would have to read much.
    pub(crate) fn needs_storing(&self) -> bool {
        self.piles.iter().filter(|it| it.stored.is_none()).count() > MAX_UNSTORED_PILES
    }

    /// Returns the weights, which the caller must store. If that fails, [`Self::adopt`] returns to
    /// the earlier ones.
    pub(crate) fn store(&mut self) -> Weights {
        let weights = self.piles.iter_mut().map(|pile| {
            let weight = pile.stored.get_or_insert_with(|| Weight {
                fingerprint: fingerprint(&pile.offsets),
                bytes: pile.bytes,
            });
            let weight = *weight;
            (pile.span(), weight)
        });
        self.stored = weights.collect();
        self.stored.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        collections::BTreeSet,
        sync::atomic::{AtomicU64, Ordering::Relaxed},
    };

    use futures::FutureExt;
    use rand::{RngExt, SeedableRng, rngs::SmallRng};

    use super::*;

    fn ranges_of(offsets: impl IntoIterator<Item = u64>) -> Vec<OffsetRange> {
        let mut ranges = Vec::new();
        for offset in offsets {
            push_range(&mut ranges, Offset::new(offset).into());
        }
        ranges
    }

    fn size_at(offset: u64) -> u64 {
        offset * 7919 % 200_000
    }

    #[derive(Default)]
    struct Queue {
        waiting: BTreeSet<u64>,
        start: u64,
        stored: Weights,
        read_bytes: AtomicU64,
    }

    impl Log for Queue {
        async fn weigh(&self, wanted: &[OffsetRange]) -> Result<Option<Weighed>, BrokerError> {
            let offsets = Vec::from_iter(wanted.iter().flat_map(|it| it.offsets()).take(10));
            assert!(offsets[0].get() >= self.start, "the record is deleted");
            let bytes = offsets.iter().map(|it| size_at(it.get())).sum();
            self.read_bytes.fetch_add(bytes, Relaxed);
            let end = offsets[offsets.len() - 1].plus(1);
            Ok(Some(Weighed { end, bytes }))
        }
    }

    impl Queue {
        /// Checks the sum, and returns the size of the reads.
        fn weigh_with(&mut self, scale: &mut Scale) -> u64 {
            let waiting = ranges_of(self.waiting.iter().copied());
            scale.adopt(self.stored.clone(), &waiting);
            let updating = scale.update(&waiting, Offset::new(self.start), self);
            updating.now_or_never().unwrap().unwrap();
            assert_eq!(
                scale.bytes(),
                self.waiting.iter().map(|it| size_at(*it)).sum::<u64>()
            );
            if scale.needs_storing() {
                self.stored = scale.store();
            }
            self.read_bytes.swap(0, Relaxed)
        }
    }

    #[test]
    fn the_difference_of_all_small_sets_is_exact() {
        let set = |bits: u64| ranges_of((0..7).filter(|it| bits >> it & 1 == 1));
        for (all, others) in (0..128).flat_map(|a| (0..128).map(move |b| (a, b))) {
            let rest = without(&set(all), &set(others));
            assert_eq!(rest, set(all & !others), "{all:b} without {others:b}");
        }
    }

    #[test]
    fn a_new_leader_and_a_deleted_head_cost_a_few_piles_of_a_backlog_of_a_gigabyte() {
        // The gaps are messages with a higher priority, which have left.
        let mut queue = Queue {
            waiting: (0..15_000).filter(|it| it % 3 > 0).collect(),
            ..Queue::default()
        };
        let mut scale = Scale::default();
        assert!(queue.weigh_with(&mut scale) > 900_000_000);
        queue.waiting.extend(15_000..15_050);
        queue.weigh_with(&mut scale);

        queue.start = 2000;
        queue.waiting.retain(|it| *it > 2010);
        assert!(queue.weigh_with(&mut scale) < 2 * PILE_BYTES);
        assert!(queue.weigh_with(&mut Scale::default()) < 5 * PILE_BYTES);
    }

    #[test]
    fn the_sum_is_exact_while_messages_come_go_and_return_under_changing_leaders() {
        for seed in 0..10 {
            println!("seed {seed}");
            let (mut random, mut queue) = (SmallRng::seed_from_u64(seed), Queue::default());
            let (mut leaders, mut end) = ([(); 3].map(|()| Scale::default()), 1);
            for step in 0..200 {
                let (from, length) = (
                    random.random_range(queue.start..end),
                    random.random_range(1..80),
                );
                let some = (from..end.min(from + length)).step_by(random.random_range(1..4));
                match random.random_range(0..20) {
                    0 => queue.start = from.min(queue.start + length),
                    1..8 => {
                        queue.waiting.extend(end..end + length);
                        end += length;
                    }
                    8..12 => queue.waiting.extend(some),
                    _ => some.for_each(|it| _ = queue.waiting.remove(&it)),
                }
                queue.waiting = queue.waiting.split_off(&queue.start);
                let scale = &mut leaders[step / 15 % 3];
                queue.weigh_with(scale);
                let head = scale.bytes_before(Offset::new(from), &queue).now_or_never();
                let expected: u64 = queue.waiting.range(..from).map(|it| size_at(*it)).sum();
                assert_eq!(head.unwrap().unwrap(), expected);
            }
        }
    }
}
