//! The last messages that move tasks have brought to a group.
//!
//! A task copies some messages, and then finishes their originals. After a crash between the two,
//! it copies them again. The group skips these, however long the task was interrupted.

use std::collections::VecDeque;

/// The hashes that identify the original of a moved message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MoveId {
    /// The queue from which it came.
    pub source: u64,
    pub message: u64,
}

impl MoveId {
    /// The maximum number of messages that a task may copy before it finishes their originals.
    pub const MAX_UNSETTLED: usize = 100;
}

/// The ids in the order of their arrival.
#[derive(Debug, Default)]
pub(super) struct Moved(VecDeque<MoveId>);

impl Moved {
    /// A task whose locks have expired can take other messages before the interrupted ones.
    const MAX_OF_SOURCE: usize = 2 * MoveId::MAX_UNSETTLED;
    const MAX_IDS: usize = 10 * Self::MAX_OF_SOURCE;

    pub(super) fn contains(&self, id: MoveId) -> bool {
        self.0.contains(&id)
    }

    pub(super) fn to_vec(&self) -> Vec<MoveId> {
        self.0.iter().copied().collect()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.0.len() * size_of::<MoveId>()
    }

    pub(super) fn add(&mut self, id: MoveId) {
        if self.contains(id) {
            return;
        }
        let mut same = (0..self.0.len()).filter(|it| self.0[*it].source == id.source);
        let oldest = same
            .next()
            .filter(|_| same.count() + 1 >= Self::MAX_OF_SOURCE);
        if let Some(index) = oldest.or((self.0.len() >= Self::MAX_IDS).then_some(0)) {
            self.0.remove(index);
        }
        self.0.push_back(id);
    }
}
