//! Verifies the copies of a partition that remain after a move removes a replica.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::FutureExt;
use parking_lot::Mutex;
use quipu_model::{LeaderEpoch, PartitionKey};
use quipu_replication::Partition;
use tokio::sync::{Notify, Semaphore};
use tokio_util::task::AbortOnDropHandle;

/// Each check of the objects lists them.
const OBJECTS_BACKOFF: Duration = Duration::from_secs(2);

type Running = HashMap<(PartitionKey, LeaderEpoch, Checks), AbortOnDropHandle<bool>>;

/// The copies on which a partition depends after a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Checks {
    pub(super) log: bool,
    pub(super) objects: bool,
}

/// Runs the checks in the background. It reads one log at a time.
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
    pub(super) fn has_passed(
        &self,
        partition: &Partition,
        checks: Checks,
        wake: &Arc<Notify>,
    ) -> bool {
        if !checks.log && !checks.objects {
            return true;
        }
        let key = (partition.key(), partition.leader().1, checks);
        let mut running = self.running.lock();
        let task = running.entry(key).or_insert_with(|| {
            let verifying = verify(
                partition.clone(),
                checks,
                Arc::clone(&self.turn),
                Arc::clone(wake),
            );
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
            .retain(|(key, epoch, _), _| led.get(key) == Some(epoch));
    }
}

async fn verify(
    partition: Partition,
    checks: Checks,
    turn: Arc<Semaphore>,
    wake: Arc<Notify>,
) -> bool {
    if checks.log {
        let _turn = turn.acquire().await;
        if let Err(error) = partition.verify().await {
            tracing::warn!(%error, "a move keeps the other replicas until this one is repaired");
            return false;
        }
    }
    if checks.objects
        && let Err(error) = partition.confirm_objects().await
    {
        tracing::warn!(%error, "a move keeps the old replicas until the bucket shows their records");
        tokio::time::sleep(OBJECTS_BACKOFF).await;
        return false;
    }
    wake.notify_one();
    true
}
