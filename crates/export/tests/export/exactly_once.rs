//! An export contains each record of its range once, whatever happens to the exporters.

use std::{
    fs,
    ops::Range,
    sync::mpsc::{self, Receiver},
};

use axum::{Router, routing::put};
use quipu_client::{Client, Record, TransactionalProducerConfig};
use tokio::sync::oneshot;

use crate::fixture::{Fixture, serve, stderr};

const FOLLOW: &str = "export t --out out --follow --interval 20ms";

fn list(numbers: Range<i64>) -> Vec<i64> {
    numbers.collect()
}

fn first_offsets(fixture: &Fixture, partition: u32) -> Vec<u64> {
    let files = fixture.files(partition);
    let stems = files.iter().map(|path| path.file_stem().unwrap());
    stems
        .map(|it| it.to_str().unwrap().parse().unwrap())
        .collect()
}

#[test]
fn a_repeated_export_adds_only_new_records() {
    let fixture = Fixture::new(2);
    fixture.ok("export t --out out");
    fixture.produce(0, 0..10);
    fixture.ok("export t --out out --to 4");
    fixture.ok("export t --out out --to 2");
    fixture.produce(1, 0..3);
    fixture.ok("export t --out out");
    fixture.ok("export t --out out");
    assert_eq!(fixture.numbers(0), list(0..10));
    assert_eq!(fixture.numbers(1), list(0..3));
    assert_eq!(first_offsets(&fixture, 0), [0, 4]);
}

#[test]
fn the_first_export_fixes_the_start() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..10);
    fixture.fails("export t --out out --from 11", "past the end");
    fixture.ok("export t --out out --from latest");
    fixture.produce(0, 10..20);
    fixture.ok("topic alter t --partitions 2");
    fixture.produce(1, 0..5);
    fixture.ok("export t --out out --from latest");
    assert_eq!(fixture.numbers(0), list(10..20));
    assert_eq!(fixture.numbers(1), list(0..5));
    fixture.ok("export t --out out --from 10");
    fixture.fails("export t --out out --from earliest", "another --out");
}

#[test]
fn an_export_of_an_empty_topic_fixes_the_start_too() {
    let fixture = Fixture::new(1);
    fixture.ok("export t --out out --from latest");
    fixture.produce(0, 0..5);
    fixture.ok("export t --out out --from latest");
    assert_eq!(fixture.numbers(0), list(0..5));
}

#[test]
fn follow_merges_small_files_and_finds_new_partitions() {
    let fixture = Fixture::new(1);
    let _exporter = fixture.spawn(FOLLOW);
    for end in [10, 20, 30] {
        fixture.produce(0, end - 10..end);
        fixture.await_numbers(0, 0..end);
    }
    assert_eq!(first_offsets(&fixture, 0), [0]);
    fixture.ok("topic alter t --partitions 2");
    fixture.produce(1, 0..5);
    fixture.await_numbers(1, 0..5);
}

/// Serves a schema registry in which every schema is JSON. It reports each request, and responds
/// when the test drops the sender that it received.
fn gated_registry() -> (String, Receiver<oneshot::Sender<()>>) {
    let (requests, received) = mpsc::channel();
    let url = serve(Router::new().fallback(move || async move {
        let (release, released) = oneshot::channel();
        let _ = requests.send(release);
        let _ = released.await;
        r#"{"schema": "{}", "schemaType": "JSON"}"#
    }));
    (url, received)
}

#[test]
fn a_slow_exporter_continues_after_the_files_of_a_faster_one() {
    // The slow exporter replaces an open file, or creates a file that exists or was deleted.
    for (merge_below, deletes, files) in [
        ("1MiB", false, &[0, 12, 15][..]),
        ("0", false, &[0, 10, 12, 15]),
        ("0", true, &[12, 15]),
    ] {
        let fixture = Fixture::new(1);
        fixture.produce(0, 0..10);
        // A new column would close the open file.
        fixture.write("columns", r#"{"n": "integer", "_schema_id": "integer"}"#);
        let first = fixture.spawn(&format!(
            "{FOLLOW} --merge-below {merge_below} --schema columns"
        ));
        first.await_line("exported 10 records");
        drop(first);
        fixture.produce_lines(0, b"\0\0\0\0\x01{\"n\": 10}");
        fixture.produce(0, 11..20);

        let (gated, requests) = gated_registry();
        let mut slow = fixture.spawn(&format!("export t --out out --registry {gated}"));
        let release = requests.recv().unwrap();
        let (ungated, _) = gated_registry();
        for end in [12, 15] {
            fixture.ok(&format!(
                "export t --out out --registry {ungated} --to {end}"
            ));
        }
        if deletes {
            fixture.files(0)[..2]
                .iter()
                .try_for_each(fs::remove_file)
                .unwrap();
        }
        drop(release);
        assert!(slow.child.wait().unwrap().success());
        assert_eq!(first_offsets(&fixture, 0), files);
        assert_eq!(fixture.numbers(0), list(files[0] as i64..20));
    }
}

#[test]
fn concurrent_exporters_that_are_killed_neither_skip_nor_repeat() {
    let fixture = Fixture::new(1);
    let start = |size: &str| fixture.spawn(&format!("{FOLLOW} --merge-below {size}"));
    let mut exporters = [start("4KiB"), start("8KiB"), start("0")];
    for round in 0..15 {
        fixture.produce(0, round * 400..round * 400 + 200);
        fixture.await_numbers(0, 0..round * 400 + 200);
        fixture.produce(0, round * 400 + 200..(round + 1) * 400);
        exporters[round as usize % 3] = start("6KiB");
    }
    fixture.await_numbers(0, 0..6000);
    drop(exporters);
    assert_eq!(fixture.numbers(0), list(0..6000));
}

#[test]
fn files_close_at_their_size() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..60_000);
    fixture.ok("export t --out out --file-size 1KiB");
    assert_eq!(fixture.numbers(0), list(0..60_000));
    assert!(fixture.files(0).len() > 1);
}

#[test]
fn open_and_aborted_transactions_are_not_exported() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..1);
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(fixture.broker.grpc()).await.unwrap();
        let config = TransactionalProducerConfig::default();
        let mut producer = client
            .transactional_producer("writer", config)
            .await
            .unwrap();
        for (value, commits) in [(r#"{"n": -1}"#, false), (r#"{"n": 1}"#, true)] {
            let transaction = producer.begin().await.unwrap();
            transaction
                .send(Record::new("t").value(value))
                .await
                .unwrap();
            fixture.fails("export t --out out --timeout 1", "--skip-open-transactions");
            fixture.ok("export t --out out --skip-open-transactions");
            assert_eq!(fixture.numbers(0), [0]);
            match commits {
                true => transaction.commit().await.unwrap(),
                false => transaction.abort().await.unwrap(),
            }
        }
    });
    let _exporter = fixture.spawn(FOLLOW);
    fixture.await_numbers(0, 0..2);
}

#[test]
fn deleted_records_are_skipped_only_on_request() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..10);
    fixture.ok("export t --out out --to 3");
    fixture.ok("topic delete-records t --partition 0 --before 8 --yes");
    fixture.ok("export t --out out --to 3");
    fixture.fails("export t --out new --from 0", "--from earliest");
    fixture.ok("export t --out new");
    fixture.fails("export t --out out", "--skip-deleted");
    fixture.fails(FOLLOW, "--skip-deleted");
    let output = fixture.ok("export t --out out --skip-deleted");
    assert!(
        stderr(&output).contains("offsets 3 to 7"),
        "{}",
        stderr(&output)
    );
    assert_eq!(fixture.numbers(0), [0, 1, 2, 8, 9]);
}

#[test]
fn a_topic_that_was_created_again_is_not_mixed_with_the_old_one() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..2);
    fixture.ok("export t --out out");
    fixture.ok("topic delete t --yes");
    fixture.ok("topic create t --partitions 1");
    fixture.produce(0, 100..110);
    fixture.fails("export t --out out", "another --out");
    fs::remove_file(fixture.dir.path().join("out/t/_export.json")).unwrap();
    fixture.fails("export t --out out", "_export.json");
    assert_eq!(fixture.numbers(0), [0, 1]);
}

#[test]
fn a_corrupt_last_file_stops_the_export_until_it_is_deleted() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..10);
    fixture.ok("export t --out out");
    let file = &fixture.files(0)[0];
    for content in [&b""[..], b"not Parquet", b"PAR1\xff\xff\xff\x7fPAR1"] {
        fs::write(file, content).unwrap();
        fixture.fails("export t --out out", "move it elsewhere");
    }
    fs::remove_file(file).unwrap();
    fixture.ok("export t --out out");
    assert_eq!(fixture.numbers(0), list(0..10));
}

#[test]
fn a_server_that_ignores_conditional_writes_is_refused() {
    let fixture = Fixture::new(1);
    let accept_all = put(|| async { [("etag", "\"1\"")] });
    let endpoint = serve(Router::new().fallback(accept_all));
    let mut command = fixture.command("export t --out s3://bucket/lake");
    command.env("AWS_ENDPOINT_URL", endpoint);
    command.envs([("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]);
    let output = command.output().unwrap();
    let invalid = command.env("AWS_ENDPOINT_URL", "localhost:9").output();
    assert!(stderr(&invalid.unwrap()).contains("not a URL"));
    assert!(!output.status.success());
    assert!(
        stderr(&output).contains("If-None-Match"),
        "{}",
        stderr(&output)
    );
}

#[test]
fn a_topic_that_is_created_again_during_an_export_is_noticed() {
    let fixture = Fixture::new(2);
    fixture.produce(0, 0..1);
    fixture.ok("export t --out out");
    fixture.produce_lines(0, b"\0\0\0\0\x01{}");
    let (gated, requests) = gated_registry();
    let exporter = fixture.spawn(&format!("export t --out out --jobs 1 --registry {gated}"));
    let release = requests.recv().unwrap();
    fixture.ok("topic delete t --yes");
    fixture.ok("topic create t --partitions 2");
    fixture.produce(0, 100..110);
    fixture.produce(1, 100..110);
    drop(release);
    exporter.await_line("error:");
    assert!(fixture.files(1).is_empty());
}

#[test]
fn an_export_without_merging_adds_no_rows_to_an_open_file() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..10);
    fixture.spawn(FOLLOW).await_line("exported 10 records");
    fixture.produce(0, 10..20);
    let _exporter = fixture.spawn(&format!("{FOLLOW} --merge-below 0"));
    fixture.await_numbers(0, 0..20);
    assert_eq!(first_offsets(&fixture, 0), [0, 10]);
}
