//! A restore, a salvage and a deletion do what they are run for.

use super::*;

fn has(path: &Path, text: &str) -> bool {
    // Most of a file of the write-ahead log is zeros, which a debug build compares slowly.
    let search = Command::new("grep").args(["-qaF", text]).arg(path).status();
    search.unwrap().success()
}

fn damage(path: &Path, text: &str) {
    let mut bytes = fs::read(path).unwrap();
    let mut windows = bytes.windows(text.len());
    let at = windows.position(|it| it == text.as_bytes()).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

fn problems(broker: &Broker) -> String {
    status(broker)["problems"].to_string()
}

#[test]
fn an_incomplete_point_is_a_problem_and_is_not_restored() {
    let dir = scratch().unwrap();
    let (old, bucket) = dev_with_bucket(dir.path(), "");
    run(&old, "topic create orders");
    produce(&old, "orders", &lines(0..10));
    run(&old, "remote save");
    let own = objects(&bucket).into_iter().find(|it| has(it, "record 0"));
    let cluster = own.unwrap().ancestors().nth(3).unwrap().to_owned();
    run(&old, "topic create invoices");
    let described = old.client_ok(&words("topic describe invoices --json"), b"");
    let described: Value = serde_json::from_str(&described.unwrap()).unwrap();
    let obstacle = cluster.join(described["id"].as_str().unwrap());
    fs::write(&obstacle, "a file in place of the directory").unwrap();
    produce(&old, "orders", &lines(10..20));
    produce(&old, "invoices", "invoice\n");
    assert_refused(old.client(&words("remote save"), b""), "only older records");
    assert!(problems(&old).contains("the newest restore point has only older"));
    old.kill().unwrap();
    fs::remove_file(obstacle).unwrap();

    let new = dev(dir.path(), "new", "");
    run(
        &new,
        &format!("cluster restore --from {}", bucket.display()),
    );
    assert_eq!(run(&new, "consume orders"), lines(0..10));
}

#[test]
fn all_bytes_includes_a_deleted_topic() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    run(&broker, "topic create orders");
    produce(&broker, "orders", "needle\n");
    run(&broker, "remote save");
    run(&broker, "topic delete orders --yes");
    run(&broker, "remote verify --all-bytes");
    let object = objects(&bucket).into_iter().find(|it| has(it, "needle"));
    damage(&object.unwrap(), "needle");
    let verified = broker.client(&words("remote verify --all-bytes"), b"");
    assert_refused(verified, "restore points need objects");
}

#[test]
fn unsaved_subscriptions_are_a_problem_until_a_setting_waives_them() {
    let dir = scratch().unwrap();
    let (broker, _) = dev_with_bucket(dir.path(), "");
    run(&broker, "topic create orders");
    let address = quipu_tests::free_address().unwrap();
    run(
        &broker,
        &format!("push create orders --url http://{address}/"),
    );
    assert_refused(broker.client(&words("remote status"), b""), "1 problem");
    assert!(problems(&broker).contains("--bucket-key-file"));
    let waiver = "cluster config --set quipu.restore.skip.secrets.enable=true";
    run(&broker, waiver);
    run(&broker, "remote status");
}

#[test]
fn a_restore_fails_if_its_point_expires() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    run(&broker, "topic create orders");
    produce(&broker, "orders", "needle\n");
    run(&broker, "remote save");
    // The missing object holds the restore until its point is gone too.
    let object = objects(&bucket).into_iter().find(|it| has(it, "needle"));
    fs::remove_file(object.unwrap()).unwrap();
    std::thread::scope(|scope| {
        let restore = scope.spawn(|| broker.client(&words("topic restore orders --as old"), b""));
        eventually("the restore begins", || {
            status(&broker)["restoring_partitions"] == 1
        });
        for point in files(&bucket.join("points")) {
            fs::remove_file(point).unwrap();
        }
        assert_refused(
            restore.join().unwrap(),
            "has expired: run `quipu topic delete old`",
        );
    });
    assert!(problems(&broker).contains("the restore of topic old has failed"));
    run(&broker, "topic delete old --yes");
    assert_eq!(status(&broker)["restoring_partitions"], 0);
}

/// Damages the record with a number in the files of a node, and returns its segment.
fn damage_record(dir: &Path, number: u32) -> PathBuf {
    let line = lines(number..number + 1);
    let mut stored = files(&dir.join("old/topics")).into_iter();
    let segment = stored.find(|it| has(it, line.trim_end())).unwrap();
    damage(&segment, line.trim_end());
    segment
}

/// Asserts that a read stops at the gap of a salvage, after the `expected` records.
#[track_caller]
fn assert_stops(broker: &Broker, options: &str, expected: &str) {
    let read = broker.client(&words(&format!("consume orders {options}")), b"");
    let printed = String::from_utf8_lossy(&read.as_ref().unwrap().stdout).into_owned();
    assert_refused(read, "has given up the damaged records");
    assert_eq!(values(&printed), expected);
}

#[test]
fn a_damaged_partition_goes_on_without_its_damaged_batch() {
    let dir = scratch().unwrap();
    let broker = dev(dir.path(), "old", "");
    run(&broker, "topic create orders");
    // A producer may split its lines into any batches, so the damaged records are sent alone.
    for numbers in [0..7, 7..8, 8..15, 15..16, 16..30] {
        produce(&broker, "orders", &lines(numbers));
    }
    run(&broker, "group reset-offsets billing --topic orders --to 3");
    let salvage = |options: &str| format!("topic salvage orders --partition 0 {options}");
    assert_refused(broker.client(&words(&salvage("--yes")), b""), "no damage");
    broker.terminate().unwrap();
    let segment = damage_record(dir.path(), 15);

    let broker = dev(dir.path(), "old", "");
    let dump = format!("log dump --records {}", segment.display());
    let dump = broker.client(&words(&dump), b"").unwrap();
    let dumped = String::from_utf8_lossy(&dump.stdout);
    assert!(!dump.status.success() && dumped.matches("record 0").count() == 29);
    assert!(run(&broker, &salvage("--dry-run")).contains("offsets 15 to 15"));
    assert_refused(broker.client(&words(&salvage("")), b""), "--yes");
    run(&broker, &salvage("--yes"));
    run(&broker, "cluster status --wait 60s");
    produce(&broker, "orders", &lines(30..31));
    let intact = lines(0..15) + &lines(16..31);
    assert_eq!(run(&broker, "consume orders"), intact);
    assert_stops(&broker, "--from 10", &lines(10..15));
    broker.kill().unwrap();

    let broker = dev(dir.path(), "old", "");
    assert_eq!(run(&broker, "consume orders"), intact);
    assert_stops(&broker, "--group billing", &lines(3..15));
    let accept = "group reset-offsets billing --topic orders --shift-by 0";
    run(&broker, accept);
    assert_eq!(
        run(&broker, "consume orders --group billing"),
        lines(16..31)
    );

    // A group that has accepted the first loss learns of a second one at a lower offset.
    run(&broker, "group reset-offsets billing --topic orders --to 3");
    broker.terminate().unwrap();
    damage_record(dir.path(), 7);
    let broker = dev(dir.path(), "old", "");
    // The start need not check a closed segment, but a read does.
    drop(broker.client(&words("consume orders --timeout 1s"), b""));
    eventually("the damage is found", || {
        let plan = broker.client(&words(&salvage("--dry-run")), b"");
        plan.unwrap().status.success()
    });
    run(&broker, &salvage("--yes"));
    run(&broker, "cluster status --wait 60s");
    assert_stops(&broker, "--group billing", &lines(3..7));
    run(&broker, accept);
    let rest = lines(8..15) + &lines(16..31);
    assert_eq!(run(&broker, "consume orders --group billing"), rest);
}

#[test]
fn deleted_records_leave_all_files() {
    let dir = scratch().unwrap();
    let broker = dev(dir.path(), "old", "--erase-within 10s");
    for topic in ["trimmed", "deleted"] {
        run(&broker, &format!("topic create {topic}"));
        produce(&broker, topic, "IBAN-of-ada\nstays\n");
    }
    let has_secret = || (files(&dir.path().join("old")).iter()).any(|it| has(it, "IBAN-of-ada"));
    assert!(has_secret());
    let trim = "topic delete-records trimmed --partition 0 --before 1 --yes";
    run(&broker, trim);
    run(&broker, "topic delete deleted --yes");
    eventually("the erasure", || !has_secret());
    assert_eq!(run(&broker, "consume trimmed"), "stays\n");
    broker.kill().unwrap();
    let broker = dev(dir.path(), "old", "");
    assert_eq!(run(&broker, "consume trimmed"), "stays\n");
}
