//! The changes of leadership of all replicas on a node, so that no replica needs a task for them.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quipu_model::PartitionKey;
use tokio::sync::Notify;

use crate::protocol::members::Leadership;

/// The newest leadership of each replica that has changed. It has one reader.
#[derive(Debug, Default)]
pub struct LeadershipChanges {
    unread: Mutex<BTreeMap<PartitionKey, Leadership>>,
    added: Notify,
}

impl LeadershipChanges {
    pub(crate) fn add(&self, key: PartitionKey, leadership: Leadership) {
        self.unread.lock().insert(key, leadership);
        self.added.notify_one();
    }

    /// Waits for changes, and returns those since the last call.
    pub async fn next(&self) -> BTreeMap<PartitionKey, Leadership> {
        self.added.notified().await;
        std::mem::take(&mut self.unread.lock())
    }
}
