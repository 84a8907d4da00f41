//! Selects and reads the batches of the next object.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use quipu_model::{LeaderEpoch, Offset, TimestampMs};
use quipu_remote::{BuiltObject, ObjectBuilder, Priority};

use super::{PartitionLog, ReadError, RewriteTurn, core::LogCore};

/// The number of pending bytes that start an upload.
const UPLOAD_BYTES: u64 = 64 << 20;
/// A smaller object is a *tail*. A later upload replaces the tails at the end of the list with one
/// object, so that frequent restore points do not lengthen the list.
const TAIL_BYTES: u64 = 32 << 20;
const MAX_TAILS: usize = 128;
/// A merge replaces at least this many tails, and its result is that many times as large as the
/// oldest of them. Each byte is thus uploaded again only a few times.
const MERGE_FACTOR: usize = 32;
const BLOCK_BYTES: usize = 2 << 20;
/// The checksums of fewer bytes take less than a millisecond, which is not worth a thread.
const MIN_YIELDING_BYTES: u64 = 1 << 20;

/// The beginning of an upload.
#[derive(Clone, Copy, Debug)]
pub struct UploadStart {
    /// It is below the end of the list if the upload replaces objects.
    pub offset: Offset,
    /// Whether the intact objects after the first one can stay in the list.
    pub keeps_later: bool,
    /// The objects up to this offset must enter the list together.
    pub until: Offset,
}

impl PartitionLog {
    /// Returns an estimate of the bytes below `stable` that are not uploaded.
    pub fn pending_upload_bytes(&self, stable: Offset) -> u64 {
        self.inner.lock().core.pending_bytes(stable)
    }

    /// Returns whether the settings of the topic and of the bucket allow uploads.
    pub fn is_uploaded(&self) -> bool {
        self.inner.lock().core.config.remote.is_uploaded
    }

    /// Returns whether records should be uploaded before the next restore point.
    pub fn is_upload_due(&self, stable: Offset) -> bool {
        let core = &self.inner.lock().core;
        let uploaded = core.remote.end().max(core.start_offset);
        let next = core
            .closed
            .partition_point(|it| it.segment.next_offset() <= uploaded);
        let has_closed = core
            .closed
            .get(next)
            .is_some_and(|it| it.segment.next_offset() <= stable);
        let waits = core.config.remote.is_tiered || core.config.cleanup.compact;
        core.config.remote.is_uploaded
            && ((waits && has_closed) || core.pending_bytes(stable) >= UPLOAD_BYTES)
    }

    /// Returns the beginning of the next upload. It replaces the `damaged` object, or merges tails
    /// into an object of at most `max_bytes`.
    ///
    /// An upload that replaces objects of a compacted partition gets a turn, which it must keep.
    /// During a compaction, it replaces only the objects that it must.
    pub fn upload_start(
        self: &Arc<Self>,
        stable: Offset,
        damaged: Option<Offset>,
        max_bytes: usize,
    ) -> (UploadStart, Option<RewriteTurn>) {
        let core = &self.inner.lock().core;
        let start = core.upload_start(stable, damaged, max_bytes, true);
        if !core.config.cleanup.compact || start.offset >= core.remote.end() {
            return (start, None);
        }
        match self.take_turn() {
            Some(turn) => (start, Some(turn)),
            None => (core.upload_start(stable, damaged, max_bytes, false), None),
        }
    }

    /// Returns whether [`Self::replacement`] has work and can get its turn.
    pub fn is_replacement_due(&self) -> bool {
        !self.is_turn_taken.load(Relaxed) && self.replacement().is_some()
    }

    /// Returns the offsets whose objects a new upload should replace, because compaction has halved
    /// their records. The caller needs [a turn](Self::take_turn).
    pub fn replacement(&self) -> Option<Range<Offset>> {
        let core = &self.inner.lock().core;
        if !core.config.cleanup.compact || !core.config.remote.is_uploaded {
            return None;
        }
        let (list, start) = (&core.remote, core.local_start());
        // A log with evicted records has all its tombstones, so it can replace a part.
        let has_all = core.log_start() == start;
        let objects = list.objects();
        let on_disk = &objects[objects.partition_point(|it| !has_all && it.base < start)..];
        let bytes: u64 = on_disk.iter().map(|it| u64::from(it.data_bytes)).sum();
        let from = on_disk.first()?.base.max(start);
        let unchanged_from = core.unchanged_from();
        let kept = on_disk.iter().find(|it| it.base >= unchanged_from);
        let to = kept.map_or(list.end(), |it| it.base);
        let is_possible = list.adopted_end() <= from && from < to && unchanged_from <= to;
        (is_possible && bytes > 2 * core.size_bytes()).then_some(from..to)
    }

    /// Returns a number that changes whenever compaction rewrites a segment.
    pub fn compaction_mark(&self) -> (u32, u64) {
        let core = &self.inner.lock().core;
        let compacted = core.segments().filter(|it| it.generation() > 0);
        (core.newest_generation, compacted.map(|it| it.len()).sum())
    }

    /// Builds an object from `from` on, up to a stable offset at most. It ends with the batch that
    /// reaches `max_bytes`. Returns `None` if there is no batch. Blocks.
    ///
    /// With `aborts_open`, the range can end at any committed offset, and the object shows the
    /// transactions that are open there as aborted.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::read`].
    pub fn build_object(
        &self,
        (from, stable): (Offset, Offset),
        max_bytes: usize,
        epoch: LeaderEpoch,
        random: u32,
        aborts_open: bool,
        priority: Priority,
    ) -> Result<Option<BuiltObject>, ReadError> {
        let (mut builder, mut filled) = (ObjectBuilder::new(from, BLOCK_BYTES / 2), Ok(()));
        let mut fill = || filled = self.fill_object(&mut builder, stable, max_bytes, aborts_open);
        match priority == Priority::Equal || self.pending_upload_bytes(stable) < MIN_YIELDING_BYTES
        {
            true => fill(),
            false => self.context.workers.run_at_low_priority(&mut fill),
        }
        filled?;
        let now = self.context.clock.now();
        let aged_from = self.inner.lock().core.aged_from(builder.next(), now);
        Ok(builder.finish(epoch, random, aged_from))
    }

    fn fill_object(
        &self,
        builder: &mut ObjectBuilder,
        stable: Offset,
        max_bytes: usize,
        aborts_open: bool,
    ) -> Result<(), ReadError> {
        while builder.next() < stable && (builder.data_bytes() as usize) < max_bytes {
            let next = builder.next();
            let wanted = BLOCK_BYTES.min(max_bytes - builder.data_bytes() as usize);
            let (read, aborted) = self.read_decided(next, wanted, stable, aborts_open)?;
            if read.bytes.is_empty() {
                break;
            }
            builder.push(read.bytes, &aborted);
        }
        Ok(())
    }

    /// Lets the old records of an object that was sent leave the page cache again. Blocks.
    pub fn release_uploaded(&self, offsets: Range<Offset>) {
        let segments: Vec<_> = {
            let core = &self.inner.lock().core;
            let later = core.segments().rev();
            let later = later.take_while(|it| it.next_offset() > offsets.start);
            later.filter(|it| it.base < offsets.end).cloned().collect()
        };
        for segment in segments {
            self.prepare_index(&segment);
            let position = |offset| segment.search_from(|it| it.offset <= offset);
            if let (Ok(start), Ok(end)) = (position(offsets.start), position(offsets.end)) {
                let uploaded = start.position.get()..end.position.get();
                self.context.release_uploaded(&segment.file, &uploaded);
            }
        }
    }
}

impl LogCore {
    /// Returns the end of the rewritten segments. Compaction may have removed a tombstone whose key
    /// an earlier object still has. Only an upload of all of them may therefore replace objects.
    fn unchanged_from(&self) -> Offset {
        let is_compacted = self.config.cleanup.compact;
        let rewritten = self
            .segments()
            .rfind(|it| is_compacted && it.generation() > 0);
        rewritten.map_or(Offset::ZERO, |it| it.next_offset())
    }

    fn upload_start(
        &self,
        stable: Offset,
        damaged: Option<Offset>,
        max_bytes: usize,
        may_replace: bool,
    ) -> UploadStart {
        let (list, start) = (&self.remote, self.local_start());
        let has_all = self.log_start() == start;
        let unchanged_from = self.unchanged_from();
        let is_local = |base: Offset| (base >= start || has_all) && base >= unchanged_from;
        let replacing_all = |offset| UploadStart {
            offset,
            keeps_later: false,
            until: unchanged_from,
        };
        // Compaction does not wait for uploads while they are switched off.
        let has_passed_list = list.end() < unchanged_from;
        match damaged {
            _ if has_passed_list && has_all => return replacing_all(start),
            Some(base) if has_all && !is_local(base) => return replacing_all(start),
            Some(base) => {
                // In a rewritten segment, a batch can span the end of an object.
                let mut later = self.segments().filter(|it| it.next_offset() > base);
                return UploadStart {
                    offset: base.max(start),
                    keeps_later: later.all(|it| it.generation() == 0),
                    until: Offset::ZERO,
                };
            }
            None => {}
        }
        let newest_first = list.objects().iter().rev();
        let tails: Vec<_> = newest_first
            .take_while(|it| {
                u64::from(it.data_bytes) < TAIL_BYTES
                    && is_local(it.base)
                    && it.base >= list.adopted_end()
            })
            .take(if may_replace { MAX_TAILS } else { 0 })
            .collect();
        let sizes: Vec<_> = tails.iter().map(|it| u64::from(it.data_bytes)).collect();
        let merged = merged_tails(&sizes, self.pending_bytes(stable), max_bytes as u64);
        let first = tails[..merged].last();
        replacing_all(first.map_or(list.end(), |it| it.base).max(start))
    }

    fn pending_bytes(&self, stable: Offset) -> u64 {
        let uploaded = self.remote.end().max(self.start_offset);
        let pending = self
            .segments()
            .rev()
            .take_while(|it| it.next_offset() > uploaded);
        let bytes = pending.map(|segment| {
            let (first, end) = (
                segment.base.max(uploaded),
                segment.next_offset().min(stable),
            );
            let records = end.get().saturating_sub(first.get());
            let share = u128::from(segment.len()) * u128::from(records);
            share.div_ceil(u128::from(segment.records().max(1))) as u64
        });
        bytes.sum()
    }

    /// Returns the time from which the age of the record before `next` counts. The times of a
    /// segment disappear with it, so its objects must have them.
    fn aged_from(&self, next: Offset, now: TimestampMs) -> TimestampMs {
        let last = self
            .closed
            .partition_point(|it| it.segment.next_offset() < next);
        match last < self.closed.len() {
            true => TimestampMs::new(self.max_timestamp_ms(last, now)),
            false => now,
        }
    }
}

/// Returns the number of tails that the next upload replaces. `sizes` has the newest first.
fn merged_tails(sizes: &[u64], pending: u64, max_bytes: u64) -> usize {
    let (mut total, mut fitting, mut merged) = (pending, 0, 0);
    for size in sizes {
        if total + size > max_bytes {
            break;
        }
        (total, fitting) = (total + size, fitting + 1);
        // The result of a larger merge would soon be merged again.
        if fitting >= MERGE_FACTOR && (size * MERGE_FACTOR as u64..TAIL_BYTES / 2).contains(&total)
        {
            merged = fitting;
        }
    }
    match total >= TAIL_BYTES || fitting == MAX_TAILS {
        true => fitting,
        false => merged,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merge_fits_into_one_object() {
        let tails = [1 << 20; 100];
        assert_eq!(merged_tails(&tails, 500 << 20, 1 << 20), 0);
        assert_eq!(merged_tails(&tails, 1 << 20, 8 << 20), 0);
        assert_eq!(merged_tails(&tails, 1 << 20, 64 << 20), 63);
        assert_eq!(merged_tails(&tails, 1 << 20, 128 << 20), 100);
    }

    #[test]
    fn a_slow_partition_uploads_each_byte_at_most_four_times() {
        // The bytes of a restore point are even, or vary by a factor of 100.
        let even = |_: u64| 30_000_u64;
        let uneven = |point: u64| 600 * (1 + point * 7919 % 100);
        for bytes_of in [even as fn(u64) -> u64, uneven] {
            let (mut tails, mut written, mut uploaded) = (Vec::new(), 0, 0);
            for pending in (0..5000).map(bytes_of) {
                let merged = merged_tails(&tails, pending, 128 << 20);
                let object = pending + tails.drain(..merged).sum::<u64>();
                if object < TAIL_BYTES {
                    tails.insert(0, object);
                }
                (written, uploaded) = (written + pending, uploaded + object);
                assert!(uploaded <= 4 * written, "{uploaded} for {written} bytes");
                assert!(tails.len() < MAX_TAILS);
            }
        }
    }
}
