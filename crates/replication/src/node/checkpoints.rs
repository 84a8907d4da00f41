//! The checkpoints that the trims, compactions and sleeping replicas of a store share.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_runtime::TaskOwner;
use quipu_storage::Store;
use tokio::{sync::oneshot, time::sleep};

/// A checkpoint visits all partitions, so it serves the replicas that fall asleep in this time.
const SLEEP_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(20);

/// Waits for a checkpoint that begins after this call.
pub(crate) async fn next_checkpoint(store: &Store) -> Result<(), String> {
    let (tx, written) = oneshot::channel();
    store.share_checkpoint(Box::new(move |result| drop(tx.send(result))));
    let written = written.await;
    let written = written.map_err(|_| "the store was closed before its next checkpoint")?;
    written.map_err(|error| error.to_string())
}

/// Stores what sleeping replicas have applied, so that they can start asleep after a crash. An idle
/// node writes too little to cause a checkpoint by itself.
#[derive(Debug, Default)]
pub(crate) struct SleepCheckpoints {
    /// The ids of the directories for which one is planned.
    planned: Arc<Mutex<Vec<[u8; 16]>>>,
}

impl SleepCheckpoints {
    pub(crate) fn plan(&self, store: &Arc<Store>, tasks: &TaskOwner) {
        let (mut planned, id) = (self.planned.lock(), store.directory_id());
        if planned.contains(&id) {
            return;
        }
        planned.push(id);
        let (planned, store) = (Arc::clone(&self.planned), Arc::downgrade(store));
        let requesting = async move {
            sleep(SLEEP_CHECKPOINT_INTERVAL).await;
            planned.lock().retain(|it| *it != id);
            if let Some(store) = store.upgrade() {
                // The store reports its own failure.
                store.share_checkpoint(Box::new(drop));
            }
        };
        tasks.spawn("checkpoint of sleeping replicas", Box::pin(requesting));
    }
}
