//! Keeps the links and the announced leaders in step with the metadata.
//!
//! A leader announces itself once. The announcement can arrive before this node has replayed the
//! topic, so an unknown topic is not a deleted one.

use std::{sync::Arc, time::Duration};

use quipu_model::PartitionId;
use quipu_node::Node;
use quipu_transport::peer::PeerLinks;

use super::links::set_peers;

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Updates the links when nodes are registered or removed, and forgets the leaders of deleted
/// partitions.
pub(crate) async fn follow_cluster_nodes(links: Arc<PeerLinks>, node: Arc<Node>) {
    let (mut applied, mut before) = (node.metadata.applied(), node.metadata.image());
    applied.mark_changed();
    while applied.changed().await.is_ok() {
        set_peers(&node, &links);
        let image = node.metadata.image();
        let changed = image.changed_topics(&before).into_iter();
        let deleted = changed.filter(|id| image.topic_by_id(*id).is_none());
        for topic in deleted.filter_map(|id| before.topic_by_id(id)) {
            let partitions = (0..topic.assignments.len() as u32).map(PartitionId::new);
            node.leaders.remove(partitions.map(|it| topic.key(it)));
        }
        let removed = image.removed_nodes.iter().copied();
        for id in removed.filter(|id| image.is_removed_for_good(*id)) {
            node.leaders.remove_node(id);
        }
        before = image;
    }
}

/// Forgets the leaders of partitions that were deleted before their announcement arrived.
pub(crate) async fn forget_unknown_partitions(node: Arc<Node>) {
    let is_unknown = |key| node.metadata.image().assignment(key).is_none();
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        let announced = node.leaders.partitions().into_iter();
        let unknown: Vec<_> = announced.filter(|key| is_unknown(*key)).collect();
        if !unknown.is_empty()
            && let Ok(controller) = node.controller()
            && controller.catch_up().await.is_ok()
        {
            let deleted = unknown.into_iter().filter(|key| is_unknown(*key));
            node.leaders.remove(deleted);
        }
    }
}
