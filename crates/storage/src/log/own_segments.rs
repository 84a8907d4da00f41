//! Lets a copy keep the records that a replica has, although its segments begin elsewhere.
//!
//! A truncation or the age of a segment closes it on one replica only. All later segments of that
//! replica then have other bounds, but the same batches.

use std::sync::Arc;

use bytes::Bytes;
use quipu_model::Offset;

use super::{Manifest, ManifestSegment, PartitionLog, segment::Segment};

impl PartitionLog {
    /// Returns a manifest of the same records that names the segments of this log where it can.
    /// The records of this log are committed up to `committed`. Blocks.
    pub fn with_own_segments(&self, mut manifest: Manifest, committed: Offset) -> Manifest {
        let known = manifest
            .segments
            .partition_point(|it| it.next_offset <= committed);
        let replaced = &manifest.segments[..known];
        if let Some(own) = self.own_segments(replaced, manifest.start_offset) {
            if own.first().map(|it| it.base) != replaced.first().map(|it| it.base) {
                manifest.base_producer_snapshot = Bytes::new();
            }
            manifest.segments.splice(..known, own);
            assert!(
                manifest.is_consistent(),
                "own segments cover the same offsets"
            );
        }
        manifest
    }

    /// Describes the segments that have the records of `theirs` from `start` on.
    fn own_segments(
        &self,
        theirs: &[ManifestSegment],
        start: Offset,
    ) -> Option<Vec<ManifestSegment>> {
        // The copy of a single segment costs little.
        let end = theirs.get(1..)?.last()?.next_offset;
        let base = theirs[0].base;
        let own: Vec<_> = {
            let core = &self.inner.lock().core;
            // The other replica can have removed a tombstone whose record is still here.
            if core.config.cleanup.compact {
                return None;
            }
            let overlapping = core
                .segments()
                .filter(|it| it.next_offset() > base && it.base < end);
            overlapping.cloned().collect()
        };
        // The first segment cannot be copied, because the other replica may lack its beginning.
        let kept = &own[own.partition_point(|it| it.next_offset() <= start)..];
        let (first, last) = (kept.first()?, kept.last()?);
        let stays = first.is_sealed() && first.base <= start && first.next_offset() <= end;
        if !stays || last.next_offset() < end {
            return None;
        }
        // The sizes differ if the other replica has compacted in the past. Two compacted logs can
        // have one size by chance, and a manifest has no size for a part of its first segment.
        if own[0].base > base || own.iter().any(|it| it.compacted().is_some()) {
            return None;
        }
        let bytes = self.bytes_before(&own, end)? - self.bytes_before(&own, base)?;
        if bytes != theirs.iter().map(|it| it.bytes).sum::<u64>() {
            return None;
        }
        kept.iter()
            .map(|it| self.manifest_segment(it, end).ok())
            .collect()
    }

    /// Returns `None` unless a batch ends at the offset.
    fn bytes_before(&self, segments: &[Arc<Segment>], offset: Offset) -> Option<u64> {
        let bytes = |segment: &Arc<Segment>| {
            if segment.next_offset() <= offset {
                return Some(segment.len());
            }
            self.prepare_index(segment);
            Some(segment.truncated_at(offset).ok()?.len())
        };
        segments
            .iter()
            .filter(|it| it.base < offset)
            .map(bytes)
            .sum()
    }
}
