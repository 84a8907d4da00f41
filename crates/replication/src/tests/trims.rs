//! Tests of what a trim writes.

use std::sync::Arc;

use quipu_model::{Offset, TopicConfig};
use quipu_storage::io::FaultyDisk;

use super::{Node, TEST_TIMEOUT, idempotent_batch};
use crate::Acks;

#[tokio::test]
async fn trims_need_no_checkpoint_for_checkpointed_records() {
    let node = Node::start(Arc::new(FaultyDisk::new(42)), TopicConfig::default()).await;
    let mut registry = prometheus_client::registry::Registry::default();
    node.store.register_metrics(&mut registry);
    let has_counted = |count: u64| {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text.contains(&format!("checkpoints_total {count}\n"))
    };
    let batch = idempotent_batch(4, 0, 0, 9);
    let appending = node.partition.append(batch, Acks::All, TEST_TIMEOUT);
    appending.await.unwrap();
    for before in (1..9).map(Offset::new) {
        assert_eq!(node.partition.delete_before(before).await.unwrap(), before);
    }
    assert!(has_counted(1));
    node.stop().await;
}
