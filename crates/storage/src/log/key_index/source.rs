//! The segments from which the entries of a run were derived.

use std::ops::Range;

use bytes::{Buf, BufMut, TryGetError};
use quipu_model::Offset;

use crate::log::segment::Segment;

/// Tells a segment from each one that can have other batches at the same committed offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::log) struct SegmentId {
    base: u64,
    term: u64,
    generation: u32,
    /// The size of a rewritten or copied segment, whose generation can return after a crash.
    bytes: u64,
}

impl SegmentId {
    /// Stands for offsets without a segment.
    pub(in crate::log) const NONE: Self = Self {
        base: u64::MAX,
        term: 0,
        generation: 0,
        bytes: 0,
    };

    /// Stands for downloaded batches.
    pub(in crate::log) const BUCKET: Self = Self {
        term: 1,
        ..Self::NONE
    };

    pub(in crate::log) fn of(segment: &Segment) -> Self {
        let generation = segment.generation();
        Self {
            base: segment.base.get(),
            term: segment.term.get(),
            generation,
            bytes: if generation == 0 { 0 } else { segment.len() },
        }
    }
}

/// Offsets whose entries were derived from one segment.
#[derive(Clone, Debug)]
pub(in crate::log) struct Source {
    pub(in crate::log) offsets: Range<Offset>,
    pub(in crate::log) segment: SegmentId,
}

impl Source {
    pub(in crate::log) const LEN: usize = 44;

    pub(in crate::log) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.offsets.start.get());
        out.put_u64_le(self.offsets.end.get());
        out.put_u64_le(self.segment.base);
        out.put_u64_le(self.segment.term);
        out.put_u32_le(self.segment.generation);
        out.put_u64_le(self.segment.bytes);
    }

    pub(in crate::log) fn decode(mut bytes: &[u8]) -> Result<Self, TryGetError> {
        Ok(Self {
            offsets: Offset::new(bytes.try_get_u64_le()?)..Offset::new(bytes.try_get_u64_le()?),
            segment: SegmentId {
                base: bytes.try_get_u64_le()?,
                term: bytes.try_get_u64_le()?,
                generation: bytes.try_get_u32_le()?,
                bytes: bytes.try_get_u64_le()?,
            },
        })
    }
}
