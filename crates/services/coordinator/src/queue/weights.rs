//! The sizes of the waiting messages of a group with a limit in bytes.
//!
//! Only a read of the log shows them. The leader stores its sums, so that its successor reads only
//! the ranges in which other messages wait by then.

use super::{
    change::{Change, Weight, Weights},
    coordinator::{Effects, QueueCoordinator},
    error::QueueError,
    range::OffsetRange,
};
use crate::{Now, group::GroupId};

fn missing_in(all: &Weights, others: &Weights) -> Weights {
    let is_missing = |entry: &&(OffsetRange, Weight)| {
        let index = others.partition_point(|it| it.0.first < entry.0.first);
        others.get(index) != Some(*entry)
    };
    all.iter().filter(is_missing).copied().collect()
}

impl QueueCoordinator {
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn weights(&self, group: &GroupId) -> Result<Weights, QueueError> {
        let stored = &self.find(group)?.weights;
        Ok(stored.overlapping(OffsetRange::ALL).collect())
    }

    /// Replaces the weights of a group. It stores only the differences, and needs feature level 13.
    ///
    /// # Errors
    /// Returns an error if the group does not exist.
    pub fn set_weights(
        &mut self,
        now: Now,
        group: &GroupId,
        weights: &Weights,
        effects: &mut Effects,
    ) -> Result<(), QueueError> {
        let before = self.weights(group)?;
        let change = Change::Weigh {
            removed: missing_in(&before, weights).iter().map(|it| it.0).collect(),
            added: missing_in(weights, &before),
        };
        self.store(now, group, vec![change], effects);
        Ok(())
    }
}
