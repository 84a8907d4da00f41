//! What the encoder stores is what the input means.

use std::{collections::HashMap, sync::Arc};

use serde_json::{Value, json};

use crate::{
    AvroSchema, Decoder, Encoder, JsonSchema, ProtobufFile, ProtobufSchema, RegisteredSchema,
    SchemaId,
};

struct Topic(Encoder, Decoder);

impl Topic {
    fn new(encoder: Encoder, schema: RegisteredSchema) -> Self {
        let schemas = HashMap::from([(SchemaId::new(1), schema)]);
        Self(encoder, Decoder::Confluent(schemas))
    }

    fn avro(field: &Value) -> Self {
        let fields = json!([{"name": "x", "type": field}]);
        let text = json!({"type": "record", "name": "Row", "fields": fields}).to_string();
        let schema = Arc::new(AvroSchema::parse(&text, &[]).unwrap());
        let encoder = Encoder::avro(SchemaId::new(1), &text, &[]).unwrap();
        Self::new(encoder, RegisteredSchema::Avro(schema))
    }

    fn protobuf(fields: &str) -> Self {
        let text = format!("syntax = \"proto3\"; message Row {{ {fields} }}");
        let parsed =
            quipu_schema::Schema::parse_lenient(quipu_schema::Format::Protobuf, &text, &[]);
        let file = ProtobufFile::from_base64(&parsed.unwrap().serialized().unwrap()).unwrap();
        let schema = ProtobufSchema::new(file, Vec::new()).unwrap();
        let encoder = Encoder::protobuf(SchemaId::new(1), &schema, None).unwrap();
        Self::new(encoder, RegisteredSchema::Protobuf(schema))
    }

    fn json(schema: &Value) -> Self {
        let money = r#"{"type": "number", "minimum": 0}"#;
        let schema = JsonSchema::new(&schema.to_string(), [("money.json", money)]);
        let encoder = Encoder::json(SchemaId::new(1), schema).unwrap();
        Self::new(encoder, RegisteredSchema::Json(Arc::default()))
    }

    fn stored(&self, json: &str) -> Result<String, String> {
        let value = self
            .0
            .encode(json.as_bytes())
            .map_err(|it| it.to_string())?;
        Ok(String::from_utf8(self.1.to_json(&value).unwrap().unwrap()).unwrap())
    }

    fn cell(&self, value: impl Into<Value>) -> Result<Value, String> {
        let stored = self.stored(&json!({"x": value.into()}).to_string())?;
        Ok(serde_json::from_str::<Value>(&stored).unwrap()["x"].take())
    }
}

fn logical(stored: &str, name: &str) -> Value {
    json!({"type": stored, "logicalType": name})
}

#[test]
fn doubles_keep_every_bit() {
    for topic in [
        Topic::avro(&json!("double")),
        Topic::protobuf("double x = 1;"),
    ] {
        for step in 1..2000_u32 {
            let number = f64::from(step).sqrt() * 22.1;
            let row = format!("{{\"x\":{number:?}}}");
            assert_eq!(topic.stored(&row).unwrap(), row);
        }
    }
}

#[test]
fn all_formats_take_the_cells_of_other_programs() {
    let property = |it: Value| Topic::json(&json!({"properties": {"x": it}}));
    let booleans = [
        Topic::avro(&json!("boolean")),
        Topic::protobuf("bool x = 1;"),
        property(json!({"type": "boolean"})),
    ];
    for topic in booleans {
        for (cell, value) in [("TRUE", true), ("False", false), ("t", true), (" f", false)] {
            assert_eq!(topic.cell(cell), Ok(value.into()), "{cell}");
        }
        assert!(topic.cell("maybe").unwrap_err().starts_with("field x"));
    }
    let integers = [
        Topic::avro(&json!(["null", "long"])),
        Topic::protobuf("optional int64 x = 1;"),
        property(json!({"type": "integer"})),
    ];
    for topic in integers {
        for (cell, value) in [
            ("2.0", Some(2)),
            (" -7 ", Some(-7)),
            ("", None),
            ("\\N", None),
        ] {
            assert_eq!(topic.cell(cell), Ok(value.into()), "{cell}");
        }
        for cell in ["2.5", "1,234", "1.23457E+11"] {
            assert!(
                topic.cell(cell).unwrap_err().starts_with("field x"),
                "{cell}"
            );
        }
    }
    assert!(Topic::protobuf("int64 x = 1;").cell("").is_err());
    assert_eq!(
        Topic::avro(&json!("bytes")).cell("\\xff00"),
        Ok("/wA=".into())
    );
    assert_eq!(
        Topic::avro(&json!("int")).stored(r#"{"X":1}"#).unwrap(),
        r#"{"x":1}"#
    );
    let choice = Topic::protobuf("oneof it { string a = 1; int32 b = 2; }");
    assert_eq!(choice.stored(r#"{"a":"","b":"3"}"#).unwrap(), r#"{"b":3}"#);
    assert_eq!(choice.stored(r#"{"a":""}"#).unwrap(), r#"{"a":""}"#);
}

#[test]
fn a_union_takes_the_branch_that_needs_no_change() {
    let topic = Topic::avro(&json!(["int", "double", "boolean", "string"]));
    for value in [json!(2), json!(2.0), json!("TRUE"), json!(true)] {
        assert_eq!(topic.cell(value.clone()), Ok(value));
    }
}

#[test]
fn a_date_or_a_time_with_two_meanings_is_refused() {
    let date = Topic::avro(&logical("int", "date"));
    for cell in ["2026-11-23", "2026/11/23", "2026-11-23 00:00:00", "20780"] {
        assert_eq!(date.cell(cell), Ok("2026-11-23".into()), "{cell}");
    }
    for cell in [
        "20261123",
        "46349",
        "03/04/2026",
        "23.11.26",
        "2026-11-23 10:00",
    ] {
        assert!(
            date.cell(cell).unwrap_err().contains("2026-11-24"),
            "{cell}"
        );
    }
    let mut time = Topic::avro(&logical("long", "timestamp-millis"));
    let ten = Ok("2026-11-23T10:00:00Z".into());
    for cell in [
        "2026-11-23 11:00:00+01",
        "2026-11-23T10:00:00Z",
        "1795428000000",
    ] {
        assert_eq!(time.cell(cell), ten, "{cell}");
    }
    for number in [1_795_428_000, 1_795_428_000_000_000, 20_261_123_100_000_i64] {
        assert!(
            time.cell(number).unwrap_err().contains("milliseconds"),
            "{number}"
        );
    }
    assert!(!time.0.has_assumed_utc());
    assert_eq!(time.cell("2026-11-23 10:00"), ten);
    assert!(time.0.has_assumed_utc());
    time.0 = time.0.with_time_zone("Europe/Berlin".parse().ok());
    assert_eq!(time.cell("2026-11-23 11:00"), ten);
    assert!(
        time.cell("2026-10-25 02:30")
            .unwrap_err()
            .contains("clocks")
    );
}

#[test]
fn the_record_of_a_union_keeps_its_type() {
    let record =
        |name| json!({"type": "record", "name": name, "fields": [{"name": "n", "type": "int"}]});
    let topic = Topic::avro(&json!([
        "null",
        record("shop.Paid"),
        record("shop.Refunded")
    ]));
    for name in ["shop.Paid", "shop.Refunded"] {
        let event = json!({"_record_type": name, "n": 5});
        assert_eq!(topic.cell(event.clone()), Ok(event));
    }
    assert!(topic.cell(json!({"_record_type": "Lost", "n": 5})).is_err());
}

#[test]
fn no_value_violates_its_json_schema() {
    let topic = Topic::json(&json!({
        "type": "object", "required": ["id"], "additionalProperties": false,
        "properties": {
            "id": {"type": "string", "pattern": "^[0-9]+$"},
            "price": {"$ref": "money.json"},
            "at": {"type": ["string", "null"], "format": "date-time"},
            "tags": {"type": "array", "items": {"enum": ["a", "b"]}},
        },
    }));
    let valid = r#"{"price": 1.50, "id": "007"}"#;
    assert_eq!(topic.stored(valid).unwrap(), valid);
    assert_eq!(
        topic
            .stored(r#"{"id":"007","price":"12345678901234567.89","at":"","tags":"[\"a\"]"}"#)
            .unwrap(),
        r#"{"at":null,"id":"007","price":12345678901234567.89,"tags":["a"]}"#
    );
    for (row, problem) in [
        (r#"{"id":"x"}"#, "field id"),
        (r#"{"id":"1","price":"-1"}"#, "field price"),
        (r#"{"id":"1","tags":["c"]}"#, "field tags.0"),
        (r#"{"id":"1","at":"03/04/2026"}"#, "field at"),
        (r#"{"id":"1","town":"x"}"#, "town"),
        ("{}", "id"),
    ] {
        let error = topic.stored(row).unwrap_err();
        assert!(error.contains(problem), "{row}: {error}");
    }
}

#[test]
fn a_json_schema_opens_no_file() {
    let address = concat!("file://", env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
    let schema = JsonSchema::new(&json!({"$ref": address}).to_string(), []);
    let error = Encoder::json(SchemaId::new(1), schema).unwrap_err();
    assert!(error.to_string().contains("no reference"), "{error}");
}
