//! The decoding of Avro. The bytes follow the binary encoding of the Avro specification.
#![allow(clippy::unwrap_used, reason = "the schemas of the tests are valid")]

use std::{collections::HashMap, sync::Arc};

use proptest::prelude::*;
use quipu_columnar::{AvroSchema, Decoder, RegisteredSchema, SchemaId};
use serde_json::{Value, json};

use super::{bytes, convert, infer};

fn record(name: &str, fields: &[(&str, Value)]) -> Value {
    let fields = fields.iter();
    let fields = fields.map(|(name, field)| json!({"name": name, "type": field}));
    json!({"type": "record", "name": name, "fields": fields.collect::<Value>()})
}

fn parse(schema: &Value) -> Arc<AvroSchema> {
    Arc::new(AvroSchema::parse(&schema.to_string(), &[]).unwrap())
}

/// A recursive type with a list of values that take no bytes.
fn tree() -> Decoder {
    let fields = [
        ("nulls", json!({"type": "array", "items": "null"})),
        ("child", json!(["null", "Tree"])),
    ];
    Decoder::Avro(parse(&record("Tree", &fields)))
}

#[test]
fn logical_types_become_typed_columns() {
    let decimal = json!({"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2});
    let money = record("Money", &[("amount", decimal)]);
    let fields = [
        (
            "at",
            json!({"type": "long", "logicalType": "timestamp-millis"}),
        ),
        ("day", json!({"type": "int", "logicalType": "date"})),
        ("price", money),
        ("refunds", json!({"type": "array", "items": "Money"})),
        ("note", json!(["null", "string"])),
        (
            "state",
            json!({"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]}),
        ),
        ("labels", json!({"type": "map", "values": "int"})),
        ("blob", json!("bytes")),
        ("ratio", json!("double")),
    ];
    let decoder = Decoder::Avro(parse(&record("shop.Order", &fields)));
    let parts: [&[u8]; 9] = [
        &[10],
        &[62],
        &[4, 0x04, 0xd2],
        &[2, 2, 0xfb, 0],
        &[2, 4, b'h', b'i'],
        &[2],
        &[4, 2, b'b', 4, 2, b'a', 2, 0],
        &[2, 0xff],
        &f64::NEG_INFINITY.to_le_bytes(),
    ];
    let values = [parts.concat()];
    let schema = infer(&decoder, &values);
    let money = json!({"amount": "decimal(9,2)"});
    let types = json!({
        "at": "timestamp", "day": "date", "price": money, "refunds": [money], "note": "string",
        "state": "string", "labels": "json", "blob": "bytes", "ratio": "float",
    });
    assert_eq!(json!(schema), types);
    let row = json!({
        "at": 5000, "day": 31, "price": {"amount": "12.34"}, "refunds": [{"amount": "-0.05"}],
        "note": "hi", "state": "PAID", "labels": r#"{"a":1,"b":2}"#, "blob": r"\xff",
        "ratio": "-inf",
    });
    assert_eq!(convert(&decoder, &schema, &values), [row]);
}

#[test]
fn each_value_is_decoded_with_the_schema_that_it_names() {
    let first = record("User", &[("id", json!("int"))]);
    let second = record("User", &[("name", json!("string")), ("id", json!("long"))]);
    let values: [&[u8]; 5] = [
        b"\0\0\0\0\x01\x02",
        b"\0\0\0\0\x02\x02a\x04",
        b"\0\0\0\0\x03{\"id\": 3}",
        b"\0\0\0\0\x04data",
        b"{\"id\": 5}",
    ];
    let schemas = [
        RegisteredSchema::Avro(parse(&first)),
        RegisteredSchema::Avro(parse(&second)),
        RegisteredSchema::Json(Arc::default()),
        RegisteredSchema::Unusable("which is unusable".into()),
    ];
    let ids = values.iter().filter_map(|value| SchemaId::split(value));
    let decoder = Decoder::Confluent(HashMap::from_iter(ids.map(|(id, _)| id).zip(schemas)));
    let error = "the value refers to schema 4, which is unusable";
    let expected = [
        json!({"id": 1, "_record_type": "User", "_schema_id": 1}),
        json!({"id": 2, "name": "a", "_record_type": "User", "_schema_id": 2}),
        json!({"id": 3, "_schema_id": 3}),
        json!({"_value": bytes(values[3]), "_error": error}),
        json!({"id": 5}),
    ];
    assert_eq!(
        convert(&decoder, &infer(&decoder, &values), &values),
        expected
    );
    let later_field = convert(&decoder, &infer(&decoder, &values[..1]), &values[1..2]);
    assert_eq!(
        later_field,
        [json!({"id": 2, "_rest": r#"{"name":"a"}"#, "_record_type": "User", "_schema_id": 2})]
    );
}

#[test]
fn a_union_of_referenced_records_has_the_columns_of_all() {
    let references = [
        record("shop.Paid", &[("cents", json!("long"))]).to_string(),
        record("shop.Sent", &[("city", json!("string"))]).to_string(),
    ];
    let schema = AvroSchema::parse(r#"["shop.Paid", "shop.Sent"]"#, &references).unwrap();
    let decoder = Decoder::Avro(Arc::new(schema));
    let values: [&[u8]; 2] = [b"\x00\x0a", b"\x02\x02x"];
    let rows = convert(&decoder, &infer(&decoder, &values[..1]), &values);
    assert_eq!(
        rows,
        [
            json!({"cents": 5, "_record_type": "shop.Paid"}),
            json!({"city": "x", "_record_type": "shop.Sent"})
        ]
    );
}

#[test]
fn a_recursive_type_becomes_json() {
    let values = [[0, 2, 0, 0]];
    let rows = convert(&tree(), &infer(&tree(), &values), &values);
    let child = r#"{"nulls":[],"child":null}"#;
    assert_eq!(rows, [json!({"nulls": [], "child": child})]);
}

#[test]
fn corrupt_and_hostile_values_keep_their_bytes() {
    let billion_nulls = vec![0x80, 0xa8, 0xd6, 0xb9, 0x07, 0, 0];
    let endless_children = [0, 2].repeat(100_000);
    for value in [vec![0], vec![0, 0, 0], billion_nulls, endless_children] {
        let rows = convert(&tree(), &infer(&tree(), &[[0, 0]]), &[&value]);
        assert_eq!(rows[0]["_value"], bytes(&value));
        assert!(rows[0]["_error"].is_string());
    }
}

#[test]
fn a_schema_that_expands_exponentially_is_cut_off() {
    let mut schema = record("L0", &[("n", json!("int"))]);
    for level in 1..=8 {
        let names = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
        let mut fields = names.map(|name| (name, json!(["null", format!("L{}", level - 1)])));
        fields[0].1 = json!(["null", schema]);
        schema = record(&format!("L{level}"), &fields);
    }
    let schema = infer(&Decoder::Avro(parse(&schema)), &[[0; 10]]);
    assert_eq!(json!(schema)["j"], "json");
}

#[test]
fn a_reference_can_use_a_type_that_is_nested_in_another() {
    let outer = record("Outer", &[("inner", record("Inner", &[]))]);
    let users = (0..50).map(|at| record(&format!("User{at}"), &[("inner", json!("Inner"))]));
    let references: Vec<_> = [outer]
        .into_iter()
        .chain(users)
        .map(|it| it.to_string())
        .collect();
    assert!(
        AvroSchema::parse(r#""User0""#, &references)
            .unwrap()
            .has_records()
    );
}

#[test]
fn text_that_is_no_schema_is_refused() {
    for text in [
        "",
        "{}",
        r#""Undefined""#,
        r#"{"type":"record","name":"","fields":7}"#,
    ] {
        assert!(AvroSchema::parse(text, &[]).is_err(), "{text}");
    }
}

fn registered(schemas: &[Value]) -> Decoder {
    let entries = (1..).zip(schemas).map(|(id, schema)| {
        let (id, _) = SchemaId::split(&[0, 0, 0, 0, id]).unwrap();
        (id, RegisteredSchema::Avro(parse(schema)))
    });
    Decoder::Confluent(entries.collect())
}

#[test]
fn a_value_that_is_no_record_gets_one_column() {
    for (schema, value, expected) in [
        (json!("string"), &b"\0\0\0\0\x01\x04hi"[..], json!("hi")),
        (json!("bytes"), b"\0\0\0\0\x01hi", json!("hi")),
        (json!(["null", "int"]), b"\0\0\0\0\x01\x02\x0e", json!(7)),
    ] {
        let decoder = registered(&[schema]);
        let rows = convert(&decoder, &infer(&decoder, &[value]), &[value]);
        assert_eq!(rows, [json!({"value": expected, "_schema_id": 1})]);
    }
}

#[test]
fn a_field_keeps_its_value_if_it_changes_between_string_and_bytes() {
    let version = |name: &str| {
        let list = json!({"type": "array", "items": ["null", name]});
        record("Order", &[("code", json!(name)), ("tags", list)])
    };
    let decoder = registered(&[version("bytes"), version("string")]);
    let values = [
        b"\0\0\0\0\x01\x08paid\x02\x02\x08gift\0",
        b"\0\0\0\0\x02\x08paid\x02\x02\x08gift\0",
    ];
    let row =
        |id| json!({"code": "paid", "tags": ["gift"], "_record_type": "Order", "_schema_id": id});
    for sample in [&values[..1], &values[1..], &values[..]] {
        let rows = convert(&decoder, &infer(&decoder, sample), &values);
        assert_eq!(rows, [row(1), row(2)]);
    }
    let not_text = [b"\0\0\0\0\x01\x02\xff\0"];
    let rows = convert(&decoder, &infer(&decoder, &values[1..]), &not_text);
    assert_eq!(rows[0]["_rest"], r#"{"code":{"base64":"/w=="}}"#);
    assert!(rows[0]["code"].is_null() && rows[0]["_error"].is_string());
}

#[test]
fn parts_of_a_schema_that_decoding_does_not_need_are_not_checked() {
    let uuid = json!({"type": "string", "logicalType": "uuid"});
    let field =
        |extra: &str, value: Value| json!([{"name": "a-b", "type": "string", extra: value}]);
    for (attribute, value) in [
        ("namespace", json!("shop-db.public.1")),
        ("namespace", Value::Null),
        ("name", json!("shop-db.Order$1")),
        ("type", json!("error")),
        ("doc", Value::Null),
        ("aliases", json!(["old-order"])),
        ("fields", field("default", Value::Null)),
        ("fields", field("order", json!("up"))),
        ("fields", field("type", uuid)),
    ] {
        let mut schema = record("Order", &[("a-b", json!("string"))]);
        schema[attribute] = value;
        let (decoder, values) = (Decoder::Avro(parse(&schema)), [b"\x02x"]);
        let rows = convert(&decoder, &infer(&decoder, &values), &values);
        assert_eq!(rows, [json!({"a-b": "x"})], "{schema}");
    }
}

proptest! {
    #[test]
    fn any_bytes_make_one_row(value in prop::collection::vec(0..6_u8, 0..12)) {
        let rows = convert(&tree(), &infer(&tree(), &[[0, 0]]), &[&value]);
        prop_assert_eq!(rows[0]["nulls"].is_null(), rows[0]["_error"].is_string());
    }
}
