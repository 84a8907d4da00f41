//! Ranges of times, the merge by time, and reads that an open transaction holds back.

use std::time::Duration;

use arrow_ipc::reader::StreamReader;
use quipu_client::{Client, Record, TransactionalProducerConfig};
use serde_json::{Value, json};

use crate::fixture::{Fixture, integers, stderr};

const START: i64 = 1_700_000_000;

/// Writes the records `{"n": N}` with the timestamp `N` seconds after [`START`].
fn produce(
    fixture: &Fixture,
    partition: u32,
    numbers: impl IntoIterator<Item = i64>,
    padding: usize,
) {
    let key = "k".repeat(padding);
    let line = |n| {
        format!(
            "{{\"key\":\"{key}\",\"value\":{},\"timestamp\":{}}}\n",
            json!({"n": n}),
            START + n
        )
    };
    let lines: String = numbers.into_iter().map(line).collect();
    let partition = format!("--partition={partition}");
    let arguments = ["produce", "t", "--format=json", &partition];
    fixture
        .broker
        .client_ok(&arguments, lines.as_bytes())
        .unwrap();
}

fn range(from: i64, to: i64) -> String {
    format!("--from @{} --to @{}", START + from, START + to)
}

/// Returns the numbers and the warnings.
fn consume(fixture: &Fixture, options: &str) -> (Vec<i64>, String) {
    let output = fixture.ok(&format!("consume t --format raw {options}"));
    let values = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
    let numbers = values.map(|it| it.unwrap()["n"].as_i64().unwrap());
    (numbers.collect(), stderr(&output))
}

#[test]
fn a_range_is_exact_unless_it_is_approximate() {
    let fixture = Fixture::new(1);
    produce(&fixture, 0, [0, 2, 4, 6, 1, 3, 5, 7, 8, 9], 0);
    let (middle, late) = (range(2, 5), range(6, 9));
    for (options, expected) in [
        (middle.clone(), &[2, 4, 3][..]),
        (format!("{middle} --exact-times --count 2"), &[2, 4]),
        (format!("{late} --merge-by-time"), &[6, 7, 8]),
        (range(8, 9), &[8]),
        (format!("{middle} --approximate-times"), &[2, 4]),
        (format!("{late} --approximate-times"), &[6, 1, 3, 5, 7, 8]),
    ] {
        let (numbers, warnings) = consume(&fixture, &options);
        assert_eq!((&numbers[..], &*warnings), (expected, ""), "{options}");
    }
    let stream = fixture.ok(&format!("consume t --format arrow {middle}"));
    let batches = StreamReader::try_new(&stream.stdout[..], None).unwrap();
    assert_eq!(
        integers(&batches.map(Result::unwrap).collect::<Vec<_>>(), "n"),
        [2, 4, 3]
    );
    for command in ["consume t", "export t --out reversed"] {
        let reversed = format!("{command} {}", range(5, 2));
        fixture.fails(&reversed, "--from is later than --to");
    }
}

#[test]
fn an_export_that_began_without_exact_times_keeps_its_mode() {
    let fixture = Fixture::new(1);
    produce(&fixture, 0, [0, 2, 4, 6, 1, 3, 7, 9], 0);
    let export = |range| format!("export t --out out {range}");
    fixture.ok(&format!("{} --approximate-times", export(range(2, 5))));
    assert_eq!(fixture.numbers(0), [2, 4]);
    assert!(stderr(&fixture.ok(&export(range(2, 9)))).contains("began without"));
    assert_eq!(fixture.numbers(0), [2, 4, 6, 1, 3, 7]);
    let exact = format!("{} --exact-times", export(range(2, 5)));
    fixture.fails(&exact, "began without");
}

#[test]
fn an_exact_export_keeps_its_range_and_adds_late_records() {
    let fixture = Fixture::new(1);
    produce(&fixture, 0, [0, 2, 6, 1, 3], 0);
    let export = format!("export t --out out {}", range(2, 5));
    assert!(!stderr(&fixture.ok(&export)).contains("warning"));
    assert_eq!(fixture.numbers(0), [2, 3]);
    produce(&fixture, 0, [9, 4], 0);
    let stored = "--from @2023-11-14T22:13:22.000Z --to @2023-11-14T22:13:25.000Z";
    fixture.fails("export t --out out", stored);
    for other in [range(2, 7), range(1, 5)] {
        fixture.fails(&format!("export t --out out {other}"), stored);
    }
    fixture.ok(&format!("export t --out out {stored}"));
    assert_eq!(fixture.numbers(0), [2, 3, 4]);
    // A relative --from is later in each run.
    produce(&fixture, 0, [2], 0);
    fixture.ok(&format!("export t --out out {}", range(3, 5)));
    assert_eq!(fixture.numbers(0), [2, 3, 4, 2]);
}

#[test]
fn a_late_record_at_the_end_of_a_long_partition_is_found() {
    let fixture = Fixture::new(1);
    produce(&fixture, 0, (0..8000).chain([3]), 0);
    assert_eq!(consume(&fixture, &range(2, 5)).0, [2, 3, 4, 3]);
    fixture.ok(&format!("export t --out out {}", range(2, 5)));
    assert_eq!(fixture.numbers(0), [2, 3, 4, 3]);
}

#[test]
fn only_a_new_export_fails_for_deleted_records_of_its_range() {
    let fixture = Fixture::new(1);
    produce(&fixture, 0, 0..6, 0);
    let export = |out| format!("export t --out {out} {}", range(2, 9));
    fixture.ok(&export("earlier"));
    fixture.ok("topic delete-records t --partition 0 --before 3 --yes");
    fixture.ok(&export("earlier"));
    fixture.fails(&export("out"), "--skip-deleted");
    fixture.ok(&format!("{} --skip-deleted", export("out")));
    assert_eq!(fixture.numbers(0), [3, 4, 5]);
}

#[test]
fn partitions_that_are_larger_than_their_queues_are_merged() {
    // Each partition has a share of 512 KiB, so the first three need several refills.
    let fixture = Fixture::new(64);
    for partition in 0..3 {
        let numbers = (0..900).filter(|n| n % 7 % 3 == i64::from(partition));
        produce(&fixture, partition, numbers, 6000);
    }
    produce(&fixture, 63, [900], 0);
    let merged = |options: &str| consume(&fixture, &format!("--merge-by-time {options}"));
    assert_eq!(merged(""), ((0..=900).collect(), String::new()));
    let exact = format!("{} --exact-times", range(10, 20));
    assert_eq!(merged(&exact), ((10..20).collect(), String::new()));
    assert_eq!(merged("--to 1").0, [0, 1, 2, 900]);
    produce(&fixture, 63, [5], 0);
    let (numbers, warnings) = merged(&format!(
        "--from @{} --count 3 --approximate-times",
        START + 899
    ));
    assert_eq!(numbers, [899, 900, 5]);
    assert!(
        warnings.contains("partition 63 are out of order at offset 1"),
        "{warnings}"
    );
}

#[test]
fn no_read_ends_at_an_open_transaction_unless_it_asks_to() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..2);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let client = runtime
        .block_on(Client::connect(fixture.broker.grpc()))
        .unwrap();
    let config = TransactionalProducerConfig {
        transaction_timeout: Duration::from_mins(15),
        ..TransactionalProducerConfig::default()
    };
    let producer = client.transactional_producer("stalled", config);
    let mut producer = runtime.block_on(producer).unwrap();
    let _open = runtime.block_on(async {
        let transaction = producer.begin().await.unwrap();
        transaction
            .send(Record::new("t").value("{}"))
            .await
            .unwrap();
        transaction
    });
    while fixture
        .ok("consume t --from -1 --isolation uncommitted")
        .stdout
        != b"0\t2\t-\t{}\n"
    {
        std::thread::sleep(Duration::from_millis(20));
    }
    for line in [
        "export t --out out",
        "consume t --format arrow",
        "consume t --merge-by-time",
        "consume t --group g",
        "consume t --last 1",
        "consume t --count 3",
        "consume t --to 3",
    ] {
        fixture.fails(&format!("{line} --timeout 2s"), "quipu txn list");
        fixture.ok(&format!("{line} --skip-open-transactions"));
    }
    for line in [
        "consume t --count 2",
        "consume t --to 2",
        "consume t --to @0",
        "export t --out two --to 2",
    ] {
        fixture.ok(line);
    }
}
