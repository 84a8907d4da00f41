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
fn a_damaged_partition_goes_on_without_its_damaged_batch() {
    let dir = scratch().unwrap();
    let broker = dev(dir.path(), "old", "");
    run(&broker, "topic create orders");
    // A producer may split its lines into any batches, so the damaged record is sent alone.
    for numbers in [0..15, 15..16, 16..30] {
        produce(&broker, "orders", &lines(numbers));
    }
    let salvage = |options: &str| format!("topic salvage orders --partition 0 {options}");
    assert_refused(broker.client(&words(&salvage("--yes")), b""), "no damage");
    broker.terminate().unwrap();
    let mut stored = files(&dir.path().join("old/topics")).into_iter();
    let segment = stored.find(|it| has(it, lines(15..16).trim_end())).unwrap();
    damage(&segment, lines(15..16).trim_end());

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
    broker.kill().unwrap();
    let broker = dev(dir.path(), "old", "");
    assert_eq!(run(&broker, "consume orders"), intact);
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
