//! Keeps the links and the announced leaders in step with the metadata.
//!
//! A leader announces itself once. The announcement can arrive before this node has replayed the
//! topic, so an unknown topic is not a deleted one.

use std::{collections::HashSet, sync::Arc, time::Duration};

use quipu_node::Node;

use super::links::{Links, set_peers};

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Updates the links when nodes are registered or removed, and forgets the leaders of deleted
/// partitions.
pub(crate) async fn follow_cluster_nodes(links: Arc<dyn Links>, node: Arc<Node>) {
    let (mut applied, mut before) = (node.metadata.applied(), node.metadata.image());
    applied.mark_changed();
    while applied.changed().await.is_ok() {
        set_peers(&node, &*links);
        let image = node.metadata.image();
        node.leaders.retain(|key, leader| {
            let is_deleted = image.assignment(key).is_none() && before.assignment(key).is_some();
            !is_deleted && !image.is_removed_for_good(leader)
        });
        before = image;
    }
}

/// Forgets the leaders of partitions that were deleted before their announcement arrived.
pub(crate) async fn forget_unknown_partitions(node: Arc<Node>) {
    let is_unknown = |key| node.metadata.image().assignment(key).is_none();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let announced = node.leaders.partitions().into_iter();
        let unknown: HashSet<_> = announced.filter(|key| is_unknown(*key)).collect();
        if !unknown.is_empty()
            && let Ok(controller) = node.controller()
            && controller.catch_up().await.is_ok()
        {
            node.leaders
                .retain(|key, _| !(unknown.contains(&key) && is_unknown(key)));
        }
    }
}
