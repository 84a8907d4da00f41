//! The memory of a reply that needs several pages. Programs take a short reply for the end.
//!
//! A read of pending entries counts as their delivery. It therefore measures its reply, and takes
//! the memory, before its first page.

use parking_lot::Mutex;
use quipu_broker::api::{
    MemoryPermit,
    redis::{PendingSummary, StreamEntry, page_bytes},
};

use crate::{
    client::{Context, PAGE_BYTES},
    error::Error,
    socket::MAX_OUTPUT_BYTES,
};

pub(super) fn size_of_entries(entries: &[StreamEntry]) -> u64 {
    entries.iter().map(page_bytes).sum()
}

/// The size of a reply that is not read yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Measured {
    bytes: u64,
    largest: u64,
}

impl Measured {
    pub(super) fn add(&mut self, entry_bytes: u64) {
        self.bytes += entry_bytes;
        self.largest = self.largest.max(entry_bytes);
    }

    pub(super) fn add_pending(&mut self, pending: &PendingSummary) {
        self.add(pending.entry.unwrap_or_default().bytes.into());
    }

    /// Returns whether no amount of memory would admit the reply.
    pub(super) fn is_hopeless(self) -> bool {
        self.bytes - self.largest >= MAX_OUTPUT_BYTES as u64 + PAGE_BYTES
    }
}

/// The streams of one command share it.
#[derive(Default)]
pub(super) struct ReplyMemory(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    bytes: usize,
    permit: MemoryPermit,
    /// The admitted bytes that are not read yet.
    admitted: u64,
}

impl ReplyMemory {
    /// Takes the memory for a whole reply, except for a page of `page_bytes`, which has its own.
    /// Returns whether there is some.
    pub(super) fn admit(&self, context: Context<'_>, reply: Measured, page_bytes: u64) -> bool {
        self.0.lock().admitted = reply.bytes;
        match reply.bytes.saturating_sub(page_bytes.max(reply.largest)) {
            0 => true,
            bytes => self.keep(context, bytes as usize),
        }
    }

    /// Like [`Self::keep`], for a page of an admitted reply. It can fail only if another client has
    /// made more entries pending meanwhile.
    pub(super) fn keep_admitted(&self, context: Context<'_>, bytes: u64) -> bool {
        let mut kept = self.0.lock();
        let excess = bytes.saturating_sub(kept.admitted);
        kept.admitted = kept.admitted.saturating_sub(bytes);
        drop(kept);
        excess == 0 || self.keep(context, excess as usize)
    }

    /// Takes the memory for a page, before the next one is read. Returns whether there is some.
    pub(super) fn keep(&self, context: Context<'_>, bytes: usize) -> bool {
        let mut kept = self.0.lock();
        kept.bytes += bytes;
        let permit = context.user.reserve(bytes);
        let permit = permit.filter(|_| kept.bytes < MAX_OUTPUT_BYTES);
        permit.map(|it| kept.permit.merge(it)).is_some()
    }
}

pub(super) fn too_large(advice: &str) -> Error {
    Error(format!(
        "OOM the entries are too large for one reply: {advice}"
    ))
}
