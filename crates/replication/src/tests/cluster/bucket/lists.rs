//! Lists that have fallen behind the log or the bucket.

use quipu_remote::{Object, RemoteLog, partition_directory};

use super::*;

#[tokio::test(start_paused = true)]
async fn a_key_that_was_deleted_while_uploads_were_off_leaves_the_bucket() {
    let (cluster, _bucket) = start().await;
    let (_, leader) = cluster.leader().await;
    let write = async |key: u32, value: Option<&[u8]>| {
        write_everywhere(&cluster, &key.to_be_bytes(), value).await;
    };
    write(0, Some(b"gone")).await;
    let before = leader.upload().await.unwrap().objects()[0];
    leader.set_config(TopicConfig {
        segment_bytes: 4096,
        cleanup: CleanupPolicy {
            delete: false,
            compact: true,
        },
        delete_retention_ms: 0,
        ..TopicConfig::default()
    });
    write(0, None).await;
    while leader.log().compaction_mark().1 == 0 {
        let (size, copied) = (leader.size_bytes(), cluster.copied());
        assert!(
            size < 2 << 20,
            "none of {size} bytes is compacted, and {copied} were copied"
        );
        write(1, Some(&[7; 1000])).await;
        leader.prepare_compaction(NOW).await.unwrap();
    }
    // A pass that is still running postpones the upload.
    upload(&cluster).await;
    let list = leader.tiers().remote;
    assert!(!list.objects().contains(&before), "{list:?}");
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_list_from_the_past_takes_the_merged_object_of_a_restore_point() {
    let (cluster, bucket) = start().await;
    let (_, leader) = cluster.leader().await;
    cluster.fill(0, 200).await;
    let old = leader.upload().await.unwrap().objects()[0];
    cluster.fill(200, 210).await;
    upload(&cluster).await;
    let all = bytes_from(leader, 0).await;
    evict(leader, 0).await;
    let directory = partition_directory("cluster", leader.key());
    let (merged, path) = (
        Object {
            random: !old.random,
            ..old
        },
        |it: Object| format!("{directory}/{}", it.name()),
    );
    bucket.copy(&path(old), &path(merged)).await.unwrap();
    bucket.delete(&path(old)).await.unwrap();
    leader.find_missing_objects(Duration::ZERO).await.unwrap();
    let saved = RemoteLog::of_objects(Offset::ZERO, vec![merged]);

    leader
        .adopt_objects(&saved, Offset::new(199), false)
        .await
        .unwrap();
    assert_eq!(leader.first_lost_offset(), Some(Offset::ZERO));
    leader
        .adopt_objects(&saved, Offset::new(200), false)
        .await
        .unwrap();
    assert_eq!(leader.first_lost_offset(), None);
    assert_eq!(bytes_from(leader, 0).await, all);
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn past_uploads_are_purged_inside_a_segment_and_an_absent_follower_returns() {
    let (mut cluster, bucket) = start().await;
    for member in cluster.members.values() {
        member.partition.set_config(TopicConfig::default());
    }
    let [behind, _] = cluster.followers().await;
    cluster.cut_off(behind);
    for number in (0..80).step_by(2) {
        cluster.fill(number, number + 2).await;
        upload(&cluster).await;
    }
    let (leading, leader) = cluster.leader().await;
    let log = leader.log();
    let purging = async {
        while log.state().last_purged.is_none() {
            // The clock of the store stands still, so its shared checkpoints do not begin.
            cluster.members[&leading].store.checkpoint().unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, purging).await.unwrap();
    let list = log.remote();
    cluster.heal();
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 80).await;
    for crashing in [1, 2, 3].map(node) {
        cluster.crash(crashing).await;
    }
    attach(&cluster, &bucket);
    cluster.fill(80, 82).await;
    cluster.assert_replicas_equal(&[1, 2, 3], 0, 82).await;
    for member in cluster.members.values() {
        assert_eq!(member.partition.log().remote().objects(), list.objects());
    }
    cluster.stop().await;
}

#[tokio::test(start_paused = true)]
async fn new_records_and_sweeps_pass_the_replacement_of_a_compacted_log() {
    let (cluster, bucket) = start().await;
    let (_, leader) = cluster.leader().await;
    *bucket.object_bytes.lock() = Some(2000);
    let mut config = TopicConfig {
        segment_bytes: 4096,
        ..TopicConfig::default()
    };
    config.remote.is_uploaded = true;
    leader.set_config(config.clone());
    for number in 0..100_u32 {
        write_everywhere(&cluster, &(number % 20).to_be_bytes(), Some(&[7; 1000])).await;
    }
    upload(&cluster).await;
    (config.cleanup.compact, config.cleanup.delete) = (true, false);
    leader.set_config(config);
    let compacting = async {
        while !leader.is_replacement_due() {
            leader.prepare_compaction(NOW).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, compacting)
        .await
        .unwrap();
    let (before, written) = (leader.log().remote(), bucket.written.lock().len());

    let gate = bucket.gate.lock().await;
    write_everywhere(&cluster, b"new", Some(b"value")).await;
    let plan = SweepPlan {
        now: NOW,
        before: NOW,
        interval: Duration::ZERO,
    };
    let others = async {
        // The replacement waits in the write of its first object.
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(gate);
        let list = leader.upload().await.unwrap();
        assert_eq!(
            (list.objects()[0], list.end()),
            (before.objects()[0], Offset::new(101))
        );
        leader.sweep(plan).await.unwrap();
    };
    let (replaced, ()) = tokio::join!(leader.replace_objects(), others);
    replaced.unwrap();

    let list = leader.log().remote();
    assert!(list.data_bytes() < before.data_bytes() / 2, "{list:?}");
    let new = list
        .objects()
        .iter()
        .filter(|it| !before.objects().contains(it));
    assert_eq!(new.count(), bucket.written.lock().len() - written);
    let directory = partition_directory("cluster", leader.key());
    let is_stored = |it: &Object| {
        bucket
            .objects
            .lock()
            .contains_key(&format!("{directory}/{}", it.name()))
    };
    assert!(list.objects().iter().all(is_stored));
    assert_eq!(list.end(), Offset::new(101));
    cluster.stop().await;
}
