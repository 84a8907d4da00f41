//! Tests of replicas that are far behind and copy segments.

use std::{sync::atomic::Ordering, time::Duration};

use quipu_model::NodeId;
use quipu_storage::RetentionPolicy;

use super::{
    super::{NOW, TEST_TIMEOUT, key},
    Cluster, node,
};
use crate::{Acks, StartMode};

/// The smallest threshold. Raft's log keeps only the last closed segment, and followers copy all
/// earlier ones.
const CATCH_UP_THRESHOLD_BYTES: u64 = 1;

impl Cluster {
    pub(super) async fn start_with_segment_copies() -> Self {
        Self::start_with_options(TEST_TIMEOUT, CATCH_UP_THRESHOLD_BYTES).await
    }

    /// Waits until the leader has purged the entries of its sealed segments from Raft's log.
    pub(super) async fn purge_sealed_entries(&self) {
        let (leading, _) = self.leader().await;
        let store = &self.members[&leading].store;
        store.checkpoint().unwrap();
        // Entries can be purged only after a checkpoint has recorded them as applied.
        let log = store.partition(key()).unwrap();
        wait_until(|| log.state().last_purged.is_some()).await;
    }

    pub(super) fn copied(&self) -> u64 {
        self.network.copied.load(Ordering::Relaxed)
    }

    pub(super) fn state(&self, of: NodeId) -> quipu_storage::LogState {
        let store = &self.members[&of].store;
        store.partition(key()).unwrap().state()
    }
}

pub(super) async fn wait_until(mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, waiting).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn returning_follower_copies_segments_then_follows() {
    let cluster = Cluster::start_with_segment_copies().await;
    cluster.fill(0, 10).await;
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    cluster.fill(10, 1000).await;
    cluster.purge_sealed_entries().await;
    let (leading, _) = cluster.leader().await;
    assert_eq!(
        cluster.state(leading).start_offset.get(),
        0,
        "the leader deleted records"
    );
    cluster.heal();
    cluster.fill(1000, 1010).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 1010).await;
    let copied = cluster.copied();
    let whole = cluster.state(leading).size_bytes;
    assert!(copied > whole / 2 && copied <= whole, "{copied} of {whole}");
    let producers = [1, 2, 3].map(|id| {
        let store = &cluster.members[&node(id)].store;
        store
            .partition(key())
            .unwrap()
            .producer_entry(quipu_model::ProducerId::new(5))
    });
    assert!(producers[0].is_some() && producers.windows(2).all(|two| two[0] == two[1]));
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn interrupted_copy_resumes_after_crash() {
    let mut cluster = Cluster::start_with_segment_copies().await;
    cluster.fill(0, 2).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 2).await;
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    cluster.fill(2, 1000).await;
    cluster.purge_sealed_entries().await;
    let (leading, _) = cluster.leader().await;
    let whole = cluster.state(leading).size_bytes;
    *cluster.network.copies_left.lock() = Some(whole / 2 / 2000);
    cluster.heal();
    wait_until(|| *cluster.network.copies_left.lock() == Some(0)).await;
    // A request is counted when it begins, and its bytes when it ends.
    wait_until(|| cluster.copied() > whole / 3).await;
    let half = cluster.copied();
    assert_eq!(
        cluster.state(behind).end_offset.get(),
        2,
        "an incomplete copy was installed"
    );
    cluster.crash(behind).await;
    *cluster.network.copies_left.lock() = None;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 1000).await;
    // A crash may lose the last unsealed segment of the copy, which is then copied again.
    let copied = cluster.copied();
    assert!(
        copied <= whole + 4096,
        "{half} and in all {copied} of {whole}"
    );
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_replica_copies_segments_and_can_lead() {
    let mut cluster = Cluster::start_with_segment_copies().await;
    cluster.fill(0, 1000).await;
    cluster.purge_sealed_entries().await;
    let fourth = cluster.add(node(4), StartMode::Join(None)).await;
    let (_, leader) = cluster.leader().await;
    leader.add_learner(node(4), TEST_TIMEOUT).await.unwrap();
    cluster.assert_replicas_equal(&[1, 2, 3, 4], 0, 1000).await;
    assert!(cluster.copied() > 0);
    let (_, leader) = cluster.leader().await;
    let voters = [1, 2, 3, 4].map(node);
    leader.change_voters(&voters, TEST_TIMEOUT).await.unwrap();
    leader.transfer_leader(node(4), TEST_TIMEOUT).await.unwrap();
    fourth.wait_leader(TEST_TIMEOUT).await.unwrap();
    let next = super::super::idempotent_batch(5, 0, 1000, 2);
    let appended = fourth.append(next, Acks::All, TEST_TIMEOUT).await.unwrap();
    assert!(!appended.duplicate);
    let again = super::super::idempotent_batch(5, 0, 998, 2);
    let appended = fourth.append(again, Acks::All, TEST_TIMEOUT).await.unwrap();
    assert!(
        appended.duplicate,
        "the new replica should know the producer's sequences"
    );
    cluster.assert_replicas_equal(&[1, 2, 3, 4], 0, 1002).await;
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn copy_restarts_after_source_is_trimmed() {
    let cluster = Cluster::start_with_segment_copies().await;
    cluster.fill(0, 2).await;
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    cluster.fill(2, 1000).await;
    cluster.purge_sealed_entries().await;
    *cluster.network.copies_left.lock() = Some(3);
    cluster.heal();
    wait_until(|| *cluster.network.copies_left.lock() == Some(0)).await;
    let policy = RetentionPolicy {
        max_records: Some(400),
        ..RetentionPolicy::default()
    };
    let (_, leader) = cluster.leader().await;
    let start = leader.enforce_retention(policy, NOW).await.unwrap();
    assert!(start.get() > 500, "{start}");
    *cluster.network.copies_left.lock() = None;
    cluster.fill(1000, 1002).await;
    cluster
        .assert_replicas_equal(&[1, 2, 3], start.get(), 1002)
        .await;
    wait_until(|| cluster.state(behind).start_offset == start).await;
    cluster.stop().await;
}
