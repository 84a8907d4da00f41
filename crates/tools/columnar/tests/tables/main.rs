//! Tests the conversion of records to tables.

mod avro;
mod evolution;
mod growth;
mod json;
mod notation;
mod protobuf;

use arrow_array::{
    Array, RecordBatch,
    cast::AsArray,
    types::{
        Date32Type, Decimal128Type, Float64Type, Int32Type, Int64Type, TimestampMicrosecondType,
        TimestampMillisecondType,
    },
};
use arrow_schema::{DataType, TimeUnit};
use bytes::Bytes;
use quipu_columnar::{Decoder, Inference, Schema, TableBuilder};
use quipu_model::{
    Offset, TimestampMs,
    batch::{Record, RecordHeader},
};
use serde_json::{Map, Value, json};

fn record(value: &[u8]) -> Record {
    Record {
        offset: Offset::new(0),
        timestamp: TimestampMs::NONE,
        key: None,
        value: Some(Bytes::copy_from_slice(value)),
        headers: Vec::new(),
    }
}

fn infer(decoder: &Decoder, values: &[impl AsRef<[u8]>]) -> Schema {
    let mut inference = Inference::default();
    for value in values {
        let _ = inference.observe(decoder, value.as_ref());
    }
    inference.finish()
}

/// Converts values, and returns the rows with only the fields, `_rest`, `_value` and `_error`.
fn convert(decoder: &Decoder, schema: &Schema, values: &[impl AsRef<[u8]>]) -> Vec<Value> {
    fill(&mut TableBuilder::new(schema), decoder, values)
}

fn fill(table: &mut TableBuilder, decoder: &Decoder, values: &[impl AsRef<[u8]>]) -> Vec<Value> {
    for value in values {
        table.push(decoder, 0, &record(value.as_ref()));
    }
    let batch = table.finish();
    let fields: Vec<_> = (5..batch.num_columns() - 1).collect();
    rows(&batch.project(&fields).expect("the columns exist"))
}

/// Returns each row as an object that omits nulls.
fn rows(batch: &RecordBatch) -> Vec<Value> {
    let array = arrow_array::StructArray::from(batch.clone());
    (0..array.len()).map(|row| cell(&array, row)).collect()
}

fn cell(array: &dyn Array, row: usize) -> Value {
    if array.is_null(row) {
        return Value::Null;
    }
    match array.data_type() {
        DataType::Boolean => json!(array.as_boolean().value(row)),
        DataType::Int32 => json!(array.as_primitive::<Int32Type>().value(row)),
        DataType::Int64 => json!(array.as_primitive::<Int64Type>().value(row)),
        DataType::Float64 => match array.as_primitive::<Float64Type>().value(row) {
            number if number.is_finite() => json!(number),
            number => json!(number.to_string()),
        },
        DataType::Date32 => json!(array.as_primitive::<Date32Type>().value(row)),
        DataType::Timestamp(TimeUnit::Millisecond, _) => {
            json!(array.as_primitive::<TimestampMillisecondType>().value(row))
        }
        DataType::Timestamp(..) => {
            json!(array.as_primitive::<TimestampMicrosecondType>().value(row))
        }
        DataType::Decimal128(..) => {
            json!(array.as_primitive::<Decimal128Type>().value_as_string(row))
        }
        DataType::Utf8 => json!(array.as_string::<i32>().value(row)),
        DataType::Binary => json!(bytes(array.as_binary::<i32>().value(row))),
        DataType::List(_) => {
            let items = array.as_list::<i32>().value(row);
            (0..items.len()).map(|item| cell(&items, item)).collect()
        }
        DataType::Struct(fields) => {
            let columns = fields.iter().zip(array.as_struct().columns());
            let cells = columns.map(|(field, column)| (field.name().clone(), cell(column, row)));
            Value::Object(cells.filter(|(_, it)| !it.is_null()).collect::<Map<_, _>>())
        }
        other => panic!("unexpected type {other}"),
    }
}

fn bytes(value: &[u8]) -> String {
    value.escape_ascii().to_string()
}

#[test]
fn a_row_contains_every_part_of_its_record() {
    let header = |value: Option<&'static [u8]>| RecordHeader {
        key: Bytes::from_static(b"h"),
        value: value.map(Bytes::from_static),
    };
    let full = Record {
        offset: Offset::new(7),
        timestamp: TimestampMs::new(1234),
        key: Some(Bytes::from_static(b"k\xff")),
        headers: vec![header(Some(b"1")), header(None)],
        ..record(b"\x00\x01")
    };
    let tombstone = Record {
        value: None,
        ..record(b"")
    };
    let mut table = TableBuilder::new(&Schema::default());
    table.push(&Decoder::Raw, 3, &full);
    table.push(&Decoder::Json, 4, &tombstone);
    let expected = [
        json!({
            "_partition": 3, "_offset": 7, "_timestamp": 1234, "_key": r"k\xff",
            "_headers": [{"key": "h", "value": "1"}, {"key": "h"}], "_value": r"\x00\x01",
            "_tombstone": false,
        }),
        json!({"_partition": 4, "_offset": 0, "_headers": [], "_tombstone": true}),
    ];
    assert_eq!(rows(&table.finish()), expected);
}

#[test]
fn all_batches_of_a_builder_have_one_schema() {
    let value = br#"{"a": {"b": [1]}, "c": "text"}"#;
    let mut table = TableBuilder::new(&infer(&Decoder::Json, &[value]));
    let empty = table.finish();
    for _ in 0..2 {
        while !table.is_full() {
            table.push(&Decoder::Json, 0, &record(value));
        }
        let batch = table.finish();
        assert_eq!(batch.schema(), empty.schema());
        assert_eq!(cell(&batch["a"], batch.num_rows() - 1), json!({"b": [1]}));
        assert!(table.is_empty() && !table.is_full());
    }
}
