//! The ids of entries.

use quipu_proto::internal::v1::EntryId;

pub const MAX_ID: EntryId = EntryId {
    ms: u64::MAX,
    sequence: u64::MAX,
};

/// An approximate trim ends at a multiple of this offset, as Redis removes only whole nodes.
pub const TRIM_STEP: u64 = 100;

pub trait IdExt: Sized {
    fn successor(self) -> Option<Self>;

    fn predecessor(self) -> Option<Self>;

    /// Returns the offset of the entry, if the id is that of an entry.
    fn offset(self) -> u64;
}

impl IdExt for EntryId {
    fn successor(self) -> Option<Self> {
        number_of(self).checked_add(1).map(id_of)
    }

    fn predecessor(self) -> Option<Self> {
        number_of(self).checked_sub(1).map(id_of)
    }

    fn offset(self) -> u64 {
        self.sequence.saturating_sub(1)
    }
}

fn number_of(id: EntryId) -> u128 {
    u128::from(id.ms) << 64 | u128::from(id.sequence)
}

fn id_of(number: u128) -> EntryId {
    EntryId {
        ms: (number >> 64) as u64,
        sequence: number as u64,
    }
}

pub(crate) fn id_at(ms: u64, offset: u64) -> EntryId {
    EntryId {
        ms,
        sequence: offset + 1,
    }
}
