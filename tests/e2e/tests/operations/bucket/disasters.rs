//! Copies of nodes, and the loss of nodes, objects, keys or the whole bucket.

use quipu_client::{Acks, Client, ProducerConfig, Record};

use super::*;

#[test]
fn a_copy_of_a_node_changes_no_object_until_the_claims_are_deleted() {
    let dir = scratch().unwrap();
    let (original, bucket) = dev_with_bucket(dir.path(), "");
    run(&original, "topic create orders");
    produce(&original, "orders", &lines(0..10));
    run(&original, "remote save");
    assert!(original.terminate().unwrap().success());
    let mut copying = Command::new("cp");
    copying.current_dir(dir.path()).args(["-a", "old", "copy"]);
    assert!(copying.status().unwrap().success());

    let original = dev(dir.path(), "old", "");
    produce(&original, "orders", &lines(10..20));
    run(&original, "remote save");
    original.kill().unwrap();
    let stored = files(&bucket);
    let copy = dev(dir.path(), "copy", "");
    produce(&copy, "orders", &lines(20..30));
    assert_refused(copy.client(&words("remote save"), b""), "a newer claim");
    eventually("a problem", || {
        status(&copy)["problems"]
            .to_string()
            .contains("a newer claim")
    });
    assert_eq!(files(&bucket), stored);

    fs::remove_dir_all(bucket.join("claims")).unwrap();
    run(&copy, "remote save");
}

#[test]
fn an_empty_bucket_replaces_a_lost_one_once_the_disks_have_all_records() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    fill_and_evict(&broker);
    run(&broker, "topic create plain");
    produce(&broker, "plain", &lines(0..10));
    run(&broker, "remote save");
    fs::remove_dir_all(&bucket).unwrap();
    let empty = dir.path().join("empty");
    fs::create_dir(&empty).unwrap();
    let replace = format!("cluster config --set quipu.bucket.url={}", empty.display());
    assert_refused(
        broker.client(&words(&replace), b""),
        "only in the current one",
    );
    run(
        &broker,
        "topic delete-records orders --partition 0 --before latest",
    );
    eventually("the new bucket", || {
        broker.client_ok(&words(&replace), b"").is_ok()
    });
    run(&broker, "remote save");
    run(&broker, "topic restore plain --as copy");
    assert_eq!(run(&broker, "consume copy"), lines(0..10));
}

#[test]
fn a_restore_can_give_up_the_missing_state_of_groups_and_queues() {
    let dir = scratch().unwrap();
    let (old, bucket) = dev_with_bucket(dir.path(), "");
    run(&old, "topic create orders");
    produce(&old, "orders", &lines(0..10));
    run(&old, "remote save");
    let records = objects(&bucket);
    run(&old, "consume orders --group billing --count 5");
    run(&old, "queue create orders --from earliest");
    assert_eq!(run(&old, "queue receive orders --count 3"), lines(0..3));
    run(&old, "remote save");
    old.kill().unwrap();
    for state in objects(&bucket).iter().filter(|it| !records.contains(it)) {
        fs::remove_file(state).unwrap();
    }

    let new = dev(dir.path(), "new", "");
    run(
        &new,
        "cluster config --set quipu.restore.skip.missing.enable=true",
    );
    run(
        &new,
        &format!(
            "cluster restore --from {} --take-over --force --yes",
            bucket.display()
        ),
    );
    assert_eq!(run(&new, "consume orders --group billing"), lines(0..10));
    run(&new, "queue list");
    assert_eq!(run(&new, "queue receive orders --count 10"), lines(0..10));
    run(&new, "remote save");
}

/// Starts three nodes with a bucket and the topic `orders`, whose only replica is on node 3.
fn cluster_with_one_replica(dir: &Path) -> (Cluster, PathBuf) {
    let (cluster, bucket) = cluster_with_bucket(dir);
    ok(&cluster, "topic create orders --replication-factor 1");
    ok(
        &cluster,
        "cluster reassign orders --partition 0 --replicas 3",
    );
    send(&cluster, 0..10);
    (cluster, bucket)
}

fn cluster_with_bucket(dir: &Path) -> (Cluster, PathBuf) {
    let bucket = dir.join("bucket");
    fs::create_dir(&bucket).unwrap();
    let cluster = Cluster::start(dir.to_owned()).unwrap();
    cluster.turn_balance_off().unwrap();
    let url = format!("cluster config --set quipu.bucket.url={}", bucket.display());
    ok(&cluster, &url);
    (cluster, bucket)
}

fn send(cluster: &Cluster, range: std::ops::Range<u32>) {
    let sent = cluster.client_ok(&words("produce orders"), lines(range).as_bytes());
    sent.unwrap();
}

#[track_caller]
fn repeat_until_ok(cluster: &Cluster, line: &str) {
    eventually(line, || cluster.client_ok(&words(line), b"").is_ok());
}

#[test]
fn a_partition_without_a_survivor_continues_with_its_records_and_queues_in_the_bucket() {
    let dir = scratch().unwrap();
    let (mut cluster, _) = cluster_with_one_replica(dir.path());
    let read = |cluster: &Cluster, line| values(&ok(cluster, line));
    ok(&cluster, "queue create orders --from earliest");
    assert_eq!(
        read(&cluster, "queue receive orders --count 3"),
        lines(0..3)
    );
    repeat_until_ok(&cluster, "remote save");
    send(&cluster, 10..12);
    cluster.take(3).unwrap().kill().unwrap();
    repeat_until_ok(&cluster, "cluster recover --lost 3 --dry-run");
    ok(&cluster, "cluster recover --lost 3 --yes");

    send(&cluster, 20..22);
    let all = lines(0..10) + &lines(20..22);
    assert_eq!(read(&cluster, "consume orders"), all);
    assert_eq!(
        read(&cluster, "queue receive orders --count 7"),
        lines(3..10)
    );
    repeat_until_ok(&cluster, "remote save");
    ok(&cluster, "topic restore orders --as copy");
    assert_eq!(read(&cluster, "consume copy"), all);
}

#[test]
fn a_survivor_that_was_behind_takes_the_later_records_and_offsets_from_the_bucket() {
    let dir = scratch().unwrap();
    let (mut cluster, _) = cluster_with_bucket(dir.path());
    ok(&cluster, "topic create orders");
    send(&cluster, 0..10);
    ok(&cluster, "consume orders --group billing --count 5");
    ok(&cluster, "cluster status --wait 60s");
    assert!(cluster.take(1).unwrap().terminate().unwrap().success());
    send(&cluster, 10..20);
    ok(&cluster, "consume orders --group billing --count 10");
    ok(
        &cluster,
        "topic delete-records orders --partition 0 --before 12 --yes",
    );
    repeat_until_ok(&cluster, "topic create later --replication-factor 2");
    let sent = cluster.client_ok(&words("produce later"), lines(0..3).as_bytes());
    sent.unwrap();
    recover_first_node(&mut cluster);

    send(&cluster, 20..22);
    eventually("the deletion", || {
        values(&ok(&cluster, "consume orders")) == lines(12..22)
    });
    assert_eq!(values(&ok(&cluster, "consume later")), lines(0..3));
    let rest = ok(&cluster, "consume orders --group billing --skip-deleted");
    assert_eq!(values(&rest), lines(15..22));
}

/// Loses the nodes 2 and 3, and continues the cluster on the stopped node 1.
fn recover_first_node(cluster: &mut Cluster) {
    repeat_until_ok(cluster, "remote save");
    (2..=3).for_each(|node| cluster.take(node).unwrap().kill().unwrap());
    let data = cluster.data(1);
    let recover = format!(
        "cluster recover --lost 2,3 --yes --data-dir {}",
        data.display()
    );
    ok(cluster, &recover);
    cluster.start_node(1).unwrap();
    eventually("the recovery", || {
        let history = cluster.client_ok(&words("cluster history"), b"");
        history.is_ok_and(|it| it.contains("recovered partition"))
    });
}

/// Returns a cluster in which only node 1 has stored these records. That node accepts them only
/// until its lease ends, so on a busy machine the result can be `None`.
fn cluster_with_unreplicated(dir: &Path, records: std::ops::Range<u32>) -> Option<Cluster> {
    let (mut cluster, _) = cluster_with_bucket(dir);
    ok(&cluster, "topic create orders");
    ok(&cluster, "cluster status --wait 60s");
    repeat_until_ok(
        &cluster,
        "cluster transfer-leader orders --partition 0 --to 1",
    );
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let connecting = Client::connect(cluster.addresses()[&1].as_str());
    let client = runtime.block_on(connecting).unwrap();
    let config = ProducerConfig {
        acks: Acks::Leader,
        delivery_timeout: std::time::Duration::from_secs(10),
        ..ProducerConfig::default()
    };
    let producer = runtime.block_on(client.producer(config)).unwrap();
    let produce = async |range| {
        for line in lines(range).lines() {
            let record = Record::new("orders").value(line.as_bytes());
            drop(producer.enqueue(record).await?);
        }
        producer.flush().await
    };
    // The start of a producer can take longer than the lease, so it comes before the stop.
    runtime.block_on(produce(0..1)).unwrap();
    send(&cluster, 1..10);
    (2..=3).for_each(|node| cluster.node(node).unwrap().signal("STOP").unwrap());
    let produced = runtime.block_on(produce(records));
    produced.inspect_err(|error| println!("{error}")).ok()?;
    Some(cluster)
}

#[test]
fn the_records_of_a_point_replace_those_that_only_the_survivor_has_stored() {
    for unreplicated in [100..101, 100..200] {
        let attempt = |_| {
            let dir = scratch().unwrap();
            let cluster = cluster_with_unreplicated(dir.path(), unreplicated.clone())?;
            Some((dir, cluster))
        };
        let (_dir, mut cluster) = (0..5).find_map(attempt).unwrap();
        (1..=3).for_each(|node| cluster.take(node).unwrap().kill().unwrap());
        (2..=3).for_each(|node| cluster.spawn(node).unwrap());
        (2..=3).for_each(|node| cluster.wait_ready(node).unwrap());
        send(&cluster, 10..30);
        recover_first_node(&mut cluster);
        send(&cluster, 30..32);
        assert_eq!(values(&ok(&cluster, "consume orders")), lines(0..32));
    }
}

#[test]
fn a_survivor_takes_the_settings_that_it_has_missed() {
    let dir = scratch().unwrap();
    let (mut cluster, _) = cluster_with_bucket(dir.path());
    ok(&cluster, "cluster config --set log.retention.ms=1h --yes");
    ok(
        &cluster,
        "topic create orders --config retention.bytes=1000",
    );
    ok(
        &cluster,
        "queue create orders --config quipu.share.max.length=1",
    );
    ok(&cluster, "cluster status --wait 60s");
    assert!(cluster.take(1).unwrap().terminate().unwrap().success());
    repeat_until_ok(&cluster, "cluster config --set log.retention.ms=-1");
    repeat_until_ok(&cluster, "topic alter orders --config retention.bytes=-1");
    repeat_until_ok(
        &cluster,
        "queue create orders --config quipu.share.max.length=-1",
    );
    send(&cluster, 0..10);
    recover_first_node(&mut cluster);

    send(&cluster, 10..12);
    let received = ok(&cluster, "queue receive orders --count 12");
    assert_eq!(values(&received), lines(0..12));
    let settings = &json(&cluster, "topic describe orders")["config"];
    for name in ["retention.ms", "retention.bytes"] {
        assert_eq!(settings[name], "-1", "{settings}");
    }
}

#[test]
fn a_survivor_takes_the_topics_partitions_groups_and_queues_that_it_has_missed() {
    let dir = scratch().unwrap();
    let (mut cluster, _) = cluster_with_bucket(dir.path());
    let put = |cluster: &Cluster, line, range| {
        cluster
            .client_ok(&words(line), lines(range).as_bytes())
            .unwrap();
    };
    for topic in ["orders", "renewed"] {
        ok(&cluster, &format!("topic create {topic}"));
    }
    put(&cluster, "produce renewed", 0..5);
    ok(&cluster, "cluster status --wait 60s");
    assert!(cluster.take(1).unwrap().terminate().unwrap().success());
    repeat_until_ok(&cluster, "topic alter orders --partitions 2");
    put(&cluster, "produce orders --partition 1", 0..10);
    ok(&cluster, "consume orders --group billing --count 4");
    ok(&cluster, "topic delete renewed --yes");
    ok(&cluster, "queue create renewed");
    put(&cluster, "produce renewed", 5..10);
    ok(&cluster, "queue receive renewed --count 2");
    recover_first_node(&mut cluster);

    put(&cluster, "produce orders --partition 1", 10..12);
    let read = |line| values(&ok(&cluster, line));
    assert_eq!(
        read("consume orders --group billing --skip-deleted"),
        lines(4..12)
    );
    assert_eq!(read("consume renewed"), lines(5..10));
    assert_eq!(read("queue receive renewed --count 3"), lines(7..10));
}

#[test]
fn a_recovery_waits_for_the_bucket_until_the_operator_gives_it_up() {
    let dir = scratch().unwrap();
    let (mut cluster, bucket) = cluster_with_one_replica(dir.path());
    repeat_until_ok(&cluster, "remote save");
    cluster.take(3).unwrap().kill().unwrap();
    repeat_until_ok(&cluster, "cluster recover --lost 3 --dry-run");
    let away = dir.path().join("away");
    fs::rename(&bucket, &away).unwrap();
    // The mount point of a volume stays.
    fs::create_dir(&bucket).unwrap();
    std::thread::scope(|scope| {
        let recovering = scope.spawn(|| ok(&cluster, "cluster recover --lost 3 --yes"));
        until(&cluster, "remote status", |it| {
            it["problems"]
                .to_string()
                .contains("the recovery waits for the bucket")
        });
        ok(
            &cluster,
            "cluster config --set quipu.restore.skip.missing.enable=true",
        );
        recovering.join().unwrap();
    });
    assert_eq!(ok(&cluster, "consume orders"), "");
    fs::remove_dir_all(&bucket).unwrap();
    fs::rename(&away, &bucket).unwrap();
    repeat_until_ok(&cluster, "remote save");

    let notes = json(&cluster, "remote status")["notes"].to_string();
    assert!(notes.contains("10 record(s) of topic orders"), "{notes}");
    let command = notes.split('`').nth(1).unwrap();
    ok(&cluster, command.strip_prefix("quipu ").unwrap());
    assert_eq!(values(&ok(&cluster, "consume NAME")), lines(0..10));
}

#[test]
fn the_number_of_replicas_survives_a_restore_onto_one_node() {
    let dir = scratch().unwrap();
    let bucket = dir.path().join("bucket");
    fs::create_dir(&bucket).unwrap();
    let restore = format!(
        "cluster restore --from {} --take-over --force --yes",
        bucket.display()
    );
    let (first, last) = (scratch().unwrap(), scratch().unwrap());
    let first = Cluster::start(first.path().to_owned()).unwrap();
    ok(
        &first,
        &format!("cluster config --set quipu.bucket.url={}", bucket.display()),
    );
    ok(&first, "topic create orders");
    eventually("a point", || {
        first.client_ok(&words("remote save"), b"").is_ok()
    });
    drop(first);

    let single = dev(dir.path(), "single", "");
    run(&single, &restore);
    run(&single, "cluster status --wait 60s");
    run(&single, "remote save");
    single.kill().unwrap();

    let last = Cluster::start(last.path().to_owned()).unwrap();
    ok(&last, &restore);
    let topic = json(&last, "topic describe orders");
    assert_eq!(
        topic["partition_states"][0]["replicas"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
}

#[test]
fn a_node_with_another_key_is_a_problem_of_the_bucket_but_not_of_the_cluster() {
    let dir = scratch().unwrap();
    let (bucket, key) = (dir.path().join("bucket"), dir.path().join("key"));
    fs::create_dir(&bucket).unwrap();
    fs::write(&key, KEY).unwrap();
    let mut cluster = Cluster::start(dir.path().to_owned()).unwrap();
    ok(
        &cluster,
        &format!("cluster config --set quipu.bucket.url={}", bucket.display()),
    );
    cluster.take(3).unwrap().kill().unwrap();
    let key = format!("--bucket-key-file {}", key.display());
    cluster.spawn_with(3, |it| with(it, &key)).unwrap();
    ok(&cluster, "cluster status --wait 60s");
    eventually("a report of the keys", || {
        let status = cluster.client(&words("remote status"), b"").unwrap();
        String::from_utf8_lossy(&status.stdout).contains("[[1, 2], [3]] have different bucket keys")
    });
}
