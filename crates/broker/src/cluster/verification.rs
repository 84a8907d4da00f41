//! Verifies a replica before a move removes the last other copy of its partition.

use std::{collections::HashMap, sync::Arc};

use futures::FutureExt;
use parking_lot::Mutex;
use quipu_model::{LeaderEpoch, PartitionKey};
use quipu_replication::Partition;
use tokio::sync::{Notify, Semaphore};
use tokio_util::task::AbortOnDropHandle;

type Running = HashMap<(PartitionKey, LeaderEpoch), AbortOnDropHandle<bool>>;

/// Reads whole logs in the background, one at a time.
#[derive(Debug)]
pub(crate) struct Verifications {
    running: Mutex<Running>,
    turn: Arc<Semaphore>,
}

impl Verifications {
    pub(crate) fn new() -> Self {
        Self {
            running: Mutex::default(),
            turn: Arc::new(Semaphore::new(1)),
        }
    }

    /// Returns whether a verification of the replica has just succeeded. Otherwise, starts one if
    /// none runs. Its end notifies `wake`.
    pub(super) fn has_passed(&self, partition: &Partition, wake: &Arc<Notify>) -> bool {
        let (key, mut running) = ((partition.key(), partition.leader().1), self.running.lock());
        let task = running.entry(key).or_insert_with(|| {
            let verifying = verify(partition.clone(), Arc::clone(&self.turn), Arc::clone(wake));
            AbortOnDropHandle::new(tokio::spawn(verifying))
        });
        let Some(result) = task.now_or_never() else {
            return false;
        };
        running.remove(&key);
        result.unwrap_or(false)
    }

    /// Stops the verifications for moves that this node no longer leads.
    pub(super) fn retain(&self, led: &HashMap<PartitionKey, LeaderEpoch>) {
        self.running
            .lock()
            .retain(|(key, epoch), _| led.get(key) == Some(epoch));
    }
}

async fn verify(partition: Partition, turn: Arc<Semaphore>, wake: Arc<Notify>) -> bool {
    let _turn = turn.acquire().await;
    let verified = partition.verify().await.inspect_err(|error| {
        tracing::warn!(%error, "a move keeps the other replicas until this one is repaired");
    });
    if verified.is_ok() {
        wake.notify_one();
    }
    verified.is_ok()
}
