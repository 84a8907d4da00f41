//! Times, numbers and missing values as ordinary files have them.

use chrono::DateTime;
use quipu_columnar::{Decoder, Inference, Notation, TableBuilder, Zone};
use serde_json::{Value, json};

use super::{convert, fill};

/// Returns the inferred type of a field with these values, the rows, and whether UTC was assumed.
fn read(notation: Value, cells: &[Value]) -> (Value, Vec<Value>, bool) {
    let notation: Notation = serde_json::from_value(notation).expect("it is a notation");
    let values: Vec<_> = cells
        .iter()
        .map(|it| json!({"x": it}).to_string())
        .collect();
    let mut inference = Inference::new(true).with_notation(&notation);
    for value in &values {
        inference
            .observe(&Decoder::Json, value.as_bytes())
            .expect("it is JSON");
    }
    let schema = inference.finish();
    let mut table = TableBuilder::new(&schema).with_notation(&notation);
    let rows = fill(&mut table, &Decoder::Json, &values);
    (json!(schema)["x"].take(), rows, table.has_assumed_utc())
}

fn declared(column: &str, text: &str) -> Value {
    let schema = serde_json::from_value(json!({"x": column})).expect("it is a type");
    convert(&Decoder::Json, &schema, &[json!({"x": text}).to_string()])[0]["x"].clone()
}

fn micros(time: &str) -> i64 {
    DateTime::parse_from_rfc3339(time)
        .expect("it is a time")
        .timestamp_micros()
}

#[test]
fn a_time_without_a_zone_is_in_the_given_zone_or_in_utc() {
    for (text, local, berlin) in [
        ("2026-03-04 10:00:00", "2026-03-04T10:00:00", "+01:00"),
        ("2026-07-04T10:00:00.25", "2026-07-04T10:00:00.25", "+02:00"),
        ("2026-03-04T10:00", "2026-03-04T10:00:00", "+01:00"),
        ("2026/3/4 9:05", "2026-03-04T09:05:00", "+01:00"),
        ("1969/07/20 20:17:40", "1969-07-20T20:17:40", "+01:00"),
        ("9999-12-31 23:59:59", "9999-12-31T23:59:59", "+01:00"),
    ] {
        for (zone, offset) in [
            (None, "Z"),
            (Some("UTC"), "Z"),
            (Some("-0330"), "-03:30"),
            (Some("Europe/Berlin"), berlin),
        ] {
            let rows = vec![json!({"x": micros(&format!("{local}{offset}"))})];
            let found = read(json!({"time_zone": zone}), &[json!(text)]);
            assert_eq!(found, (json!("timestamp"), rows, zone.is_none()), "{text}");
        }
    }
}

#[test]
fn a_zone_applies_after_the_year_9999() {
    let cells = [json!("+10000-01-01 00:00:00")];
    let (_, rows, _) = read(json!({"time_zone": "Europe/Berlin"}), &cells);
    assert_eq!(rows, [json!({"x": micros("9999-12-31T23:00:00Z")})]);
}

#[test]
fn a_time_keeps_its_own_zone() {
    let cells = [
        "2026-03-04T10:00:00Z",
        "2026-03-04 10:00:00 UTC",
        "2026-03-04T05:00-05:00",
        "2026/03/04 11:00:00 +0100",
    ];
    for zone in [None, Some("Asia/Tokyo")] {
        let rows = vec![json!({"x": micros(cells[0])}); cells.len()];
        let found = read(json!({"time_zone": zone}), &cells.map(Value::from));
        assert_eq!(found, (json!("timestamp"), rows, false));
    }
}

#[test]
fn a_time_that_the_clocks_repeat_or_skip_stays_in_the_rest() {
    for (text, time) in [
        ("2026-10-25 02:30:00", "2026-10-25T00:30:00Z"),
        ("2026-03-29 02:30:00", "2026-03-29T01:30:00Z"),
    ] {
        let (_, rows, _) = read(json!({"time_zone": "Europe/Berlin"}), &[json!(text)]);
        let rest = json!({"x": text}).to_string();
        assert_eq!(rows, [json!({"x": micros(time), "_rest": rest})]);
    }
}

#[test]
fn a_date_among_times_is_midnight() {
    let cells = [json!("2026/03/04"), json!("2026/03/04 01:00")];
    assert_eq!(read(json!({}), &cells[..1]).0, "date");
    let (_, rows, _) = read(json!({"time_zone": "+01"}), &cells);
    assert_eq!(rows[0], json!({"x": micros("2026-03-03T23:00:00Z")}));
}

#[test]
fn a_text_with_an_unclear_time_is_not_guessed() {
    for text in [
        "04-03-26",
        "04/03/26 10:00",
        "04/03/2026 10:00:00",
        "2026-03-04 10:00:00 PM",
        "2026-03-04 10:00:00 CST",
        "2026-03-04 10:00-11:00",
        "2026-02-30 10:00:00",
        "2026-03-04T",
        "10:00:00",
    ] {
        assert_eq!(read(json!({}), &[json!(text)]).0, "string", "{text}");
        assert_eq!(declared("timestamp", text), Value::Null, "{text}");
        assert_eq!(declared("date", text), Value::Null, "{text}");
    }
}

#[test]
fn each_spelling_of_a_zone_gives_the_same_zone() {
    for (text, name) in [
        ("europe/berlin", "Europe/Berlin"),
        ("+0530", "+05:30"),
        ("utc", "UTC"),
        ("+00:00", "UTC"),
    ] {
        let zone: Zone = text.parse().unwrap();
        assert_eq!(zone.to_string(), name);
        assert_eq!(zone.is_utc(), name == "UTC");
        assert_eq!(name.parse(), Ok(zone));
    }
    for text in ["", "Berlin", "+25:00", "Etc/Unknown"] {
        assert!(text.parse::<Zone>().is_err(), "{text}");
    }
}

#[test]
fn a_null_marker_is_null_and_leaves_the_type_to_the_other_values() {
    for (cell, column, row) in [
        (json!("7"), json!("integer"), json!({"x": 7})),
        (json!(0.5), json!("float"), json!({"x": 0.5})),
        (json!("1970-01-02"), json!("date"), json!({"x": 1})),
        (json!("na"), json!("string"), json!({"x": "na"})),
        (json!("NA"), json!("string"), json!({})),
        (
            json!(["NA", 1]),
            json!(["integer"]),
            json!({"x": [null, 1]}),
        ),
    ] {
        let cells = [json!("NA"), cell, json!("-999")];
        let found = read(json!({"null_markers": ["NA", "-999"]}), &cells);
        assert_eq!(found, (column, vec![json!({}), row, json!({})], false));
    }
    assert_eq!(read(json!({}), &[json!("NA"), json!("7")]).0, "string");
}

#[test]
fn a_number_can_begin_with_its_point() {
    let (column, rows, _) = read(json!({}), &[".301", "-.5", ".000", "1"].map(Value::from));
    assert_eq!(column, "float");
    assert_eq!(rows, [0.301, -0.5, 0.0, 1.0].map(|it| json!({"x": it})));
    assert_eq!(declared("decimal(4,3)", "-.301"), "-0.301");
    assert_eq!(declared("decimal(4,3)", ".000"), "0.000");
    for text in [".", "-.", ".e5", ".7z", "..1"] {
        assert_eq!(read(json!({}), &[json!(text)]).0, "string", "{text}");
        assert_eq!(declared("decimal(4,3)", text), Value::Null, "{text}");
    }
}
