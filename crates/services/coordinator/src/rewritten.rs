//! State machines that keep their log short by writing their state again.
//!
//! The machine writes its items a few at a time, between other events. The records before the first
//! of these writes are then not needed. Compaction would leave a tombstone of each item for a new
//! leader to replay.

use bytes::Bytes;

use crate::state_machine::{EffectsOf, StateMachine};

/// A state machine that can write its state again in portions.
pub trait Rewritten: StateMachine {
    /// Returns the bytes in the log since the start of the last rewrite, and the bytes in memory.
    fn sizes(&self) -> (usize, usize);

    /// Writes some items after a name, or the first ones. Returns the name for the next call.
    fn rewrite(&mut self, after: Option<Bytes>, effects: &mut EffectsOf<Self>) -> Option<Bytes>;
}
