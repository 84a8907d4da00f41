//! Deletes old records, as the retention settings of a topic do. All replicas delete segments and
//! purge their Raft logs, so a replica that was offline may have to continue after the deleted
//! records.

use std::time::Duration;

use quipu_model::{PartitionKey, TimestampMs};
use quipu_storage::RetentionPolicy;
use tokio::time::timeout;

use crate::{clock::EPOCH_MS, cluster::Cluster, rng::Rng, trace::note};

/// This is longer than a cluster needs to replace a disconnected leader.
const RETENTION_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn run(cluster: Cluster, key: PartitionKey, mut rng: Rng) {
    loop {
        tokio::time::sleep(rng.millis(2000..20_000)).await;
        let replicas = cluster.nodes.iter();
        let leader = replicas
            .filter_map(|node| cluster.network.partition(*node, key))
            .find(|partition| partition.is_leader());
        let Some(leader) = leader else { continue };
        // Retain unread records, because the invariants must compare them with the
        // acknowledgements.
        let high_watermark = *leader.high_watermark().borrow();
        let unread = high_watermark.since(cluster.invariants.read_up_to(key));
        let policy = RetentionPolicy {
            max_records: Some(cluster.sizes.min_retained_records() + unread),
            ..RetentionPolicy::default()
        };
        let now = TimestampMs::new(EPOCH_MS);
        let outcome = timeout(RETENTION_TIMEOUT, leader.enforce_retention(policy, now)).await;
        note!(cluster.trace, "p{} starts at {outcome:?}", key.partition);
    }
}
