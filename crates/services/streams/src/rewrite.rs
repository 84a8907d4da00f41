//! Keeps the log of a state machine short.
//!
//! The machine writes its items again, a few at a time and between other events. The records before
//! the first of these writes are then not needed. Compaction would leave a tombstone of each item
//! for a new leader to replay.

use bytes::Bytes;
use quipu_coordinator::{EffectsOf, StateMachine};
use quipu_metadata::BrokerError;
use quipu_node::CoordinatorHandle;
use quipu_replication::Partition;

pub(crate) trait Rewritten: StateMachine {
    /// Returns the bytes in the log since the start of the last rewrite, and the bytes in memory.
    fn sizes(&self) -> (usize, usize);

    /// Writes some items after a name, or the first ones. Returns the name for the next call.
    fn rewrite(&mut self, after: Option<Bytes>, effects: &mut EffectsOf<Self>) -> Option<Bytes>;
}

const MIN_LOG_BYTES: usize = 1 << 20;

/// Rewrites the state if its log is more than twice as large.
pub(crate) async fn shorten_log<S: Rewritten>(
    machine: &CoordinatorHandle<S>,
    partition: &Partition,
) -> Result<(), BrokerError> {
    let (logged, live) = machine.call_unstored(|it, _, _| it.sizes()).await?;
    if logged < MIN_LOG_BYTES + 2 * live {
        return Ok(());
    }
    machine.check_space()?;
    let (start, mut after) = (*partition.high_watermark().borrow(), None);
    loop {
        after = machine
            .call(|it, _, effects| it.rewrite(after, effects))
            .await?;
        if after.is_none() {
            partition.delete_before(start).await?;
            return Ok(());
        }
    }
}
