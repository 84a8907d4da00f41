//! Moves and restarts that depend on the bucket.

use super::*;

#[test]
fn a_move_keeps_the_old_replica_until_it_has_replaced_a_missing_object() {
    let dir = scratch().unwrap();
    let bucket = dir.path().join("bucket");
    fs::create_dir(&bucket).unwrap();
    let cluster = Cluster::start(dir.path().to_owned()).unwrap();
    cluster.turn_balance_off().unwrap();
    let url = format!("cluster config --set quipu.bucket.url={}", bucket.display());
    ok(&cluster, &url);
    ok(
        &cluster,
        "topic create orders --replication-factor 1 --config segment.bytes=8192",
    );
    ok(
        &cluster,
        "cluster reassign orders --partition 0 --replicas 1",
    );
    let producing = words("produce orders --batch-bytes 2048 --compression none");
    cluster
        .client_ok(&producing, lines(0..2000).as_bytes())
        .unwrap();
    eventually("a complete restore point", || {
        cluster.client_ok(&words("remote save"), b"").is_ok()
    });
    let has_first = |path: &PathBuf| {
        let content = fs::read(path).unwrap();
        String::from_utf8_lossy(&content).contains(lines(0..1).trim_end())
    };
    for object in objects(&bucket).into_iter().filter(has_first) {
        fs::remove_file(object).unwrap();
    }
    // On a disk that is three quarters full, a tiered topic would have evicted those records.
    ok(
        &cluster,
        "topic alter orders --config remote.storage.enable=true",
    );

    ok(
        &cluster,
        "cluster reassign orders --partition 0 --replicas 2",
    );
    ok(&cluster, "remote verify orders --all-bytes");
    assert_eq!(values(&ok(&cluster, "consume orders")), lines(0..2000));
}

#[test]
fn a_script_can_wait_for_a_cluster_whose_only_problem_is_its_bucket() {
    let dir = scratch().unwrap();
    let (broker, bucket) = dev_with_bucket(dir.path(), "");
    broker.kill().unwrap();
    fs::remove_dir_all(bucket).unwrap();
    let broker = dev(dir.path(), "old", "");
    eventually("a problem", || {
        let output = broker.client(&words("cluster status"), b"").unwrap();
        !output.status.success() && String::from_utf8_lossy(&output.stdout).contains("bucket")
    });
    let ignoring = words("cluster status --ignore-bucket --wait 60s");
    let output = broker.client(&ignoring, b"").unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot use the bucket"));
}
