//! `quipu consume --format arrow`.

use std::{io::Read, process::Output};

use arrow_array::RecordBatch;
use arrow_ipc::reader::StreamReader;
use arrow_schema::ArrowError;

use crate::fixture::{Fixture, integers};

fn read(input: impl Read) -> Result<Vec<RecordBatch>, ArrowError> {
    StreamReader::try_new(input, None)?.collect()
}

fn numbers(output: &Output) -> Vec<i64> {
    integers(&read(&output.stdout[..]).unwrap(), "n")
}

#[test]
fn the_stream_contains_the_selected_range() {
    let fixture = Fixture::new(2);
    let consume = |options| numbers(&fixture.ok(&format!("consume t --format arrow {options}")));
    assert_eq!(consume(""), [0; 0]);
    fixture.produce(0, 0..10);
    fixture.produce(1, 100..110);
    assert_eq!(consume("").len(), 20);
    assert_eq!(consume("--partition 1 --from 2 --to 4"), [102, 103]);
    assert_eq!(consume("--partition 0 --from -3 --count 2"), [7, 8]);
    assert_eq!(consume("--from latest --log off"), [0; 0]);
    fixture.fails("consume t --format arrow --group g", "--from");
    fixture.fails("consume t --decode json", "--format arrow");
}

#[test]
fn follow_waits_for_a_schema_and_delivers_single_records() {
    let fixture = Fixture::new(1);
    let mut consumer = fixture.spawn("consume t --format arrow --follow");
    fixture.produce(0, 0..1);
    let mut reader = StreamReader::try_new(consumer.child.stdout.take().unwrap(), None).unwrap();
    for n in 0..3 {
        assert_eq!(integers(&[reader.next().unwrap().unwrap()], "n"), [n]);
        fixture.produce(0, n + 1..n + 2);
    }
}

#[test]
fn the_reader_of_an_incomplete_stream_fails() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..10);
    fixture.ok("topic delete-records t --partition 0 --before 5 --yes");
    let output = fixture.fails("consume t --format arrow --from 0", "offset");
    assert!(StreamReader::try_new(&output.stdout[..], None).is_ok());
    assert!(read(&output.stdout[..]).is_err());
}

#[test]
fn a_reader_that_stops_early_is_not_an_error() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..20_000);
    let mut consumer = fixture.spawn("consume t --format arrow");
    let reader = StreamReader::try_new(consumer.child.stdout.take().unwrap(), None);
    drop(reader.unwrap());
    assert!(consumer.child.wait().unwrap().success());
}

#[test]
fn a_stream_fails_at_a_value_that_its_sample_has_not_shown() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..6000);
    fixture.produce_lines(0, br#"{"n": 0.5}"#);
    fixture.produce(0, 0..6000);
    let output = fixture.fails("consume t --format arrow", r#"--schema: {"n":"float"}"#);
    assert!(read(&output.stdout[..]).is_err());
}
