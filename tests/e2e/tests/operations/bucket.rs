//! Tiered storage and restores, with a directory as the bucket.

mod disasters;
mod emergencies;
mod owner;
mod points;
mod transfers;

use std::{
    fs,
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use quipu_tests::{Broker, Cluster, Launch, quipu, scratch};
use serde_json::Value;

use super::{assert_refused, eventually, json, ok, until, with, words};

const TIERED: &str = "--config remote.storage.enable=true --config local.retention.bytes=0 --config segment.bytes=8192";
const KEY: &str = "0123456789abcdef0123456789abcdef\n";

#[track_caller]
fn run(broker: &Broker, command: &str) -> String {
    values(&broker.client_ok(&words(command), b"").unwrap())
}

/// Removes the partitions, offsets and keys from printed records.
fn values(output: &str) -> String {
    output
        .split_inclusive('\n')
        .filter_map(|it| it.rsplit('\t').next())
        .collect()
}

fn status(broker: &Broker) -> Value {
    let output = broker.client(&words("remote status --json"), b"").unwrap();
    serde_json::from_slice(&output.stdout).unwrap_or_default()
}

fn figure(status: &Value, topic: &str, name: &str) -> u64 {
    let mut topics = status["topics"].as_array().into_iter().flatten();
    topics
        .find(|it| it["topic"] == topic)
        .and_then(|it| it[name].as_u64())
        .unwrap_or(0)
}

fn lines(range: std::ops::Range<u32>) -> String {
    range
        .map(|number| format!("record {number:080}\n"))
        .collect()
}

fn produce(broker: &Broker, topic: &str, text: &str) {
    let command = format!("produce {topic} --batch-bytes 2048 --compression none");
    broker.client_ok(&words(&command), text.as_bytes()).unwrap();
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path());
    let mut all: Vec<_> = entries
        .flat_map(|it| if it.is_dir() { files(&it) } else { vec![it] })
        .collect();
    all.sort();
    all
}

/// Returns the objects with records.
fn objects(bucket: &Path) -> Vec<PathBuf> {
    let depth = bucket.components().count();
    files(bucket)
        .into_iter()
        .filter(|it| it.components().count() == depth + 4)
        .collect()
}

/// Starts a node with its data in `dir/name`.
fn dev(dir: &Path, name: &str, arguments: &str) -> Broker {
    with(Launch::dev(&dir.join(name)), arguments)
        .start()
        .unwrap()
}

fn dev_with_bucket(dir: &Path, arguments: &str) -> (Broker, PathBuf) {
    let bucket = dir.join("bucket");
    let broker = dev(
        dir,
        "old",
        &format!("--bucket {} {arguments}", bucket.display()),
    );
    eventually("a first restore point", || {
        status(&broker)["points"][0].is_object()
    });
    (broker, bucket)
}

/// Creates the tiered topic `orders` with 2,000 records, most of which leave the disk.
fn fill_and_evict(broker: &Broker) {
    run(broker, &format!("topic create orders {TIERED}"));
    fill_orders_and_evict(broker);
}

fn fill_orders_and_evict(broker: &Broker) {
    produce(broker, "orders", &lines(0..2000));
    eventually("an eviction", || {
        figure(&status(broker), "orders", "evicted_records") > 1800
    });
}

#[test]
fn evicted_records_are_read_by_offset_and_by_time_also_after_a_crash() {
    let dir = scratch().unwrap();
    let (broker, _) = dev_with_bucket(dir.path(), "");
    fill_and_evict(&broker);
    let all = run(&broker, "consume orders --format json");
    broker.kill().unwrap();
    let (broker, _) = dev_with_bucket(dir.path(), "");
    assert_eq!(run(&broker, "consume orders"), lines(0..2000));
    assert_eq!(run(&broker, "consume orders --format json"), all);
    assert_eq!(
        run(&broker, "consume orders --from 777 --count 1"),
        lines(777..778)
    );
    assert_eq!(
        run(&broker, "consume orders --from @2020-01-01 --count 1"),
        lines(0..1)
    );
    assert!(figure(&status(&broker), "orders", "local_bytes") < 20_000);
    run(&broker, "queue create orders --from earliest");
    assert_eq!(run(&broker, "queue receive orders --count 3"), lines(0..3));
    assert!(run(&broker, "remote verify --all-bytes").contains("are intact"));
}

#[test]
fn deleted_records_and_topics_leave_the_bucket_after_the_restore_window() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    fill_and_evict(&broker);
    run(
        &broker,
        "topic delete-records orders --partition 0 --before 1234",
    );
    assert_eq!(run(&broker, "consume orders"), lines(1234..2000));
    run(&broker, "topic create other");
    produce(&broker, "other", &lines(0..10));
    run(&broker, "remote save");
    run(&broker, "topic delete other");
    run(
        &broker,
        "topic delete-records orders --partition 0 --before latest",
    );
    assert!(objects(&bucket).len() >= 2);
    run(
        &broker,
        "cluster config --set quipu.restore.interval.ms=1000 --set quipu.restore.window.ms=1000",
    );
    eventually("an empty bucket", || objects(&bucket).is_empty());
    assert!(status(&broker)["points"][0].is_object());
}

#[test]
fn a_reader_says_that_the_bucket_is_gone_and_continues_when_it_returns() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    fill_and_evict(&broker);
    fs::rename(&bucket, dir.path().join("away")).unwrap();
    let mut reader = Command::new(quipu())
        .args(["consume", "orders", "--broker", broker.grpc()])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut warnings = BufReader::new(reader.stderr.take().unwrap()).lines();
    let warning = warnings.next().unwrap().unwrap();
    assert!(warning.contains("is gone"), "{warning}");
    fs::rename(dir.path().join("away"), &bucket).unwrap();
    let output = reader.wait_with_output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert_eq!(values(&printed), lines(0..2000));
}

#[test]
fn a_queue_with_evicted_messages_is_listed_while_the_bucket_is_gone() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    fill_and_evict(&broker);
    fs::rename(&bucket, dir.path().join("away")).unwrap();
    run(&broker, "queue create orders --from earliest");
    assert!(run(&broker, "queue list --json").contains("2000"));
}

#[test]
fn a_missing_object_is_reported_and_never_skipped() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    fill_and_evict(&broker);
    let saved: Vec<_> = objects(&bucket)
        .into_iter()
        .map(|it| (fs::read(&it).unwrap(), it))
        .collect();
    fs::remove_file(&saved[0].1).unwrap();
    assert_refused(
        broker.client(&words("remote verify"), b""),
        "missing or corrupt",
    );
    let health = broker.client(&words("cluster status"), b"").unwrap();
    assert!(
        String::from_utf8_lossy(&health.stdout).contains("is missing from the bucket"),
        "{health:?}"
    );
    let path = saved[0].1.strip_prefix(&bucket).unwrap().display();
    assert_refused(
        broker.client(&words("consume orders"), b""),
        &format!("{path} is missing from the bucket"),
    );

    let mut flipped = saved[0].0.clone();
    flipped[100] ^= 1;
    fs::write(&saved[0].1, flipped).unwrap();
    assert_refused(
        broker.client(&words("remote verify --all-bytes"), b""),
        "missing or corrupt",
    );
    fs::write(&saved[0].1, &saved[0].0).unwrap();
    // Readers share the error of a download for half a second.
    eventually("a read", || {
        broker.client_ok(&words("consume orders"), b"").is_ok()
    });
    assert_eq!(run(&broker, "consume orders"), lines(0..2000));
    run(&broker, "remote verify --all-bytes");
    run(&broker, "cluster status");
}

#[test]
fn a_lost_object_is_uploaded_again_while_the_disk_has_its_records() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    run(&broker, "topic create orders");
    produce(&broker, "orders", &lines(0..10));
    run(&broker, "remote save");
    fs::write(&objects(&bucket)[0], b"short").unwrap();
    assert_refused(
        broker.client(&words("remote verify"), b""),
        "missing or corrupt",
    );
    eventually("a new object", || {
        broker
            .client_ok(&words("remote verify orders --all-bytes"), b"")
            .is_ok()
    });
    // The restore point still names the old object.
    assert_refused(
        broker.client(&words("remote verify"), b""),
        "restore points need objects",
    );
    let plan = broker
        .client(&words("topic restore orders --as copy --dry-run"), b"")
        .unwrap();
    let notes = String::from_utf8_lossy(&plan.stderr);
    assert!(
        notes.contains("partition 0 of orders: the object"),
        "{notes}"
    );
}

#[test]
fn records_count_as_not_uploaded_while_the_bucket_is_read_only() {
    let dir = scratch().unwrap();
    let (broker, _) = dev_with_bucket(dir.path(), "");
    run(&broker, "cluster config --set quipu.bucket.read.only=true");
    run(&broker, "topic create orders");
    run(
        &broker,
        "topic create scratch --config remote.log.copy.disable=true",
    );
    produce(&broker, "orders", &lines(0..100));
    produce(&broker, "scratch", &lines(0..100));
    assert!(figure(&status(&broker), "orders", "pending_bytes") > 8000);
    assert_eq!(figure(&status(&broker), "scratch", "pending_bytes"), 0);
}

#[test]
fn a_bucket_that_cannot_be_used_is_refused_with_the_cause() {
    let dir = scratch().unwrap();
    let (owner, bucket) = dev_with_bucket(dir.path(), "");
    let broker = dev(dir.path(), "other", "");
    let missing = dir.path().join("missing");
    for (url, cause) in [
        (bucket.to_str().unwrap(), "belongs to the cluster"),
        (missing.to_str().unwrap(), "it is not a directory"),
        ("ftp://host/path", "use s3://BUCKET/PREFIX"),
        ("s3://key:secret@bucket", "has no credentials or options"),
    ] {
        let command = format!("cluster config --set quipu.bucket.url={url}");
        assert_refused(broker.client(&words(&command), b""), cause);
    }
    assert_refused(
        broker.client(&words("remote save"), b""),
        "the cluster has no bucket",
    );
    let reset = owner.client(&words("cluster config --reset quipu.bucket.url"), b"");
    assert_refused(reset, "cannot give up its bucket");
    let moved = format!(
        "cluster config --set quipu.bucket.url={}",
        missing.display()
    );
    assert_refused(
        owner.client(&words(&moved), b""),
        "would lack the newest objects",
    );
    let both =
        "topic create both --config cleanup.policy=compact --config remote.storage.enable=true";
    assert_refused(owner.client(&words(both), b""), "both compacted and tiered");
}

#[test]
fn a_deleted_topic_comes_back_with_its_offsets_and_its_own_objects() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    fill_and_evict(&broker);
    run(
        &broker,
        "topic delete-records orders --partition 0 --before 100",
    );
    run(&broker, "remote save");
    let (before, originals) = (
        run(&broker, "consume orders --format json"),
        objects(&bucket),
    );
    assert_refused(broker.client(&words("topic restore orders"), b""), "--as");
    assert_refused(
        broker.client(&words("topic restore odrers"), b""),
        "no restore point has",
    );
    run(&broker, "topic delete orders");
    run(&broker, "remote save");
    run(&broker, "topic restore orders");
    run(&broker, "remote save");
    assert!(run(&broker, "topic restore orders --as copy --dry-run").contains("1 topic(s)"));
    originals.iter().for_each(|it| fs::remove_file(it).unwrap());
    assert_eq!(run(&broker, "consume orders --format json"), before);
    produce(&broker, "orders", &lines(2000..2001));
    assert_eq!(
        run(&broker, "consume orders --from 1999"),
        lines(1999..2001)
    );
}

#[test]
fn a_topic_restore_that_waits_for_an_object_copies_the_others_once() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    run(&broker, "topic create orders");
    for first in [0, 10] {
        produce(&broker, "orders", &lines(first..first + 10));
        run(&broker, "remote save");
    }
    let (last, away) = (objects(&bucket).pop().unwrap(), dir.path().join("away"));
    fs::rename(&last, &away).unwrap();
    let mut restore = Command::new(quipu())
        .args(words("topic restore orders --as copy --broker"))
        .arg(broker.grpc())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The warning follows several attempts.
    let mut printed = BufReader::new(restore.stderr.take().unwrap()).lines();
    assert!(printed.any(|it| it.unwrap().contains("keeps trying")));
    assert_eq!(objects(&bucket).len(), 2);
    fs::rename(&away, &last).unwrap();
    assert!(restore.wait().unwrap().success());
    assert_eq!(run(&broker, "consume copy"), lines(0..20));
}

#[test]
fn a_drill_restores_records_groups_queues_and_settings_and_changes_no_object() {
    let dir = scratch().unwrap();
    let key = dir.path().join("key");
    fs::write(&key, KEY).unwrap();
    let key = format!("--bucket-key-file {}", key.display());
    let (old, bucket) = dev_with_bucket(dir.path(), &key);
    fill_and_evict(&old);
    assert_eq!(
        run(&old, "consume orders --group billing --count 1500"),
        lines(0..1500)
    );
    run(&old, "topic create prices --config cleanup.policy=compact");
    old.client_ok(
        &words("produce prices --key-separator ="),
        b"a=1\nb=2\na=3\n",
    )
    .unwrap();
    run(&old, "queue create jobs");
    old.client_ok(&words("queue send jobs"), b"one\ntwo\nthree\n")
        .unwrap();
    assert_eq!(run(&old, "queue receive jobs --count 1"), "one\n");
    old.client_ok(
        &[
            "schedule",
            "create",
            "jobs",
            "tick",
            "--cron",
            "0 3 1 1 *",
            "--name",
            "yearly",
        ],
        b"",
    )
    .unwrap();
    run(&old, "topic create hooks");
    run(
        &old,
        "push create hooks --url http://127.0.0.1:9/secret-path",
    );
    run(&old, "quota set billing --produce 1MiB");
    run(&old, "cluster config --set num.partitions=4");
    let state = |broker: &Broker| {
        [
            "consume orders --format json",
            "consume prices --format json",
            "schedule list jobs",
            "quota list",
        ]
        .map(|it| run(broker, it))
    };
    let before = state(&old);
    run(&old, "remote save");
    produce(&old, "orders", &lines(2000..2001));
    old.kill().unwrap();
    let contents = || {
        files(&bucket)
            .into_iter()
            .map(|it| (fs::read(&it).unwrap(), it))
            .collect::<Vec<_>>()
    };
    let stored = contents();
    assert!(
        stored
            .iter()
            .all(|it| !String::from_utf8_lossy(&it.0).contains("whsec_"))
    );

    let restore = format!("cluster restore --from {}", bucket.display());
    assert_refused(
        dev(dir.path(), "keyless", "").client(&words(&restore), b""),
        "--bucket-key-file",
    );
    let new = dev(dir.path(), "new", &key);
    assert_refused(
        new.client(&words(&format!("{restore} --at 2020-01-01")), b""),
        "use a later time",
    );
    run(&new, &restore);
    assert_eq!(state(&new), before);
    assert_eq!(
        run(&new, "consume orders --group billing"),
        lines(1500..2000)
    );
    assert_eq!(run(&new, "queue receive jobs --count 2"), "two\nthree\n");
    assert!(run(&new, "push list").contains("hooks"));
    assert!(run(&new, "remote status").contains("are paused"));
    run(&new, "topic create later");
    assert_eq!(figure(&status(&new), "later", "partitions"), 4);
    produce(&new, "orders", "new\n");
    assert_eq!(run(&new, "consume orders --from 2000"), "new\n");
    assert_refused(
        new.client(&words("remote save"), b""),
        "only reads its bucket",
    );
    assert_refused(new.client(&words(&restore), b""), "only a new cluster");
    assert!(contents() == stored);
}

#[test]
fn a_cluster_takes_over_the_bucket_and_a_new_replica_copies_only_the_tail() {
    let dir = scratch().unwrap();
    let (old, bucket) = dev_with_bucket(dir.path(), "");
    // Without a chosen number, the topic would get its new replicas before the eviction below.
    let creation = format!("topic create orders --replication-factor 1 {TIERED}");
    run(&old, &creation);
    fill_orders_and_evict(&old);
    run(&old, "remote save");

    let mut cluster = Cluster::start(dir.path().to_owned()).unwrap();
    cluster.turn_balance_off().unwrap();
    ok(
        &cluster,
        &format!(
            "cluster restore --from {} --take-over --force --yes",
            bucket.display()
        ),
    );
    assert_refused(
        old.client(&words("remote save"), b""),
        "belongs to the cluster",
    );
    let more = words("produce orders --batch-bytes 2048 --compression none");
    cluster
        .client_ok(&more, lines(2000..4000).as_bytes())
        .unwrap();
    until(&cluster, "remote status", |it| {
        // The last 200 records alone can exceed the limit for a new replica.
        figure(it, "orders", "evicted_records") > 3800
            && figure(it, "orders", "local_bytes") < 20_000
    });
    ok(
        &cluster,
        "cluster reassign orders --partition 0 --replicas 1,2,3",
    );
    for node in 1..=3 {
        ok(
            &cluster,
            &format!("cluster transfer-leader orders --partition 0 --to {node}"),
        );
        assert_eq!(values(&ok(&cluster, "consume orders")), lines(0..4000));
        assert!(figure(&json(&cluster, "remote status"), "orders", "local_bytes") < 20_000);
    }
    ok(&cluster, "remote save");
    (1..=3).for_each(|node| cluster.take(node).unwrap().kill().unwrap());

    let third = dev(dir.path(), "third", "");
    run(
        &third,
        &format!("cluster restore --from {}", bucket.display()),
    );
    assert_eq!(run(&third, "consume orders"), lines(0..4000));
}
