//! Tests of corruption during a copy of segments: in the source, the copy, or the target.

use std::path::PathBuf;

use quipu_model::Offset;
use quipu_storage::io::Disk as _;

use super::{
    super::key,
    Cluster,
    catch_up::wait_until,
    repair::{detect_corruption, log, wait_until_repaired},
};

impl Cluster {
    /// Lets a follower fall so far behind that it copies segments, and interrupts the copy after
    /// `pieces` responses.
    async fn interrupt_copy(&self, pieces: u64) -> quipu_model::NodeId {
        self.fill(0, 100).await;
        self.assert_replicas_equal(&[1, 2, 3], 0, 100).await;
        self.checkpoint();
        let [behind, _] = self.followers().await;
        self.cut_off(behind);
        self.fill(100, 1000).await;
        self.purge_sealed_entries().await;
        *self.network.copies_left.lock() = Some(pieces);
        self.heal();
        behind
    }

    async fn wait_until_cut_off(&self) {
        wait_until(|| *self.network.copies_left.lock() == Some(0)).await;
    }

    fn resume_copy(&self) {
        *self.network.copies_left.lock() = None;
    }
}

#[tokio::test(start_paused = true)]
async fn copy_resumes_after_corrupt_source_is_repaired() {
    let cluster = Cluster::start_with_segment_copies().await;
    let behind = cluster.interrupt_copy(5).await;
    cluster.wait_until_cut_off().await;
    let (leader, leading) = cluster.leader().await;
    let disk = cluster.disk(leader);
    let path = log(disk, 3);
    let written = disk.file_bytes(&path).unwrap();
    disk.flip_bit(&path, 700, 2);
    cluster.resume_copy();
    // The copy eventually reads the corrupt batch.
    let repairs = || cluster.members[&leader].replicator.repairs();
    wait_until(|| repairs() == 1).await;
    wait_until_repaired(leading).await;
    cluster.fill(1000, 1010).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 1010).await;
    assert_eq!(repairs(), 1);
    assert_eq!(cluster.members[&behind].replicator.repairs(), 0);
    let len = written.iter().rposition(|byte| *byte != 0).unwrap();
    assert!(disk.file_bytes(&path).unwrap()[..len] == written[..len]);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_partial_copy_is_not_installed() {
    let mut cluster = Cluster::start_with_segment_copies().await;
    let behind = cluster.interrupt_copy(9).await;
    cluster.wait_until_cut_off().await;
    let disk = cluster.disk(behind);
    let dir = PathBuf::from(format!(
        "topics/{}/{}/incoming",
        key().topic,
        key().partition
    ));
    let names = disk.list(&dir).unwrap();
    let whole = names.iter().find(|name| name.ends_with(".seal")).unwrap();
    disk.flip_bit(dir.join(whole).with_extension("log"), 700, 2);
    cluster.crash(behind).await;
    cluster.resume_copy();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 1000).await;
    let repairs = cluster.members[&behind].replicator.repairs();
    assert_eq!(repairs, 0, "the corrupt copy was installed");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_target_is_repaired_before_copy_resumes() {
    let cluster = Cluster::start_with_segment_copies().await;
    let behind = cluster.interrupt_copy(3).await;
    cluster.wait_until_cut_off().await;
    let disk = cluster.disk(behind);
    disk.flip_bit(log(disk, 0), 100, 3);
    detect_corruption(cluster.partition(behind), 0).await;
    let end = cluster.partition(behind).end_offset();
    assert!(end < Offset::new(1000), "{end}");
    cluster.resume_copy();
    wait_until_repaired(cluster.partition(behind)).await;
    cluster.fill(1000, 1010).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 1010).await;
    assert_eq!(cluster.members[&behind].replicator.repairs(), 1);
    cluster.stop().await;
}
