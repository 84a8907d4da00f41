//! The events about the holds of transactions with streams.

use quipu_coordinator::{Now, RequestId};

use super::{Effects, Keyspace};
use crate::{
    hold::{Era, HoldCall, HoldId, Remainder},
    record::Entry,
};

impl Keyspace {
    /// Returns whether the hold is granted, or was until its release.
    pub fn hold(&mut self, call: HoldCall, now: Now, effects: &mut Effects) -> bool {
        match call {
            HoldCall::Acquire(hold) => self.holds.acquire(hold, now.elapsed),
            HoldCall::Renew(id) => self.holds.renew(id, now.elapsed),
            // The steps that the leader repeats must not overtake those of the next transaction.
            HoldCall::Release(id) => !self.holds.is_adopted(id) && self.end_hold(id, effects),
        }
    }

    /// Returns the era of the holds that are granted now.
    pub fn era(&self) -> Era {
        self.holds.era
    }

    /// Replies to `request` when the hold no longer waits.
    pub fn await_hold(&mut self, id: HoldId, request: RequestId, effects: &mut Effects) {
        self.holds.wait(id, request, &mut effects.replies);
    }

    /// Returns the transactions that the leader must complete, and then end. `session` is its own.
    pub fn adopt_transactions(&mut self, session: u64) -> Vec<Remainder> {
        self.holds.adopt(session)
    }

    /// Returns whether the hold has existed.
    pub fn end_hold(&mut self, id: HoldId, effects: &mut Effects) -> bool {
        let was_stored = self.holds.end(id, &mut effects.replies);
        if was_stored == Some(true) {
            self.log(Entry::Completed(id), effects);
        }
        was_stored.is_some()
    }
}
