//! The memory of a reply that needs several pages. Programs take a short reply for the end.

use parking_lot::Mutex;
use quipu_broker::api::{
    MemoryPermit,
    redis::{StreamEntry, page_bytes},
};

use crate::{client::Context, error::Error, socket::MAX_OUTPUT_BYTES};

pub(super) fn size_of_entries(entries: &[StreamEntry]) -> u64 {
    entries.iter().map(page_bytes).sum()
}

/// The streams of one command share it.
#[derive(Default)]
pub(super) struct ReplyMemory(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    bytes: usize,
    permit: MemoryPermit,
}

impl ReplyMemory {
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
