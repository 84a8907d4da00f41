//! Tests of the watch that a conditional append keeps on its key.

use std::pin::pin;

use futures::poll;
use quipu_model::{
    Offset, RecordBatch,
    batch::{BatchBuilder, Compression},
};
use tokio::time::Instant;

use super::Cluster;
use crate::{
    Acks, AppendError, KeyWatch, Partition,
    tests::{NOW, TEST_TIMEOUT, at},
};

fn keyed(keys: &[&str]) -> RecordBatch {
    let mut batch = BatchBuilder::new(Compression::None);
    for key in keys {
        batch.append(NOW, Some(key.as_bytes()), None, &[]);
    }
    batch.build().unwrap()
}

async fn watch(leader: &Partition, key: &str) -> Result<KeyWatch, AppendError> {
    let deadline = Instant::now() + TEST_TIMEOUT;
    leader.watch_key(key.as_bytes(), deadline).await
}

#[tokio::test(start_paused = true)]
async fn a_batch_in_flight_refuses_only_the_appends_of_its_keys() {
    let cluster = Cluster::start().await;
    let (_, leader) = cluster.leader().await;
    let ada = watch(leader, "ada").await.unwrap();
    let bob = watch(leader, "bob").await.unwrap();
    let (other, refused, stored) = tokio::join!(
        biased;
        leader.append(keyed(&["cy", "ada"]), Acks::All, TEST_TIMEOUT),
        leader.append_unless_written(&ada, keyed(&["ada"]), TEST_TIMEOUT),
        leader.append_unless_written(&bob, keyed(&["bob"]), TEST_TIMEOUT),
    );
    assert_eq!(other.unwrap().base_offset, at(0));
    assert!(matches!(refused, Err(AppendError::KeyWritten(_))));
    assert_eq!(stored.unwrap().base_offset, at(2));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_append_that_outlives_its_watch_is_refused() {
    let cluster = Cluster::start().await;
    let (_, leader) = cluster.leader().await;
    let ada = watch(leader, "ada").await.unwrap();
    let appending = leader.append_unless_written(&ada, keyed(&["ada"]), TEST_TIMEOUT);
    drop(ada);
    assert!(matches!(appending.await, Err(AppendError::KeyWritten(_))));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_begins_after_the_batches_in_flight_that_can_have_its_key() {
    let cluster = Cluster::start().await;
    let (_, leader) = cluster.leader().await;
    // Nobody watches, so the keys of this batch are not read.
    let appending = leader.append(keyed(&["ada"]), Acks::None, TEST_TIMEOUT);
    appending.await.unwrap();
    let first = watch(leader, "ada").await.unwrap();
    assert_eq!(first.end(), Offset::new(1));

    let appending = leader.append(keyed(&["ada"]), Acks::None, TEST_TIMEOUT);
    appending.await.unwrap();
    assert!(poll!(pin!(watch(leader, "bob"))).is_ready());
    assert_eq!(watch(leader, "ada").await.unwrap().end(), Offset::new(2));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_watch_ends_with_its_leadership_and_reports_no_lost_batch() {
    let cluster = Cluster::start().await;
    let (deposed, old) = cluster.leader().await;
    let bob = watch(old, "bob").await.unwrap();
    cluster.cut_off(deposed);
    let appending = old.append(keyed(&["ada"]), Acks::None, TEST_TIMEOUT);
    appending.await.unwrap();
    let waited = watch(old, "ada").await;
    assert!(matches!(waited, Err(AppendError::NotLeader { .. })));

    let (_, new) = cluster.leader().await;
    assert_eq!(watch(new, "ada").await.unwrap().end(), Offset::ZERO);
    let late = old.append_unless_written(&bob, keyed(&["bob"]), TEST_TIMEOUT);
    assert!(matches!(late.await, Err(AppendError::NotLeader { .. })));
    cluster.heal();
    cluster.stop().await;
}
