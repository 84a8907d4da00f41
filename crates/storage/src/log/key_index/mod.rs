//! The structures of a partition's key index. [`keys`](super::keys) keeps them up and uses them.
//!
//! The index maps the hash of a key to its records. The newest entries are in a [`table`] in
//! memory, and older ones in immutable files, the [`run`]s. Runs have only committed records, so a
//! truncation does not concern them.

pub(super) mod entry;
pub(super) mod merge;
pub(super) mod parts;
pub(super) mod query;
pub(super) mod run;
pub(super) mod source;
pub(super) mod table;

use quipu_model::Offset;

use self::{parts::Parts, table::Table};

#[derive(Debug)]
pub(in crate::log) struct KeyIndex {
    pub(super) parts: Parts,
    /// The newest records, also uncommitted ones.
    pub(super) table: Table,
    /// The bytes that were appended since the upkeep is needed or was asked for.
    pub(super) lag_bytes: usize,
    /// The offset below which a restore had adopted objects when the index was opened. The log only
    /// skips those offsets, so what is derived from it says nothing about them.
    pub(super) adopted_end: Offset,
}

impl KeyIndex {
    pub(super) fn new(end: Offset, adopted_end: Offset) -> Self {
        Self {
            parts: Parts::default(),
            table: Table::new(end),
            lag_bytes: 0,
            adopted_end,
        }
    }

    /// Returns whether the table takes more entries. It goes on while its first half is written.
    pub(super) fn has_room(&self, table_entries: usize) -> bool {
        self.table.weight() < 2 * table_entries
    }
}
