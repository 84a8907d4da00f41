//! A column holds all values of its field, in a directory and in a table.

use std::fs;

use arrow_array::{RecordBatch, cast::AsArray, types::Float64Type};

use crate::{
    fixture::{Fixture, integers, stderr},
    iceberg::table::Table,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Parquet,
    Iceberg,
}

pub(crate) const FORMATS: [Format; 2] = [Format::Parquet, Format::Iceberg];

impl Format {
    pub(crate) fn export(self, options: &str) -> String {
        format!("export t --out out --format {self:?} {options}").to_lowercase()
    }

    pub(crate) fn batches(self, fixture: &Fixture) -> Vec<RecordBatch> {
        match self {
            Self::Parquet => (0..2).flat_map(|it| fixture.batches(it)).collect(),
            Self::Iceberg => {
                let table = Table::of(fixture, "t");
                table.batches(table.current().unwrap())
            }
        }
    }

    /// Returns a sorted column of integers.
    pub(crate) fn column(self, fixture: &Fixture, name: &str) -> Vec<i64> {
        let mut numbers = integers(&self.batches(fixture), name);
        numbers.sort_unstable();
        numbers
    }
}

/// Returns the sum of the column `n`, which must have floats in all files.
pub(crate) fn total(batches: &[RecordBatch]) -> f64 {
    batches
        .iter()
        .flat_map(|it| it["n"].as_primitive::<Float64Type>())
        .flatten()
        .sum()
}

#[test]
fn a_fraction_widens_the_files_of_all_partitions() {
    for format in FORMATS {
        let fixture = Fixture::new(2);
        fixture.produce(0, 0..5);
        fixture.produce(1, 5..10);
        fixture.ok(&format.export(""));
        fixture.produce_lines(0, b"{\"n\": 0.5}\n{\"n\": 1, \"m\": 7}");
        fixture.ok(&format.export("--partition 0"));
        assert_eq!(total(&format.batches(&fixture)), 46.5);
        assert_eq!(format.column(&fixture, "m"), [7]);
    }
}

#[test]
fn a_rewrite_that_was_killed_continues() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..5);
    fixture.ok("export t --out out");
    let narrow = fs::read(&fixture.files(0)[0]).unwrap();
    fixture.ok("export t --out out --column n=float");
    fs::write(&fixture.files(0)[0], narrow).unwrap();
    fixture.ok("export t --out out");
    assert_eq!(total(&fixture.batches(0)), 10.0);
}

#[test]
fn large_integers_and_a_fraction_become_decimals() {
    for format in FORMATS {
        let fixture = Fixture::new(1);
        for line in [r#"{"n": 9007199254740993}"#, r#"{"n": 0.5}"#] {
            fixture.produce_lines(0, line.as_bytes());
            fixture.ok(&format.export(""));
        }
        let units = |it: &RecordBatch| {
            it["n"]
                .as_primitive::<arrow_array::types::Decimal128Type>()
                .value(0)
        };
        let sum: i128 = format.batches(&fixture).iter().map(units).sum();
        assert_eq!(sum, 90_071_992_547_409_935 * 10_i128.pow(17));
    }
}

#[test]
fn a_value_without_a_wider_type_names_the_command_that_continues() {
    for format in FORMATS {
        let fixture = Fixture::new(1);
        fixture.produce_lines(0, b"{\"n\": 9}\n{\"n\": \"n/a\"}\n{\"n\": 10}");
        fixture.follows_advice(
            &format.export(""),
            "at offset 1, the field \"n\" has a text",
        );
        fixture.produce_lines(0, b"{\"n\": true}");
        fixture.ok(&format.export(""));
        assert_eq!(format.column(&fixture, "n"), [9, 10]);
        assert_eq!(format.column(&fixture, "_offset"), [0, 1, 2, 3]);
    }
}

#[test]
fn a_column_that_is_pinned_without_a_type_widens_for_numbers() {
    for format in FORMATS {
        let fixture = Fixture::new(1);
        fixture.produce_lines(0, b"{\"n\": 1}\n{\"n\": 2}\n{\"n\": \"n/a\"}");
        fixture.follows_advice(&format.export(""), "--column n`");
        fixture.produce_lines(0, b"{\"n\": 2.5}\n{\"n\": [1]}\n{\"n\": 3.5}");
        let printed = stderr(&fixture.ok(&format.export("")));
        assert!(!printed.contains("stay in _rest"), "{printed}");
        assert_eq!(total(&format.batches(&fixture)), 9.0);
    }
}

#[test]
fn another_type_for_a_pinned_column_warns_about_the_earlier_values() {
    for format in FORMATS {
        let fixture = Fixture::new(1);
        fixture.produce_lines(0, b"{\"n\": 1}\n{\"n\": 2.5}");
        fixture.ok(&format.export("--column n=integer"));
        let printed = stderr(&fixture.ok(&format.export("--column n=float")));
        assert!(printed.contains("stay in _rest"), "{printed}");
        assert_eq!(total(&format.batches(&fixture)), 1.0);
    }
}

#[test]
fn an_omitted_field_stays_omitted() {
    for format in FORMATS {
        let fixture = Fixture::new(1);
        for options in ["--omit email --omit buyer.email", ""] {
            fixture.produce_lines(0, b"{\"n\": 1, \"email\": \"secret\", \"buyer\": {\"email\": \"secret\"}}\n{\"email\": \"secret\"");
            fixture.ok(&format.export(options));
        }
        let batches = format.batches(&fixture);
        assert!(!format!("{batches:?}").contains("secret"));
        assert!(
            batches
                .iter()
                .all(|it| it["_value"].null_count() == it.num_rows()
                    && it.column_by_name("email").is_none())
        );
        assert_eq!(format.column(&fixture, "n"), [1, 1]);
    }
}

#[test]
fn a_name_that_no_record_has_causes_a_warning() {
    let fixture = Fixture::new(1);
    let line = r#"{"price": 1, "email": "a", "buyers": [{"email": "b", "id": 1}]}"#;
    fixture.produce_lines(0, line.as_bytes());
    let export = |options: &str| stderr(&fixture.ok(&format!("export t {options}")));
    let right = "--omit email --omit buyers.email --omit _key --column price=float";
    for _ in 0..2 {
        let printed = export(&format!("--out right {right}"));
        assert!(!printed.contains("warning"), "{printed}");
    }
    for place in ["new", "right"] {
        let printed = export(&format!("--out {place} --omit emial --column prize=float"));
        for (field, option) in [("\"emial\"", "--omit"), ("\"prize\"", "--column")] {
            let warns = |it: &str| it.contains(field) && it.contains(option);
            assert!(printed.lines().any(warns), "{printed}");
        }
    }
}
