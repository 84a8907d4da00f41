//! Writes the tails of segments, and limits the memory that they keep.
//!
//! An append only adds its batches to the tail of a segment, in memory. The log makes them durable,
//! so the segment can wait for a large piece. A *sweep* writes all that remains.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, io,
    ops::Range,
    path::PathBuf,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicI64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use super::writeback::{WRITEBACK_BYTES, Writeback, WrittenRange, completed_units};
use crate::io::{Clock, Disk, DiskFile, WorkerHandle, overlapped};

/// The time between the sweeps of a busy log.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// An idle writer releases old batches no more often than this.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// A further thread helps with this many writes, or with this many unwritten bytes.
const WRITES_PER_THREAD: usize = 32;
const BYTES_PER_THREAD: u64 = 4 << 20;

/// A failed operation on a file.
pub(crate) type FileError = (&'static str, PathBuf, io::Error);

/// The newest batches of a segment.
pub(crate) trait Tail: fmt::Debug + Send + Sync {
    /// Returns once the file has all bytes before `end`, with what this call has written. Blocks.
    fn write(&self, disk: &dyn Disk, end: u64) -> Result<Option<Written>, FileError>;
    /// Makes the next append call [`Tails::list`] again.
    fn unlist(&self);
    /// Frees the written batches before a position.
    fn release(&self, end: u64);
}

/// The result of [`Tail::write`].
pub(crate) struct Written {
    pub(crate) file: Weak<dyn DiskFile>,
    pub(crate) range: Range<u64>,
    /// The memory of the batches that the write has completed.
    pub(crate) memory_bytes: u64,
    /// `None` if they are freed already.
    pub(crate) keep_for: Option<Duration>,
}

/// A tail, and the position up to which to write it.
type Piece = (Arc<dyn Tail>, u64);

/// The tails of one store.
pub(crate) struct Tails {
    disk: Arc<dyn Disk>,
    clock: Arc<dyn Clock>,
    /// See [`StoreConfig::tail_bytes`](crate::StoreConfig::tail_bytes).
    max_bytes: u64,
    cores: usize,
    /// Whether the thread of the log is busy with a flush.
    pub(super) is_flushing: AtomicBool,
    /// It is negative if a write overtakes the count of its batch.
    unwritten_bytes: AtomicI64,
    /// Appends take this lock, so it is never held during a call to the disk.
    waiting: Mutex<Waiting>,
    /// Held during a sweep. `true` once the store has stopped.
    sweeping: Mutex<bool>,
    kept: Mutex<KeptTails>,
    pub(super) writer: OnceLock<Arc<dyn WorkerHandle>>,
}

#[derive(Default)]
struct Waiting {
    /// It includes all tails with unwritten batches.
    listed: Vec<Arc<dyn Tail>>,
    pieces: Vec<Piece>,
    next_sweep_at: Duration,
    is_sweep_due: bool,
    writeback: Writeback,
    /// The ranges whose writeback the flushes have allowed.
    due_ranges: Vec<WrittenRange>,
}

impl Tails {
    pub(super) fn new(disk: Arc<dyn Disk>, clock: Arc<dyn Clock>, max_bytes: u64) -> Self {
        let waiting = Waiting {
            next_sweep_at: clock.monotonic() + SWEEP_INTERVAL,
            ..Waiting::default()
        };
        Self {
            disk,
            clock,
            max_bytes,
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            is_flushing: AtomicBool::new(false),
            unwritten_bytes: AtomicI64::new(0),
            waiting: Mutex::new(waiting),
            sweeping: Mutex::new(false),
            kept: Mutex::default(),
            writer: OnceLock::new(),
        }
    }

    /// Counts the memory of an appended batch.
    pub(crate) fn count_unwritten(&self, bytes: u64) {
        self.unwritten_bytes
            .fetch_add(bytes as i64, Ordering::Relaxed);
    }

    fn unwritten_bytes(&self) -> u64 {
        self.unwritten_bytes.load(Ordering::Relaxed).max(0) as u64
    }

    /// Includes a tail in the next sweep.
    pub(crate) fn list(&self, tail: Arc<dyn Tail>) {
        self.waiting.lock().listed.push(tail);
    }

    /// Queues a write up to `end`. It starts after the next flush at the latest.
    pub(crate) fn queue_piece(&self, tail: Arc<dyn Tail>, end: u64) {
        self.waiting.lock().pieces.push((tail, end));
    }

    /// Starts the queued writes if they can overlap a flush. Otherwise, the next flush begins at
    /// once, and would only wait for another thread.
    pub(crate) fn write_ahead(&self) {
        if self.is_flushing.load(Ordering::Relaxed) {
            self.wake_writer();
        }
    }

    /// Drops the work for a segment that is synced up to `end`, so that it wakes no thread.
    pub(super) fn forget_synced(&self, tail: &Arc<dyn Tail>, file: &Arc<dyn DiskFile>, end: u64) {
        let mut waiting = self.waiting.lock();
        waiting
            .pieces
            .retain(|it| !Arc::ptr_eq(&it.0, tail) || it.1 > end);
        waiting.writeback.forget(&Arc::downgrade(file), end);
    }

    pub(super) fn wake_writer(&self) {
        if let Some(writer) = self.writer.get() {
            writer.wake();
        }
    }

    /// Returns whether flushes must wait for a sweep, because the segments are slower than the log.
    pub(super) fn are_full(&self) -> bool {
        self.unwritten_bytes() > self.max_bytes / 2
    }

    /// Starts the work that is due after a flush of `bytes` bytes.
    pub(super) fn after_flush(&self, bytes: u64, now: Duration) {
        let mut waiting = self.waiting.lock();
        let ranges = waiting.writeback.take(bytes);
        waiting.due_ranges.extend(ranges);
        let is_due = now >= waiting.next_sweep_at || self.unwritten_bytes() > self.max_bytes / 4;
        waiting.is_sweep_due |= is_due && !waiting.listed.is_empty();
        if waiting.is_sweep_due || !waiting.pieces.is_empty() || !waiting.due_ranges.is_empty() {
            drop(waiting);
            self.wake_writer();
        }
    }

    /// Starts a sweep, because no piece grows while the log is idle.
    pub(super) fn after_last_flush(&self) {
        let mut waiting = self.waiting.lock();
        if !waiting.listed.is_empty() {
            waiting.is_sweep_due = true;
            drop(waiting);
            self.wake_writer();
        }
    }

    /// Does the work for which the writer was woken. Blocks.
    pub(super) fn write_due(self: &Arc<Self>) -> Result<(), FileError> {
        let mut waiting = self.waiting.lock();
        let ranges = std::mem::take(&mut waiting.due_ranges);
        let pieces = std::mem::take(&mut waiting.pieces);
        let is_sweep_due = std::mem::take(&mut waiting.is_sweep_due);
        drop(waiting);
        overlapped(
            &*self.disk,
            self.threads_for(ranges.len()),
            ranges,
            |(file, position, len)| {
                if let Some(file) = file.upgrade() {
                    file.start_writeback(position, len);
                }
                Ok::<_, FileError>(())
            },
        )?;
        match is_sweep_due {
            true => self.sweep(),
            false => self.write_each(pieces),
        }
    }

    /// Writes all batches that were appended before the call, unless the store has stopped. Blocks.
    pub(super) fn sweep(self: &Arc<Self>) -> Result<(), FileError> {
        let has_stopped = self.sweeping.lock();
        if *has_stopped {
            return Ok(());
        }
        let (now, mut pieces) = (self.clock.monotonic(), Vec::new());
        let mut waiting = self.waiting.lock();
        waiting.next_sweep_at = now + SWEEP_INTERVAL;
        for tail in &waiting.listed {
            tail.unlist();
            pieces.push((Arc::clone(tail), u64::MAX));
        }
        drop(waiting);
        let count = pieces.len();
        // The tails stay listed until here, so no sweep succeeds without those of a failed one.
        self.write_each(pieces)?;
        // The last handle of a segment closes its file, which must happen without the lock.
        let _written: Vec<_> = self.waiting.lock().listed.drain(..count).collect();
        Ok(())
    }

    /// Waits for a running sweep. Later ones leave the files alone, which may have a new owner.
    pub(super) fn stop(&self) {
        *self.sweeping.lock() = true;
        let _unwritten = std::mem::take(&mut *self.waiting.lock());
    }

    /// A writer that falls behind gets more threads, up to half of the cores.
    fn threads_for(&self, writes: usize) -> usize {
        let for_bytes = (self.unwritten_bytes() / BYTES_PER_THREAD) as usize;
        for_bytes
            .max(writes / WRITES_PER_THREAD)
            .min(self.cores / 2)
    }

    pub(super) fn write_each(self: &Arc<Self>, pieces: Vec<Piece>) -> Result<(), FileError> {
        let (tails, threads) = (Arc::clone(self), self.threads_for(pieces.len()));
        overlapped(&*self.disk, threads, pieces, move |(tail, end)| {
            tails.write(&tail, end)
        })
        .map(drop)
    }

    /// See [`Tail::write`].
    pub(super) fn write(&self, tail: &Arc<dyn Tail>, end: u64) -> Result<(), FileError> {
        let Some(written) = tail.write(&*self.disk, end)? else {
            return Ok(());
        };
        self.unwritten_bytes
            .fetch_sub(written.memory_bytes as i64, Ordering::Relaxed);
        if let Some(age) = written.keep_for {
            let (now, mut kept) = (self.clock.monotonic(), self.kept.lock());
            if kept.runs.is_empty() {
                // The writer has no timer then.
                self.wake_writer();
            }
            kept.add(tail, &written, now + age);
            kept.release(self.max_bytes, now);
        }
        if let Some((position, len)) = completed_units(&written.range, WRITEBACK_BYTES) {
            self.waiting
                .lock()
                .writeback
                .add((written.file, position, len));
        }
        Ok(())
    }

    /// Frees the batches that are too old. Returns the time after which to call it again, unless no
    /// batch remains.
    pub(super) fn release_old(&self) -> Option<Duration> {
        let (now, mut kept) = (self.clock.monotonic(), self.kept.lock());
        kept.release(self.max_bytes, now);
        let (expires, _) = kept.by_expiry.first()?;
        Some(RELEASE_INTERVAL.max(expires.saturating_sub(now)))
    }
}

/// The written batches that are still in memory.
#[derive(Default)]
struct KeptTails {
    /// By their numbers, which have the order of the writes.
    runs: BTreeMap<u64, Run>,
    by_expiry: BTreeSet<(Duration, u64)>,
    memory_bytes: u64,
}

/// The batches of one write.
struct Run {
    tail: Weak<dyn Tail>,
    end: u64,
    memory_bytes: u64,
    expires: Duration,
}

impl KeptTails {
    fn add(&mut self, tail: &Arc<dyn Tail>, written: &Written, expires: Duration) {
        let number = self.runs.last_key_value().map_or(0, |(last, _)| last + 1);
        let run = Run {
            tail: Arc::downgrade(tail),
            end: written.range.end,
            memory_bytes: written.memory_bytes,
            expires,
        };
        self.memory_bytes += run.memory_bytes;
        self.runs.insert(number, run);
        self.by_expiry.insert((expires, number));
    }

    /// Frees the batches that have expired, and the oldest ones beyond `max_bytes`.
    fn release(&mut self, max_bytes: u64, now: Duration) {
        loop {
            let next = match self.by_expiry.first() {
                Some((expires, number)) if *expires <= now => self.runs.remove_entry(number),
                _ if self.memory_bytes > max_bytes => self.runs.pop_first(),
                _ => None,
            };
            let Some((number, run)) = next else { return };
            self.by_expiry.remove(&(run.expires, number));
            self.memory_bytes -= run.memory_bytes;
            if let Some(tail) = run.tail.upgrade() {
                tail.release(run.end);
            }
        }
    }
}
