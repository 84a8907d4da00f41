//! The newest batches of a segment, in memory. The file may still lack the last of them.

use std::{collections::VecDeque, io, ops::Range};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use quipu_model::{Offset, Position, RaftIndex, RecordBatch};

use super::{stamped::StampedBatch, types::ReadBatches};
use crate::io::DiskFile;

/// The memory that a batch occupies beside its bytes: its entry, and the bookkeeping of its
/// allocation and its write.
pub(super) const BATCH_OVERHEAD_BYTES: u64 = 256;

/// The lock is never held during a call to the disk. Without batches, a tail allocates nothing.
#[derive(Debug, Default)]
pub(super) struct SegmentTail(Mutex<Option<Box<Batches>>>);

/// Consecutive batches up to the end of the segment.
#[derive(Debug)]
struct Batches {
    entries: VecDeque<Entry>,
    /// The position up to which the file has the bytes.
    written_to: u64,
}

impl Batches {
    fn end(&self) -> u64 {
        self.entries.back().map_or(self.written_to, Entry::end)
    }

    /// Returns the number of entries that end at or before a position.
    fn count_through(&self, position: u64) -> usize {
        self.entries.partition_point(|it| it.end() <= position)
    }
}

#[derive(Debug)]
struct Entry {
    position: u64,
    index: RaftIndex,
    batch: StampedBatch,
}

impl Entry {
    fn end(&self) -> u64 {
        self.position + self.batch.len()
    }
}

/// A batch with its position in the segment.
#[derive(Debug)]
pub(super) struct PlacedBatch {
    pub(super) batch: RecordBatch,
    pub(super) position: Position,
}

/// Consecutive bytes that the file lacks.
#[derive(Debug)]
pub(super) struct Piece {
    pub(super) range: Range<u64>,
    parts: Vec<Bytes>,
    /// The memory of the batches that end in the piece.
    pub(super) memory_bytes: u64,
    /// Whether one of the batches shares the buffer of a request.
    pub(super) is_borrowed: bool,
}

impl SegmentTail {
    /// Adds the batch of the entry `index`, which belongs at `position` of the file.
    pub(super) fn push(&self, position: u64, index: RaftIndex, batch: StampedBatch) {
        let mut tail = self.0.lock();
        let tail = tail.get_or_insert_with(|| {
            Box::new(Batches {
                entries: VecDeque::new(),
                written_to: position,
            })
        });
        assert_eq!(position, tail.end(), "a batch does not continue the tail");
        tail.entries.push_back(Entry {
            position,
            index,
            batch,
        });
    }

    /// Returns the position of the first byte that the file lacks.
    pub(super) fn first_unwritten(&self) -> Option<u64> {
        let tail = self.0.lock();
        let tail = tail.as_ref()?;
        (tail.written_to < tail.end()).then_some(tail.written_to)
    }

    /// Returns the bytes before `end` that the file lacks.
    fn unwritten_before(&self, end: u64) -> Option<Piece> {
        let tail = self.0.lock();
        let tail = tail.as_ref()?;
        let (start, end) = (tail.written_to, end.min(tail.end()));
        if start >= end {
            return None;
        }
        let entries = tail
            .entries
            .range(tail.count_through(start)..=tail.count_through(end - 1));
        let mut piece = Piece {
            range: start..end,
            parts: Vec::with_capacity(entries.len()),
            memory_bytes: 0,
            is_borrowed: false,
        };
        for entry in entries {
            let mut position = entry.position;
            for mut part in entry.batch.clone().into_parts() {
                let len = part.len() as u64;
                let [from, to] =
                    [start, end].map(|at| at.saturating_sub(position).min(len) as usize);
                position += len;
                if from < to {
                    part.truncate(to);
                    part.advance(from);
                    piece.parts.push(part);
                }
            }
            piece.is_borrowed |= entry.batch.is_borrowed();
            if position <= end {
                piece.memory_bytes += entry.batch.len() + BATCH_OVERHEAD_BYTES;
            }
        }
        Some(piece)
    }

    /// Writes the bytes before `end` that the file lacks, with one call. Only one thread at a time
    /// may call this. Blocks.
    pub(super) fn write_to(&self, file: &dyn DiskFile, end: u64) -> io::Result<Option<Piece>> {
        let Some(piece) = self.unwritten_before(end) else {
            return Ok(None);
        };
        let slices: Vec<&[u8]> = piece.parts.iter().map(|part| &part[..]).collect();
        file.write_at(Position::new(piece.range.start), &slices)?;
        if let Some(tail) = self.0.lock().as_mut() {
            assert_eq!(
                tail.written_to, piece.range.start,
                "two threads have written a tail"
            );
            tail.written_to = piece.range.end;
        }
        Ok(Some(piece))
    }

    /// Frees the written batches that end at or before `end`.
    pub(super) fn release(&self, end: u64) {
        let mut slot = self.0.lock();
        let Some(tail) = slot.as_mut() else { return };
        let count = tail.count_through(end.min(tail.written_to));
        let entries = &mut tail.entries;
        entries.drain(..count);
        // A busy tail refills the room of the released entries.
        let needed = entries.len() + count;
        if entries.is_empty() {
            *slot = None;
        } else if needed < entries.capacity() / 4 {
            entries.shrink_to(2 * needed);
        }
    }

    /// Returns a copy of a range of the segment, or `None` if the file has all of it. Blocks.
    pub(super) fn complete(
        &self,
        file: &dyn DiskFile,
        range: Range<u64>,
    ) -> io::Result<Option<Bytes>> {
        let Some(piece) = self.unwritten_before(range.end) else {
            return Ok(None);
        };
        let mut position = piece.range.start;
        let mut copy = Vec::with_capacity((range.end - range.start) as usize);
        if range.start < position {
            copy.resize((position - range.start) as usize, 0);
            file.read_into(Position::new(range.start), &mut copy)?;
        }
        for part in piece.parts {
            let skipped = range.start.saturating_sub(position).min(part.len() as u64);
            copy.extend_from_slice(&part[skipped as usize..]);
            position += part.len() as u64;
        }
        Ok(Some(copy.into()))
    }

    /// Returns whether the tail starts at or before an offset.
    pub(super) fn reaches_back_to(&self, offset: Offset) -> bool {
        let tail = self.0.lock();
        let first = tail.as_ref().and_then(|tail| tail.entries.front());
        first.is_some_and(|first| first.batch.header().base_offset <= offset)
    }

    /// Returns the batch of a Raft entry.
    pub(super) fn batch_at(&self, index: RaftIndex) -> Option<RecordBatch> {
        let tail = self.0.lock();
        let entries = &tail.as_ref()?.entries;
        // The distance from the end is exact unless a control entry lies in between.
        let later = entries.back()?.index.get().checked_sub(index.get())?;
        let guess = (entries.len() - 1).saturating_sub(later as usize);
        let at = match entries[guess].index == index {
            true => guess,
            false => entries.binary_search_by_key(&index, |it| it.index).ok()?,
        };
        let batch = entries[at].batch.clone();
        drop(tail);
        Some(batch.into_batch())
    }

    /// Returns the batch that has an offset.
    pub(super) fn batch_with(&self, offset: Offset) -> Option<PlacedBatch> {
        let tail = self.0.lock();
        let entries = &tail.as_ref()?.entries;
        let after = entries.partition_point(|it| it.batch.header().base_offset <= offset);
        let entry = &entries[after.checked_sub(1)?];
        let (batch, position) = (entry.batch.clone(), Position::new(entry.position));
        drop(tail);
        (offset < batch.header().next_offset()).then(|| PlacedBatch {
            batch: batch.into_batch(),
            position,
        })
    }

    /// Returns a range of the segment, if one batch of the tail has all of it.
    pub(super) fn within_batch(&self, position: Position, len: usize) -> Option<Bytes> {
        let tail = self.0.lock();
        let batches = tail.as_ref()?;
        let entry = batches.entries.get(batches.count_through(position.get()))?;
        let start = position.get().checked_sub(entry.position)? as usize;
        let [stamp, rest] = entry.batch.clone().into_parts();
        drop(tail);
        let end = (start + len).checked_sub(stamp.len());
        let end = end.filter(|it| *it <= rest.len())?;
        Some(match start.checked_sub(stamp.len()) {
            Some(start) => rest.slice(start..end),
            None => [&stamp[start..], &rest[..end]].concat().into(),
        })
    }

    /// See [`PartitionLog::read`](super::PartitionLog::read). Returns `None` if the tail starts
    /// after `from`. Several batches are copied, because readers expect consecutive bytes.
    pub(super) fn read(
        &self,
        from: Offset,
        max_bytes: usize,
        up_to: Offset,
    ) -> Option<ReadBatches> {
        let (mut read, mut parts, mut len) = (ReadBatches::empty(from), Vec::<Bytes>::new(), 0);
        {
            let tail = self.0.lock();
            let entries = &tail.as_ref()?.entries;
            let after = entries.partition_point(|it| it.batch.header().base_offset <= from);
            for Entry { batch, .. } in entries.range(after.checked_sub(1)?..) {
                let header = batch.header();
                len += header.total_len();
                if header.last_offset() >= up_to || (len > max_bytes && !parts.is_empty()) {
                    break;
                }
                read.include(header);
                parts.extend(
                    batch
                        .clone()
                        .into_parts()
                        .into_iter()
                        .filter(|it| !it.is_empty()),
                );
            }
        }
        read.bytes = match &parts[..] {
            [only] => only.clone(),
            parts => parts.concat().into(),
        };
        Some(read)
    }
}
