//! The records whose delivery time has not come yet, in less than three bytes each.
//!
//! The exact time is in the header of the record, so the schedule keeps only a *wake-up time* with
//! 16 bits, which is never later than the delivery time. At that time, the group scans the record
//! again. If the record is not due yet, it returns to the schedule with a more precise time.

use std::collections::{BTreeMap, BTreeSet};

use quipu_model::{Offset, TimestampMs};

use super::range::{BLOCK_OFFSETS, OffsetRange, covers, sort_ranges};

/// A record and its wake-up time.
pub(super) type WakeUp = (Offset, TimestampMs);

/// The scheduled records among [`BLOCK_OFFSETS`] consecutive offsets.
#[derive(Debug)]
struct Block {
    /// One bit for each offset.
    present: [u64; BLOCK_OFFSETS as usize / 64],
    /// The times of the present records are `(base + step) << shift` milliseconds.
    steps: Box<[u16]>,
    base: i64,
    shift: u32,
}

impl Block {
    /// Packs wake-ups that are in ascending order. Returns `None` if there are none.
    fn pack(wake_ups: &[WakeUp]) -> Option<Self> {
        let times = wake_ups.iter().map(|(_, time)| time.get().max(0));
        let (min, max) = (times.clone().min()?, times.clone().max()?);
        let shift = (0..64).find(|shift| (max >> shift) - (min >> shift) <= u16::MAX.into())?;
        let mut present = [0; _];
        for (offset, _) in wake_ups {
            let bit = (offset.get() % BLOCK_OFFSETS) as usize;
            present[bit / 64] |= 1 << (bit % 64);
        }
        let base = min >> shift;
        let steps = times.map(|time| ((time >> shift) - base) as u16).collect();
        Some(Self {
            present,
            steps,
            base,
            shift,
        })
    }

    fn unpack(&self, number: u64) -> impl Iterator<Item = WakeUp> + '_ {
        let bits = (0..BLOCK_OFFSETS)
            .filter(|bit| self.present[*bit as usize / 64] >> (bit % 64) & 1 == 1);
        let offsets = bits.map(move |bit| Offset::new(number * BLOCK_OFFSETS + bit));
        offsets.zip(self.steps.iter().map(|step| self.time(*step)))
    }

    fn time(&self, step: u16) -> TimestampMs {
        TimestampMs::new((self.base + i64::from(step)) << self.shift)
    }
}

/// Wake-up times. They are rounded down by at most 1/32,768 of their spread in a block.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    blocks: BTreeMap<u64, Block>,
    /// The blocks by their earliest time.
    by_time: BTreeSet<(TimestampMs, u64)>,
    records: u64,
}

impl Schedule {
    /// The approximate memory of a block without its steps, in bytes.
    const BLOCK_BYTES: usize = 256;

    pub(super) fn records(&self) -> u64 {
        self.records
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.blocks.len() * Self::BLOCK_BYTES + 2 * self.records as usize
    }

    pub(super) fn next_time(&self) -> Option<TimestampMs> {
        self.by_time.first().map(|(time, _)| *time)
    }

    /// Returns the wake-ups of a range, in ascending order.
    pub(super) fn within(&self, range: OffsetRange) -> impl Iterator<Item = WakeUp> + '_ {
        let all = self
            .blocks_of(range)
            .flat_map(|(number, block)| block.unpack(*number));
        all.filter(move |(offset, _)| range.contains(*offset))
    }

    fn blocks_of(&self, range: OffsetRange) -> impl Iterator<Item = (&u64, &Block)> {
        self.blocks.range(range.blocks())
    }

    pub(super) fn contains(&self, offset: Offset) -> bool {
        let bit = (offset.get() % BLOCK_OFFSETS) as usize;
        let block = self.blocks.get(&(offset.get() / BLOCK_OFFSETS));
        block.is_some_and(|block| block.present[bit / 64] >> (bit % 64) & 1 == 1)
    }

    /// Returns the records whose wake-up time has come, in ascending order.
    pub(super) fn due(&self, now: TimestampMs) -> impl Iterator<Item = Offset> + '_ {
        let due = self.by_time.range(..=(now, u64::MAX));
        let mut numbers: Vec<_> = due.map(|(_, number)| *number).collect();
        numbers.sort_unstable();
        let blocks = numbers
            .into_iter()
            .filter_map(|number| Some(self.blocks.get(&number)?.unpack(number)));
        blocks
            .flatten()
            .filter(move |(_, time)| *time <= now)
            .map(|(offset, _)| offset)
    }

    /// Adds records that are not in the schedule, in ascending order.
    pub(super) fn insert(&mut self, wake_ups: &[WakeUp]) {
        let number = |(offset, _): &WakeUp| offset.get() / BLOCK_OFFSETS;
        for new in wake_ups.chunk_by(|a, b| number(a) == number(b)) {
            self.change(number(&new[0]), |all| {
                all.extend_from_slice(new);
                all.sort();
            });
        }
    }

    /// Removes the records of all ranges. Each block is packed only once.
    pub(super) fn remove(&mut self, ranges: &[OffsetRange]) {
        if self.blocks.is_empty() {
            return;
        }
        let is_scheduled = |range: &&OffsetRange| range.len() > 1 || self.contains(range.first);
        let ranges = sort_ranges(ranges.iter().filter(is_scheduled).copied().collect());
        let blocks = ranges.iter().flat_map(|range| self.blocks_of(*range));
        let mut numbers: Vec<_> = blocks.map(|(number, _)| *number).collect();
        numbers.dedup();
        for number in numbers {
            self.change(number, |all| {
                all.retain(|(offset, _)| !covers(&ranges, *offset))
            });
        }
    }

    fn change(&mut self, number: u64, change: impl FnOnce(&mut Vec<WakeUp>)) {
        let mut wake_ups = Vec::new();
        if let Some(block) = self.blocks.remove(&number) {
            self.by_time.remove(&(block.time(0), number));
            wake_ups.extend(block.unpack(number));
        }
        self.records -= wake_ups.len() as u64;
        change(&mut wake_ups);
        self.records += wake_ups.len() as u64;
        if let Some(block) = Block::pack(&wake_ups) {
            self.by_time.insert((block.time(0), number));
            self.blocks.insert(number, block);
        }
    }
}
