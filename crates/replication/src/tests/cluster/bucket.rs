//! Uploads, eviction and sweeps.

mod keys;
mod lists;
mod unfinished;

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::ready;
use parking_lot::Mutex;
use quipu_model::{
    CleanupPolicy, LeaderEpoch, NodeId, Offset, RemoteConfig, TimestampMs, TopicConfig,
    batch::{BatchBuilder, Compression, split_batches},
};
use quipu_remote::{
    Bucket, BucketError, BucketErrorKind, BucketFuture, Listing, MAX_OBJECT_BYTES, Object,
    partition_directory,
};
use quipu_storage::{DiskPressure, RetentionPolicy};

use super::{Cluster, bytes_from, node};
use crate::{
    Partition, SweepPlan,
    tests::{NOW, TEST_TIMEOUT, at, key},
};

#[derive(Debug, Default)]
struct MemoryBucket {
    objects: Mutex<BTreeMap<String, Bytes>>,
    reads: Mutex<Vec<Range<u64>>>,
    /// The paths of the writes that have succeeded.
    written: Mutex<Vec<String>>,
    /// The number of writes after which all further ones fail.
    write_limit: Mutex<Option<usize>>,
    /// Writes wait while a test holds this.
    gate: tokio::sync::Mutex<()>,
    write_started: tokio::sync::Notify,
    object_bytes: Mutex<Option<usize>>,
}

impl Bucket for MemoryBucket {
    fn put<'a>(&'a self, path: &'a str, parts: Vec<Bytes>) -> BucketFuture<'a, ()> {
        Box::pin(async move {
            self.write_started.notify_one();
            let _open = self.gate.lock().await;
            let mut written = self.written.lock();
            if *self.write_limit.lock() == Some(written.len()) {
                return Err(BucketError::new(BucketErrorKind::Unavailable, "down"));
            }
            written.push(path.to_owned());
            let bytes = parts.concat().into();
            self.objects.lock().insert(path.to_owned(), bytes);
            Ok(())
        })
    }

    fn object_bytes(&self) -> usize {
        self.object_bytes.lock().unwrap_or(MAX_OBJECT_BYTES)
    }

    fn get<'a>(&'a self, path: &'a str, range: Option<Range<u64>>) -> BucketFuture<'a, Bytes> {
        let (range, bytes) = (range.unwrap(), self.objects.lock().get(path).cloned());
        self.reads.lock().push(range.clone());
        let bytes = bytes.map(|it| it.slice(range.start as usize..range.end as usize));
        Box::pin(ready(bytes.ok_or_else(|| BucketError::missing(path))))
    }

    fn copy<'a>(&'a self, from: &'a str, to: &'a str) -> BucketFuture<'a, ()> {
        let bytes = self.objects.lock()[from].clone();
        self.put(to, vec![bytes])
    }

    fn list<'a>(&'a self, directory: &'a str) -> BucketFuture<'a, Listing> {
        let name = |path: &String| Some(path.strip_prefix(directory)?[1..].to_owned());
        let mut listing = Listing::default();
        for name in self.objects.lock().keys().filter_map(name) {
            match name.strip_suffix("#1").map(str::to_owned) {
                Some(object) => listing
                    .unfinished
                    .push(quipu_remote::Unfinished { object, name }),
                None => listing.objects.push(name),
            }
        }
        Box::pin(ready(Ok(listing)))
    }

    fn delete<'a>(&'a self, path: &'a str) -> BucketFuture<'a, ()> {
        self.objects.lock().remove(path);
        Box::pin(ready(Ok(())))
    }
}

fn attach(cluster: &Cluster, bucket: &Arc<MemoryBucket>) {
    for member in cluster.members.values() {
        member
            .replicator
            .remote()
            .attach(bucket.clone(), "cluster", 1 << 20);
        let remote = RemoteConfig {
            is_uploaded: true,
            is_tiered: true,
            ..RemoteConfig::default()
        };
        member.partition.set_config(TopicConfig {
            segment_bytes: 4096,
            remote,
            ..TopicConfig::default()
        });
    }
}

async fn start() -> (Cluster, Arc<MemoryBucket>) {
    let (cluster, bucket) = (Cluster::start().await, Arc::default());
    attach(&cluster, &bucket);
    (cluster, bucket)
}

/// Appends a record to all replicas. A follower that lagged at a purge would copy segments, and
/// compaction would wait for that by the clock of the store, which stands still.
async fn write_everywhere(cluster: &Cluster, key: &[u8], value: Option<&[u8]>) {
    let (_, leader) = cluster.leader().await;
    let mut builder = BatchBuilder::new(Compression::None);
    builder.append(NOW, Some(key), value, &[]);
    let append = leader.append(builder.build().unwrap(), crate::Acks::All, TEST_TIMEOUT);
    append.await.unwrap();
    let has_record = |at: &_| cluster.state(*at).end_offset == leader.end_offset();
    super::catch_up::wait_until(|| cluster.members.keys().all(has_record)).await;
}

async fn upload(cluster: &Cluster) {
    while cluster.leader().await.1.upload().await.is_err() {}
}

/// Evicts all closed segments once the replica knows that they are uploaded.
async fn evict(partition: &Partition, beyond: u64) {
    let evicting = async {
        while partition.tiers().local_start.get() <= beyond {
            if let Some(point) = partition.eviction_point(DiskPressure::Critical, NOW) {
                partition.prepare_eviction(point).await.unwrap().start();
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, evicting).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_missed_the_uploads_gets_the_list_with_its_snapshot() {
    let (mut cluster, bucket) = start().await;
    let [behind, other] = cluster.followers().await;
    cluster.cut_off(behind);
    cluster.fill(0, 400).await;
    upload(&cluster).await;
    let (leader, partition) = cluster.leader().await;
    let before = bytes_from(partition, 0).await;
    for node in [leader, other] {
        evict(cluster.partition(node), 300).await;
    }
    // A retry can hold entries from before the eviction. Raft purges them when it has failed.
    let log = partition.log();
    let purging = async {
        while log.purge_point().map(|it| it.0) > log.state().last_purged {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, purging).await.unwrap();
    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 400).await;
    assert!(cluster.partition(behind).tiers().local_start.get() > 300);
    for crashing in [1, 2, 3].map(node) {
        cluster.crash(crashing).await;
    }
    attach(&cluster, &bucket);
    assert_eq!(cluster.append(398).await, at(398));
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 400).await;
    assert_eq!(bytes_from(cluster.partition(behind), 0).await, before);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn no_record_is_deleted_until_the_last_restore_point_has_ended_its_hold() {
    let (cluster, _) = start().await;
    cluster.fill(0, 400).await;
    let (id, leader) = cluster.leader().await;
    let store = cluster.members[&id].replicator.remote();
    let points = [1, 2].map(TimestampMs::new);
    points.into_iter().for_each(|it| store.hold_deletions(it));
    let policy = RetentionPolicy {
        max_bytes: Some(0),
        ..RetentionPolicy::default()
    };
    let mut deleting = leader.delete_before(Offset::new(10));
    for point in points {
        assert!(futures::poll!(&mut deleting).is_pending());
        // The upload would be behind a deletion that has begun.
        leader.upload().await.unwrap();
        let start = leader.enforce_retention(policy, NOW).await.unwrap();
        assert_eq!(
            (start, leader.tiers().remote.start()),
            (Offset::ZERO, Offset::ZERO)
        );
        store.release_deletions(point);
    }
    assert_eq!(deleting.await.unwrap().get(), 10);
    assert!(leader.enforce_retention(policy, NOW).await.unwrap().get() > 10);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn lookups_give_the_same_answers_before_and_after_an_eviction() {
    let (cluster, _) = start().await;
    cluster.fill(0, 100).await;
    let next: NodeId = cluster.followers().await[0];
    let (_, first) = cluster.leader().await;
    let epoch = first.leader().1;
    first.transfer_leader(next, TEST_TIMEOUT).await.unwrap();
    cluster.fill(100, 400).await;
    upload(&cluster).await;
    let (_, leader) = cluster.leader().await;
    let answers = async || {
        (
            leader.end_offset_for_epoch(epoch).await.unwrap(),
            leader.offset_for_timestamp(NOW).await.unwrap(),
            leader.offset_of_max_timestamp().await.unwrap(),
            leader.read(Offset::new(51), 200).await.unwrap().bytes,
            leader.start_offset(),
        )
    };
    let before = answers().await;
    evict(leader, 300).await;
    assert_eq!(answers().await, before);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn retention_counts_each_record_once_and_a_sweep_deletes_only_garbage() {
    let (cluster, bucket) = start().await;
    for end in [100, 200, 300, 400] {
        cluster.fill(end - 100, end).await;
        upload(&cluster).await;
    }
    let (_, leader) = cluster.leader().await;
    let total = leader.size_bytes();
    evict(leader, 300).await;
    let keep = |bytes| RetentionPolicy {
        max_bytes: Some(bytes),
        ..RetentionPolicy::default()
    };
    assert_eq!(
        leader
            .enforce_retention(keep(total), NOW)
            .await
            .unwrap()
            .get(),
        0
    );
    assert_eq!(
        leader
            .enforce_retention(keep(total / 2), NOW)
            .await
            .unwrap()
            .get(),
        200
    );

    let list = leader.tiers().remote;
    let path = |object: &Object| list.path(&partition_directory("cluster", key()), object);
    let failed = Object {
        random: !list.objects()[0].random,
        ..list.objects()[0]
    };
    let of_next_leader = Object {
        epoch: LeaderEpoch::new(1000),
        ..failed
    };
    for object in [failed, of_next_leader] {
        bucket.put(&path(&object), Vec::new()).await.unwrap();
    }
    for (before, expected) in [(NOW, 5), (TimestampMs::new(NOW.get() + 1), 3)] {
        leader
            .sweep(SweepPlan {
                now: NOW,
                before,
                interval: Duration::ZERO,
            })
            .await
            .unwrap();
        assert_eq!(bucket.objects.lock().len(), expected);
    }
    assert!(bucket.objects.lock().contains_key(&path(&of_next_leader)));
    assert_eq!(bytes_from(leader, 200).await.len() as u64, total / 2);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_missing_object_prevents_its_eviction_and_is_uploaded_again() {
    let (cluster, bucket) = start().await;
    for end in [200, 400] {
        cluster.fill(end - 200, end).await;
        upload(&cluster).await;
    }
    let (_, leader) = cluster.leader().await;
    let records = bytes_from(leader, 0).await;
    let (path, bytes) = bucket.objects.lock().pop_first().unwrap();
    let point = leader.eviction_point(DiskPressure::Critical, NOW).unwrap();
    assert!(
        leader
            .prepare_eviction(point)
            .await
            .unwrap_err()
            .is_damage()
    );
    assert!(leader.object_damage().unwrap().contains(&path));

    bucket.objects.lock().insert(path.clone(), bytes);
    leader.find_missing_objects(Duration::MAX).await.unwrap();
    assert_eq!(leader.object_damage(), None);

    bucket.objects.lock().remove(&path);
    leader.find_missing_objects(Duration::ZERO).await.unwrap();
    assert!(leader.is_upload_due());
    upload(&cluster).await;
    evict(leader, 300).await;
    assert!(bytes_from(leader, 0).await == records);
    cluster.stop().await;
}

/// Uploads 400 records in objects of about 2,000 bytes.
async fn start_with_small_objects() -> (Cluster, Arc<MemoryBucket>) {
    let (cluster, bucket) = start().await;
    *bucket.object_bytes.lock() = Some(2000);
    cluster.fill(0, 400).await;
    upload(&cluster).await;
    bucket.written.lock().clear();
    (cluster, bucket)
}

const SWEEP: SweepPlan = SweepPlan {
    now: NOW,
    before: NOW,
    interval: Duration::ZERO,
};

#[tokio::test(start_paused = true)]
async fn only_the_missing_objects_are_uploaded_again() {
    let (cluster, bucket) = start_with_small_objects().await;
    let (_, leader) = cluster.leader().await;
    let (records, before) = (bytes_from(leader, 0).await, leader.tiers().remote);
    assert!(before.objects().len() > 6);
    assert!(before.objects().iter().all(|it| it.data_bytes < 2200));
    for lost in [1, 4] {
        let name = before.objects()[lost].name();
        bucket
            .objects
            .lock()
            .retain(|path, _| !path.ends_with(&name));
    }
    assert!(leader.confirm_objects().await.is_err());
    let after = leader.upload().await.unwrap();
    assert_eq!(bucket.written.lock().len(), 2);
    leader.confirm_objects().await.unwrap();

    // The entry has retired the objects that it names again.
    for before in [NOW, TimestampMs::new(NOW.get() + 1)] {
        leader.sweep(SweepPlan { before, ..SWEEP }).await.unwrap();
    }
    assert_eq!(bucket.objects.lock().len(), after.objects().len());
    evict(leader, 300).await;
    assert!(bytes_from(leader, 0).await == records);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_upload_of_several_objects_continues_after_each_failure_and_sweep() {
    let (cluster, bucket) = start_with_small_objects().await;
    let (_, leader) = cluster.leader().await;
    let records = bytes_from(leader, 0).await;
    let count = std::mem::take(&mut *bucket.objects.lock()).len();
    leader.find_missing_objects(Duration::ZERO).await.unwrap();
    for limit in 1..count {
        *bucket.write_limit.lock() = Some(limit);
        leader.upload().await.unwrap_err();
        leader.sweep(SWEEP).await.unwrap();
        assert_eq!(bucket.objects.lock().len(), limit);
    }
    *bucket.write_limit.lock() = None;
    bucket.objects.lock().pop_first();
    assert_eq!(leader.upload().await.unwrap().objects().len(), count);
    assert_eq!(bucket.written.lock().len(), count + 1);
    evict(leader, 300).await;
    assert!(bytes_from(leader, 0).await == records);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_upload_of_a_backlog_ends_when_uploads_are_switched_off() {
    let (cluster, bucket) = start().await;
    *bucket.object_bytes.lock() = Some(2000);
    cluster.fill(0, 400).await;
    let (_, leader) = cluster.leader().await;
    let closed = bucket.gate.lock().await;
    let switching = async {
        bucket.write_started.notified().await;
        leader.set_config(TopicConfig::default());
        drop(closed);
    };
    let (uploaded, ()) = tokio::join!(leader.upload(), switching);
    assert!(uploaded.is_err());
    assert_eq!(bucket.written.lock().len(), 1);
    attach(&cluster, &bucket);
    assert_eq!(leader.upload().await.unwrap().end().get(), 400);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn the_request_of_a_cancelled_upload_goes_on_and_is_used_by_the_next() {
    let (cluster, bucket) = start().await;
    cluster.fill(0, 100).await;
    let (_, leader) = cluster.leader().await;
    let closed = bucket.gate.lock().await;
    tokio::select! {
        result = leader.upload() => panic!("{result:?}"),
        () = bucket.write_started.notified() => {}
    }
    drop(closed);
    let list = leader.upload().await.unwrap();
    assert_eq!((list.end().get(), list.objects().len()), (100, 1));
    assert_eq!(bucket.written.lock().len(), 1);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_paced_partition_takes_the_next_batch_after_an_eviction() {
    let (cluster, _bucket) = start().await;
    cluster.fill(0, 400).await;
    let (_, partition) = cluster.leader().await;
    partition.set_paced(true);
    assert!(partition.awaits_eviction());
    let (batch, acks) = (crate::tests::plain_batch(1), crate::Acks::All);
    let mut append = Box::pin(partition.append(batch, acks, TEST_TIMEOUT));
    assert!(futures::poll!(&mut append).is_pending());
    upload(&cluster).await;
    assert!(futures::poll!(&mut append).is_pending());
    assert_eq!(partition.end_offset(), Offset::new(400));
    evict(partition, 300).await;
    assert_eq!(append.await.unwrap().base_offset, at(400));
}

#[tokio::test(start_paused = true)]
async fn compaction_covers_the_disk_and_keeps_the_tombstones_of_evicted_records() {
    let (cluster, _bucket) = start().await;
    let (_, leader) = cluster.leader().await;
    let write = async |key: &[u8], value: Option<&[u8]>, count: usize| {
        for _ in 0..count {
            write_everywhere(&cluster, key, value).await;
        }
        // The compactor runs beside this test, and postpones an upload whose records it changes.
        while let Err(error) = leader.upload().await {
            let error = error.to_string();
            assert!(error.contains("compaction has changed"), "{error}");
        }
    };
    let value = [7; 1000];
    write(b"gone", Some(&value), 1).await;
    write(b"key", Some(&value), 10).await;
    evict(leader, 0).await;
    leader.set_config(TopicConfig {
        segment_bytes: 4096,
        cleanup: CleanupPolicy {
            delete: false,
            compact: true,
        },
        delete_retention_ms: 0,
        remote: RemoteConfig {
            is_uploaded: true,
            ..RemoteConfig::default()
        },
        ..TopicConfig::default()
    });
    write(b"gone", None, 1).await;
    // A later pass than the first would remove the tombstone.
    for _ in 0..3 {
        write(b"key", Some(&value), 50).await;
        let compacting = async {
            while leader.size_bytes() > 12 << 10 {
                leader.prepare_compaction(NOW).await.unwrap();
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let compacted = tokio::time::timeout(TEST_TIMEOUT, compacting).await;
        compacted.unwrap();
    }
    // An upload replaces no objects during a pass, and the last one may still be ending.
    let replacing = async {
        while leader.tiers().remote.data_bytes() >= 40 << 10 {
            write(b"key", Some(&value), 1).await;
            leader.prepare_compaction(NOW).await.unwrap();
            leader.replace_objects().await.unwrap();
        }
    };
    let replaced = tokio::time::timeout(TEST_TIMEOUT, replacing).await;
    replaced.expect("an upload must replace the objects of compacted records");
    let mut values = Vec::new();
    for batch in split_batches(bytes_from(leader, 0).await.into()) {
        let batch = batch.unwrap();
        let records = batch.records().unwrap().map(Result::unwrap);
        let gone = records.filter(|it| it.key.as_deref() == Some(&b"gone"[..]));
        values.extend(gone.map(|it| it.value.is_some()));
    }
    assert_eq!(values, [true, false]);
    cluster.stop().await;
}

const BLOCKS: u64 = 16;

/// Evicts one object in which each record is a block. Returns the bytes of the log too.
async fn start_with_blocks() -> (Cluster, Arc<MemoryBucket>, Vec<u8>) {
    let (cluster, bucket) = start().await;
    let (_, leader) = cluster.leader().await;
    for n in 0..=BLOCKS {
        let mut builder = BatchBuilder::new(Compression::None);
        builder.append(NOW, None, Some(&vec![n as u8; 1 << 20]), &[]);
        let append = leader.append(builder.build().unwrap(), crate::Acks::All, TEST_TIMEOUT);
        append.await.unwrap();
    }
    upload(&cluster).await;
    let log = bytes_from(leader, 0).await;
    evict(leader, BLOCKS - 1).await;
    // The eviction has read the footer of the object.
    bucket.reads.lock().clear();
    for member in cluster.members.values() {
        let remote = member.replicator.remote();
        remote.attach(bucket.clone(), "cluster", 64 << 20);
    }
    (cluster, bucket, log)
}

#[tokio::test(start_paused = true)]
async fn a_sequential_reader_downloads_each_byte_once_and_several_blocks_at_a_time() {
    let (cluster, bucket, log) = start_with_blocks().await;
    assert!(bytes_from(cluster.leader().await.1, 0).await == log);
    let mut reads = bucket.reads.lock().clone();
    reads.sort_by_key(|it| it.start);
    assert!(reads.windows(2).all(|it| it[0].end <= it[1].start));
    assert!(reads.len() as u64 <= BLOCKS / 2 + 1, "{reads:?}");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn scattered_reads_download_each_block_once_although_the_cache_is_small() {
    let (cluster, bucket, log) = start_with_blocks().await;
    let (_, leader) = cluster.leader().await;
    let (remote, directory) = (&leader.inner().remote, tempfile::tempdir().unwrap());
    remote.attach(bucket.clone(), "cluster", 4 << 20);
    remote.set_spill_room(directory.path(), 64 << 20);
    leader.expect_scattered_reads();
    let blocks: Vec<_> = log.chunks(log.len() / (BLOCKS as usize + 1)).collect();
    for n in (0..5 * BLOCKS).map(|it| it * 7 % BLOCKS) {
        let read = leader.read(Offset::new(n), 1).await.unwrap();
        assert!(read.bytes == blocks[n as usize], "block {n}");
    }
    let downloaded: u64 = bucket.reads.lock().iter().map(|it| it.end - it.start).sum();
    assert!(downloaded < log.len() as u64 + (1 << 20), "{downloaded}");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_corrupt_block_does_not_affect_the_others_of_its_request() {
    let (cluster, bucket, log) = start_with_blocks().await;
    let (block_bytes, corrupt) = (log.len() / (BLOCKS as usize + 1), 10);
    for object in bucket.objects.lock().values_mut() {
        let mut bytes = object.to_vec();
        bytes[corrupt * block_bytes + 1000] ^= 1;
        *object = bytes.into();
    }
    let (_, leader) = cluster.leader().await;
    for (n, expected) in log.chunks(block_bytes).enumerate() {
        match leader.read(Offset::new(n as u64), 1).await {
            Ok(read) => assert!(n != corrupt && read.bytes == expected, "block {n}"),
            Err(error) => assert!(
                n == corrupt && error.to_string().contains("corrupt"),
                "{error}"
            ),
        }
    }
    cluster.stop().await;
}
