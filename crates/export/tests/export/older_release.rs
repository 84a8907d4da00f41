//! An export that a release began continues with each record exactly once.

use std::fs::{self, File};

use arrow_array::{ArrayRef, cast::AsArray, types::TimestampMicrosecondType};
use parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use quipu_tests::{Launch, compatibility::unpack, scratch};

use crate::fixture::Fixture;

pub(crate) fn open(archive: &str) -> Fixture {
    let dir = scratch().unwrap();
    unpack(archive, dir.path()).unwrap();
    let broker = Launch::dev(&dir.path().join("data")).start().unwrap();
    Fixture { broker, dir }
}

/// Returns a column of each exported batch of a topic with one partition.
fn columns(fixture: &Fixture, topic: &str, name: &str) -> Vec<ArrayRef> {
    let mut files = fixture.files_in(format!("out/{topic}/partition=0"));
    files.retain(|path| path.extension().is_some_and(|it| it == "parquet"));
    let batches = files.iter().flat_map(|path| {
        let reader = ParquetRecordBatchReaderBuilder::try_new(File::open(path).unwrap());
        reader.unwrap().build().unwrap()
    });
    batches.map(|it| it.unwrap()[name].clone()).collect()
}

/// The topic has the numbers 0 to 29 in partition 0, and 100 to 109 in partition 1. The export
/// began at offset 5, and ended at the numbers 19 and 109.
fn continues_exactly_once(archive: &str) {
    let fixture = open(archive);
    assert!(fixture.numbers(0).into_iter().eq(5..20));
    let manifest = fixture.dir.path().join("out/t/_export.json");
    let original = fs::read(&manifest).unwrap();

    fixture.produce(1, 110..115);
    for _ in 0..2 {
        fixture.ok("export t --out out");
        assert!(fixture.numbers(0).into_iter().eq(5..30));
        assert!(fixture.numbers(1).into_iter().eq(105..115));
    }
    assert_eq!(fs::read(&manifest).unwrap(), original);
}

#[test]
fn an_export_continues_after_an_upgrade() {
    continues_exactly_once("bbb5521-stopped");
    continues_exactly_once("f3b5dd26-stopped");
    continues_exactly_once("23414e22-stopped");
    continues_exactly_once("1c47ca7c-stopped");
    continues_exactly_once("4bc64fd5-stopped");
}

#[test]
fn an_export_continues_after_a_crash_and_an_upgrade() {
    continues_exactly_once("bbb5521-killed");
    continues_exactly_once("f3b5dd26-killed");
    continues_exactly_once("23414e22-killed");
    continues_exactly_once("1c47ca7c-killed");
    continues_exactly_once("4bc64fd5-killed");
}

/// The export has two records with the same local time in Lima. The second has the note `NA`.
fn keeps_its_time_zone_and_its_null_markers(archive: &str) {
    let fixture = open(archive);
    fixture.write("row", r#"{"at": "2026-03-04 10:00:00", "note": "NA"}"#);
    fixture.ok("produce local row");
    fixture.ok("export local --out out");
    let times = columns(&fixture, "local", "at");
    let times = times
        .iter()
        .flat_map(|it| it.as_primitive::<TimestampMicrosecondType>());
    assert_eq!(Vec::from_iter(times), [Some(1_772_636_400_000_000); 3]);
    let notes = columns(&fixture, "local", "note");
    let notes = notes.iter().flat_map(|it| it.as_string::<i32>());
    assert_eq!(Vec::from_iter(notes), [Some("first"), None, None]);
}

#[test]
fn an_export_keeps_its_time_zone_and_its_null_markers() {
    keeps_its_time_zone_and_its_null_markers("1c47ca7c-stopped");
    keeps_its_time_zone_and_its_null_markers("4bc64fd5-stopped");
}

fn keeps_decoding(archive: &str) {
    let fixture = open(archive);
    fixture.write("row", r#"{"city": "Cusco"}"#);
    fixture.ok("produce visits row --encode");
    fixture.ok("export visits --out out");
    let cities = columns(&fixture, "visits", "city");
    let cities = cities.iter().flat_map(|it| it.as_string::<i32>());
    assert_eq!(Vec::from_iter(cities), ["Lima", "Puno", "Cusco"].map(Some));
}

#[test]
fn an_export_keeps_decoding_with_the_registry_of_its_cluster() {
    keeps_decoding("1c47ca7c-killed");
    keeps_decoding("4bc64fd5-killed");
}
