//! An export stops if it is not complete, and stores each gap that the user accepts.

use std::{fs, ops::Range};

use serde_json::{Value, json};

use crate::{
    columns::{FORMATS, Format},
    fixture::{Fixture, stderr},
    iceberg::table::Table,
};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;
/// A midnight.
const START_MS: i64 = 20_000 * DAY_MS;

fn list(numbers: Range<i64>) -> Vec<i64> {
    numbers.collect()
}

/// Returns the cause and the range of each stored gap.
fn gaps(fixture: &Fixture, format: Format) -> Value {
    let text = match format {
        Format::Parquet => {
            fs::read_to_string(fixture.dir.path().join("out/t/_export.json")).unwrap()
        }
        Format::Iceberg => Table::of(fixture, "t").metadata["properties"]["quipu.export"]
            .as_str()
            .unwrap()
            .to_owned(),
    };
    let manifest: Value = serde_json::from_str(&text).unwrap();
    let gaps = manifest["history"]["gaps"].as_array().unwrap().iter();
    gaps.map(|it| json!([it["cause"], it["from"], it["to"]]))
        .collect()
}

/// Writes the records `{"n": N}` with the timestamp `N` times `step_ms` after [`START_MS`].
fn produce_timed(
    fixture: &Fixture,
    partition: u32,
    numbers: impl IntoIterator<Item = i64>,
    step_ms: i64,
) {
    let line = |n| {
        format!(
            "{}\n",
            json!({"value": {"n": n}, "timestamp": START_MS + n * step_ms})
        )
    };
    fixture.write("input", &String::from_iter(numbers.into_iter().map(line)));
    fixture.ok("topic alter t --config retention.ms=-1");
    fixture.ok(&format!(
        "produce t input --format json --partition {partition}"
    ));
}

#[test]
fn an_accepted_gap_is_stored_and_allows_no_later_one() {
    for format in FORMATS {
        let fixture = Fixture::new(1);
        fixture.produce(0, 0..10);
        fixture.ok(&format.export("--to 3"));
        fixture.ok("topic delete-records t --partition 0 --before 8 --yes");
        fixture.follows_advice(&format.export(""), "offsets 3 to 7 were deleted");
        assert_eq!(gaps(&fixture, format), json!([["deleted", 3, 8]]));
        fixture.produce(0, 10..12);
        fixture.ok("topic delete-records t --partition 0 --before 11 --yes");
        fixture.fails(&format.export(""), "offsets 10 to 10");
        assert_eq!(format.column(&fixture, "n"), [0, 1, 2, 8, 9]);
    }
}

#[test]
fn records_that_expire_before_the_first_row_are_no_gap_unless_they_came_later() {
    for format in FORMATS {
        let fixture = Fixture::new(2);
        (0..2).for_each(|it| fixture.produce(it, 0..5));
        fixture.ok(&format.export("--to 0"));
        fixture.produce(1, 5..9);
        fixture.ok("topic delete-records t --partition 0 --before 3 --yes");
        fixture.ok("topic delete-records t --partition 1 --before 7 --yes");
        fixture.fails(&format.export(""), "partition 1");
        assert_eq!(
            (format.column(&fixture, "n"), gaps(&fixture, format)),
            (vec![3, 4], json!([]))
        );
    }
}

#[test]
fn a_missing_file_stops_the_export() {
    for format in FORMATS {
        let fixture = Fixture::new(1);
        let mut second = None;
        for start in [0, 10, 20] {
            fixture.produce(0, start..start + 10);
            fixture.ok(&format.export(""));
            second = second.or((start == 10).then(|| match format {
                Format::Parquet => fixture.files(0).remove(1),
                Format::Iceberg => {
                    let table = Table::of(&fixture, "t");
                    table.path(&table.files(table.current().unwrap()).pop().unwrap()["file_path"])
                }
            }));
        }
        fs::remove_file(second.unwrap()).unwrap();
        fixture.ok("topic delete-records t --partition 0 --before 15 --yes");
        fixture.follows_advice(&format.export(""), "restore");
        fixture.ok(&format.export(""));
        let (cause, end) = match format {
            Format::Parquet => ("deleted", 15),
            Format::Iceberg => ("missing_file", 20),
        };
        assert_eq!(
            format.column(&fixture, "n"),
            [list(0..10), list(end..30)].concat()
        );
        assert_eq!(gaps(&fixture, format), json!([[cause, 10, end]]));
    }
}

#[test]
fn an_export_continues_with_a_topic_that_was_created_again_or_restored() {
    // The second topic has the first six records too, as a restored one has.
    for (format, common) in FORMATS.into_iter().flat_map(|it| [(it, 0), (it, 6)]) {
        let fixture = Fixture::new(1);
        produce_timed(&fixture, 0, 0..10, 1);
        fixture.ok(&format.export(""));
        fixture.ok("topic delete t --yes");
        fixture.ok("topic create t --partitions 2");
        produce_timed(&fixture, 0, (0..common).chain(10..25), 1);
        fixture.fails(&format.export("--skip-deleted"), "--resume");
        fixture.ok(&format.export("--resume"));
        produce_timed(&fixture, 0, 25..30, 1);
        fixture.ok(&format.export(""));
        assert_eq!(format.column(&fixture, "n"), list(0..30));
        assert_eq!(format.column(&fixture, "_offset"), list(0..30));
        assert_eq!(gaps(&fixture, format), json!([["other_topic", 10, 10]]));
    }
}

#[test]
fn a_table_that_lacks_a_file_continues_with_another_topic() {
    // A restored topic has the rows of the first file, and two of the missing one.
    for common in [0, 7] {
        let (fixture, format) = (Fixture::new(1), Format::Iceberg);
        for start in [0, 5] {
            produce_timed(&fixture, 0, start..start + 5, 1);
            fixture.ok(&format.export(""));
        }
        let table = Table::of(&fixture, "t");
        let newest = table.files(table.current().unwrap()).pop().unwrap();
        fs::remove_file(table.path(&newest["file_path"])).unwrap();
        fixture.ok("topic delete t --yes");
        fixture.ok("topic create t --partitions 1");
        produce_timed(&fixture, 0, (0..common).chain(10..25), 1);
        fixture.fails(&format.export(""), "--resume");
        fixture.ok(&format.export("--resume"));
        assert_eq!(
            format.column(&fixture, "n"),
            [list(0..common.max(5)), list(10..25)].concat()
        );
        assert_eq!(
            gaps(&fixture, format),
            json!([["other_topic", 10, 10], ["missing_file", 5, 10]])
        );
    }
}

#[test]
fn a_backfill_adds_each_older_record_once() {
    let second = |n: i64| format!("@{}", START_MS / 1000 + n);
    for format in FORMATS {
        for [first, earlier] in [["6".to_owned(), "3".to_owned()], [second(6), second(3)]] {
            let fixture = Fixture::new(1);
            // Two records are late.
            produce_timed(&fixture, 0, [0, 2, 3, 5, 6, 7, 4, 8, 1, 9], 1000);
            fixture.ok(&format.export(&format!("--from {first}")));
            fixture.fails(&format.export(&format!("--from {earlier}")), "--backfill");
            for _ in 0..2 {
                fixture.ok(&format.export(&format!("--from {earlier} --backfill")));
                assert_eq!(format.column(&fixture, "n").len(), 7);
            }
            fixture.ok(&format.export("--from earliest --backfill"));
            produce_timed(&fixture, 0, [-1, 10], 1000);
            fixture.ok(&format.export(""));
            assert_eq!(format.column(&fixture, "n"), list(-1..11));
        }
    }
}

#[test]
fn each_day_of_a_table_has_its_own_file() {
    let fixture = Fixture::new(2);
    (0..2).for_each(|it| produce_timed(&fixture, it, 0..1000, DAY_MS / 100));
    fixture.ok(&Format::Iceberg.export(""));
    let batches = Format::Iceberg.batches(&fixture);
    assert_eq!(batches.len(), 10);
    for batch in batches {
        let numbers = crate::fixture::integers(&[batch], "n");
        assert!(numbers.len() == 200 && numbers.iter().all(|it| it / 100 == numbers[0] / 100));
    }
}

#[test]
fn a_table_that_shares_its_place_is_reported_and_not_swept() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..1);
    fixture.ok(&Format::Iceberg.export(""));
    let other = "out/t/data/00000-0-71756970-other.parquet";
    fixture.write("out/t/metadata/00001-other.metadata.json", "{}");
    fixture.write(other, "");
    let file = fs::File::open(fixture.dir.path().join(other)).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    fixture.produce(0, 1..2);
    assert!(stderr(&fixture.ok(&Format::Iceberg.export(""))).contains("shares its location"));
    assert!(fixture.dir.path().join(other).exists());
}
