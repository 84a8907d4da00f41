//! The limits of a reply.

use quipu_proto::peer::v1::{PageSize, StreamEntry};

/// The memory of an entry and of a field beside their contents.
pub(crate) const ENTRY_BYTES: u64 = 64;
const FIELD_BYTES: u64 = 32;

/// Returns the size with which an entry counts in a page.
pub fn page_bytes(entry: &StreamEntry) -> u64 {
    let fields = entry.fields.iter().map(|it| it.len() as u64 + FIELD_BYTES);
    ENTRY_BYTES + fields.sum::<u64>()
}

/// The rest of a page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Room {
    pub(crate) count: u64,
    pub(crate) bytes: u64,
}

impl Room {
    pub(crate) fn of(page: Option<PageSize>) -> Self {
        let PageSize { count, bytes } = page.unwrap_or_default();
        Self { count, bytes }
    }

    pub(crate) fn is_full(self) -> bool {
        self.count == 0 || self.bytes == 0
    }

    pub(crate) fn take(&mut self, bytes: u64) {
        self.count = self.count.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }
}
