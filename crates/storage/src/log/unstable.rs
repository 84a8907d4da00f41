//! The transactions that hold back the last stable offset: those that are open, and those whose
//! marker may not be committed.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, BufMut};
use quipu_model::{Offset, ProducerId};

/// The maximum number of ended transactions that are tracked separately. Older ones are merged,
/// which can only lower the last stable offset until their markers are committed.
const MAX_ENDED: usize = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ended {
    first_offset: Offset,
    marker_offset: Offset,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UnstableTransactions {
    /// The producers of the open transactions, by their first offsets.
    open: BTreeMap<Offset, ProducerId>,
    /// The transactions that were the oldest open one when they ended. Others never determine the
    /// last stable offset. Both offsets ascend.
    ended: VecDeque<Ended>,
}

impl UnstableTransactions {
    pub(super) fn begin(&mut self, first_offset: Offset, producer: ProducerId) {
        self.open.insert(first_offset, producer);
    }

    pub(super) fn end(&mut self, first_offset: Offset, marker_offset: Offset) {
        if self.first_open() == Some(first_offset) {
            self.ended.push_back(Ended {
                first_offset,
                marker_offset,
            });
        }
        self.open.remove(&first_offset);
        if self.ended.len() > MAX_ENDED
            && let Some(oldest) = self.ended.pop_front()
            && let Some(next) = self.ended.front_mut()
        {
            next.first_offset = oldest.first_offset;
        }
    }

    /// Replaces the first offset of a producer's open transaction.
    pub(super) fn replace_open(
        &mut self,
        id: ProducerId,
        old: Option<Offset>,
        new: Option<Offset>,
    ) {
        if let Some(old) = old {
            self.open.remove(&old);
        }
        self.open.extend(new.map(|first_offset| (first_offset, id)));
    }

    pub(super) fn replace_ended(&mut self, newer: Self) {
        self.ended = newer.ended;
    }

    /// Forgets the transactions whose markers are below `high_watermark`.
    pub(super) fn set_committed(&mut self, high_watermark: Offset) {
        self.ended.drain(..self.ended_below(high_watermark));
    }

    /// Returns the first offset of the oldest transaction.
    pub(super) fn first_offset(&self) -> Option<Offset> {
        self.first_offset_at(Offset::ZERO)
    }

    /// Returns the first offset of the oldest transaction without a marker below `high_watermark`.
    pub(super) fn first_offset_at(&self, high_watermark: Offset) -> Option<Offset> {
        match self.ended.get(self.ended_below(high_watermark)) {
            Some(ended) => Some(ended.first_offset),
            None => self.first_open(),
        }
    }

    /// Returns whether one of the transactions begins below `offset`.
    pub(super) fn any_below(&self, offset: Offset) -> bool {
        self.first_offset().is_some_and(|first| first < offset)
    }

    /// Returns the producers of the open transactions, oldest transaction first.
    pub(super) fn open_producers(&self) -> impl ExactSizeIterator<Item = ProducerId> {
        self.open.values().copied()
    }

    fn first_open(&self) -> Option<Offset> {
        self.open.keys().next().copied()
    }

    fn ended_below(&self, offset: Offset) -> usize {
        self.ended
            .partition_point(|ended| ended.marker_offset < offset)
    }

    /// Encodes the ended transactions. The open ones are stored with their producers.
    pub(super) fn encode_ended(&self, out: &mut Vec<u8>) {
        out.put_u32_le(self.ended.len() as u32);
        for ended in &self.ended {
            out.put_u64_le(ended.first_offset.get());
            out.put_u64_le(ended.marker_offset.get());
        }
    }

    pub(super) fn decode_ended(&mut self, bytes: &mut &[u8]) -> Option<()> {
        for _ in 0..bytes.try_get_u32_le().ok()? {
            self.ended.push_back(Ended {
                first_offset: Offset::new(bytes.try_get_u64_le().ok()?),
                marker_offset: Offset::new(bytes.try_get_u64_le().ok()?),
            });
        }
        Some(())
    }
}
