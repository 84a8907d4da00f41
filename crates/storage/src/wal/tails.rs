//! Writes the tails of segments, and limits the memory that they keep afterwards.
//!
//! An append only adds its batches to the tail of a segment, in memory. The writer writes them to
//! the segment before it writes their records, so a batch that a replay finds after the end of the
//! process is in its file. The batches stay in memory for followers and current readers.

use std::{
    collections::{BTreeSet, VecDeque},
    fmt, io,
    ops::Range,
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use super::shared::Shared;
use crate::{
    error::StorageFailure,
    io::{Disk, DiskFile, overlapped},
};

/// The time for which a written batch stays in memory. An idle partition then has no tail.
const MAX_AGE: Duration = Duration::from_secs(10);
/// An idle writer releases old batches no more often than this.
const RELEASE_INTERVAL: Duration = Duration::from_secs(1);
/// A flush uses a further thread for this many bytes, and for this many segments.
const BYTES_PER_THREAD: u64 = 2 << 20;
const SEGMENTS_PER_THREAD: usize = 256;

/// A failed operation on a file.
pub(crate) type FileError = (&'static str, PathBuf, io::Error);

/// The newest batches of a segment.
pub(crate) trait Tail: fmt::Debug + Send + Sync {
    /// Writes the batches that the file lacks, if there are any. Blocks.
    fn write(&self, disk: &dyn Disk) -> Result<Option<Written>, FileError>;
    /// Returns the position up to which the file has the batches.
    fn written_to(&self) -> u64;
    /// Frees the written batches before a position.
    fn release(&self, end: u64);
}

/// The result of [`Tail::write`].
pub(crate) struct Written {
    pub(crate) file: Weak<dyn DiskFile>,
    pub(crate) range: Range<u64>,
    /// The memory that the batches occupy.
    pub(crate) memory_bytes: u64,
}

type WrittenTails<'a> = Vec<(&'a Arc<dyn Tail>, Written)>;

/// Writes each tail with one call. `bytes` is about the total size.
pub(super) fn write<'a>(
    shared: &Shared,
    tails: impl Iterator<Item = &'a Arc<dyn Tail>>,
    bytes: u64,
) -> Result<WrittenTails<'a>, StorageFailure> {
    let mut seen = BTreeSet::new();
    let is_new = |tail: &&Arc<dyn Tail>| seen.insert(Arc::as_ptr(tail).cast::<()>());
    let tails: Vec<_> = tails.filter(is_new).collect();
    let threads = (bytes / BYTES_PER_THREAD) as usize + tails.len() / SEGMENTS_PER_THREAD;
    let owned: Vec<_> = tails.iter().copied().cloned().collect();
    let disk = Arc::clone(&shared.disk);
    let done = overlapped(&*shared.disk, threads + 1, owned, move |tail| {
        tail.write(&*disk)
    });
    let done = done.map_err(|(operation, path, error)| shared.fail(operation, &path, error))?;
    Ok(tails
        .into_iter()
        .zip(done)
        .filter_map(|(tail, written)| Some((tail, written?)))
        .collect())
}

/// The written batches that are still in memory, oldest first.
#[derive(Default)]
pub(super) struct KeptTails {
    runs: VecDeque<Run>,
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
    pub(super) fn add(&mut self, tail: &Arc<dyn Tail>, written: &Written, now: Duration) {
        self.memory_bytes += written.memory_bytes;
        self.runs.push_back(Run {
            tail: Arc::downgrade(tail),
            end: written.range.end,
            memory_bytes: written.memory_bytes,
            expires: now + MAX_AGE,
        });
    }

    /// Frees the batches that are too old, and the oldest ones beyond `max_bytes`. Returns the time
    /// after which to call it again, unless no batch remains.
    pub(super) fn release(&mut self, max_bytes: u64, now: Duration) -> Option<Duration> {
        while let Some(run) = self
            .runs
            .pop_front_if(|run| self.memory_bytes > max_bytes || run.expires <= now)
        {
            self.memory_bytes -= run.memory_bytes;
            if let Some(tail) = run.tail.upgrade() {
                tail.release(run.end);
            }
        }
        let Some(oldest) = self.runs.front() else {
            self.runs.shrink_to_fit();
            return None;
        };
        Some(RELEASE_INTERVAL.max(oldest.expires - now))
    }
}
