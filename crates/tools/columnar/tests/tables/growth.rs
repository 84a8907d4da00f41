//! Columns follow the values of plain JSON.
#![allow(clippy::unwrap_used, reason = "the schemas of the tests are valid")]

use std::sync::Arc;

use arrow_array::{ArrayRef, StructArray};
use arrow_schema::DataType;
use proptest::prelude::*;
use quipu_columnar::{Decoder, Growth, Notation, Pushed, Schema, TableBuilder, convert};
use serde_json::{Value, json};

use super::{cell, fill, infer, record};

fn builder(schema: &Schema) -> TableBuilder {
    TableBuilder::new(schema).with_growth(Growth::Columns)
}

/// Follows the values as an export does. Returns the rows in the last schema, or what has stopped
/// it.
fn export(schema: &mut Schema, values: &[&str]) -> Result<Vec<Value>, String> {
    let (notation, mut stored) = (Notation::default(), Vec::<ArrayRef>::new());
    for value in values {
        let mut table = builder(schema);
        while let Pushed::NeedsColumns(need) =
            table.push(&Decoder::Json, 0, &record(value.as_bytes()))
        {
            let before = schema.clone();
            schema
                .follow(&need, &notation, false)
                .map_err(|it| it.field)?;
            assert!(table.is_empty() && *schema != before);
            table = builder(schema);
        }
        let batch = table.finish();
        let fields: Vec<_> = (5..batch.num_columns() - 1).collect();
        stored.push(Arc::new(StructArray::from(batch.project(&fields).unwrap())));
    }
    let wanted: DataType = stored.last().unwrap().data_type().clone();
    let row = |it| {
        Ok(cell(
            &convert(it, &wanted, &notation).map_err(|it| it.column)?,
            0,
        ))
    };
    stored.iter().map(row).collect()
}

#[test]
fn a_value_widens_its_column() {
    for (first, second, column, expected) in [
        ("10", "9.5", json!("float"), json!([10.0, 9.5])),
        ("null", "7", json!("integer"), json!([null, 7])),
        ("[]", "[1]", json!(["integer"]), json!([[], [1]])),
        (
            "[1]",
            "[2,0.5]",
            json!(["float"]),
            json!([[1.0], [2.0, 0.5]]),
        ),
        (
            r#"{"a":1}"#,
            r#"{"a":0.5,"b":"x"}"#,
            json!({"a": "float", "b": "string"}),
            json!([{"a": 1.0}, {"a": 0.5, "b": "x"}]),
        ),
        (
            "1",
            "18446744073709551615",
            json!("decimal(38,0)"),
            json!(["1", "18446744073709551615"]),
        ),
        (
            "0.5",
            "9007199254740993",
            json!("decimal(38,18)"),
            json!([
                "0.500000000000000000",
                "9007199254740993.000000000000000000"
            ]),
        ),
    ] {
        let values = [first, second].map(|it| format!(r#"{{"x":{it}}}"#));
        let mut schema = infer(&Decoder::Json, &values[..1]);
        let rows = export(&mut schema, &[&values[0], &values[1]]).unwrap();
        assert_eq!(json!(schema)["x"], column);
        assert_eq!(
            Value::from_iter(rows.iter().map(|it| it["x"].clone())),
            expected
        );
    }
}

#[test]
fn a_stored_integer_is_never_rounded() {
    let values = [r#"{"x":9007199254740993}"#, r#"{"x":0.5}"#];
    let earlier = infer(&Decoder::Json, &values[..1]);
    let mut schema = earlier.clone();
    assert_eq!(export(&mut schema, &values), Err("x".to_owned()));
    assert!(schema.keep_digits(&schema.changes_since(&earlier)[0]));
    assert_eq!(
        export(&mut schema, &values).unwrap()[0]["x"],
        "9007199254740993.000000000000000000"
    );
}

#[test]
fn a_value_without_a_wider_type_stops_until_its_column_is_pinned() {
    let values = [r#"{"o":{"x":9,"y":1}}"#, r#"{"o":{"x":"n/a","y":0.5}}"#];
    let mut schema = infer(&Decoder::Json, &values);
    assert_eq!(export(&mut schema, &values), Err("o.x".to_owned()));
    assert!(schema.pin("o.z").is_err() && schema.pin("o.x=int").is_err());
    schema.pin("o.x").unwrap();
    let rows = export(&mut schema, &values).unwrap();
    assert_eq!(
        (&rows[1]["o"], &rows[1]["_rest"]),
        (&json!({"y": 0.5}), &json!(r#"{"o":{"x":"n/a"}}"#))
    );
}

#[test]
fn an_omitted_field_is_in_no_column() {
    let mut schema: Schema = serde_json::from_str(r#"{"j": "json"}"#).unwrap();
    schema
        .rules
        .omitted
        .extend(["a", "l.b", "j.c"].map(String::from));
    let values = [
        r#"{"a":"secret","l":[{"b":"secret","n":1}],"j":{"c":"secret"}}"#,
        r#"{"a":"secret""#,
    ];
    let rows = export(&mut schema, &values).unwrap();
    assert_eq!(rows[0], json!({"l": [{"n": 1}], "j": "{}"}));
    assert!(rows[1].as_object().unwrap().keys().eq(["_error"]));
}

#[test]
fn the_json_of_connect_has_the_types_of_its_schema() {
    let schema = json!({"type": "struct", "fields": [
        {"field": "price", "type": "bytes", "name": "org.apache.kafka.connect.data.Decimal",
         "parameters": {"scale": "2", "connect.decimal.precision": "9"}},
        {"field": "day", "type": "int32", "name": "io.debezium.time.Date"},
        {"field": "note", "type": "string", "optional": true},
    ]});
    let payload = json!({"price": "+y4=", "day": 31, "note": null});
    let values = [
        json!({"schema": schema, "payload": payload}),
        json!({"schema": null, "payload": null}),
    ]
    .map(|it| it.to_string());
    let inferred = infer(&Decoder::Json, &values);
    assert_eq!(
        json!(inferred),
        json!({"price": "decimal(9,2)", "day": "date", "note": "string"})
    );
    let rows = fill(&mut builder(&inferred), &Decoder::Json, &values);
    assert_eq!(rows, [json!({"price": "-12.34", "day": 31}), json!({})]);
}

proptest! {
    #[test]
    fn no_value_goes_to_the_rest(objects in super::json::objects(), sampled in 0..3_usize) {
        let values: Vec<_> = objects.iter().map(Value::to_string).collect();
        let mut schema = infer(&Decoder::Json, &values[..sampled.min(values.len())]);
        let rows = export(&mut schema, &Vec::from_iter(values.iter().map(String::as_str)));
        for row in rows.unwrap_or_default() {
            prop_assert!(row["_rest"].is_null() && row["_error"].is_null(), "{row}");
        }
    }
}
