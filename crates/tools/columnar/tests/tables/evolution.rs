//! Columns follow the versions of a registered schema.
#![allow(clippy::unwrap_used, reason = "the schemas of the tests are valid")]

use std::{collections::HashMap, sync::Arc};

use quipu_columnar::{
    AvroSchema, Decoder, Decoders, Growth, Inference, Notation, Pushed, RegisteredSchema, Schema,
    SchemaId, TableBuilder,
};
use quipu_decode::{Encoder, JsonSchema, ProtobufSchema};
use quipu_model::batch::Record;
use serde_json::{Value, json};

use super::{protobuf::registered, record, rows};

/// A topic, its registry, and an export that stores its schema as an exporter does.
#[derive(Default)]
struct Topic {
    schemas: HashMap<SchemaId, RegisteredSchema>,
    encoders: Vec<Encoder>,
    stored: Option<(String, String)>,
    warnings: Vec<String>,
}

impl Topic {
    fn add(&mut self, make: impl FnOnce(SchemaId) -> (RegisteredSchema, Encoder)) -> &mut Self {
        let id = SchemaId::new(self.encoders.len() as u32 + 1);
        let (schema, encoder) = make(id);
        self.schemas.insert(id, schema);
        self.encoders.push(encoder);
        self
    }

    fn avro(&mut self, schema: &Value) -> &mut Self {
        let text = schema.to_string();
        let schema = RegisteredSchema::Avro(Arc::new(AvroSchema::parse(&text, &[]).unwrap()));
        self.add(|id| (schema, Encoder::avro(id, &text, &[]).unwrap()))
    }

    fn protobuf(&mut self, fields: &str) -> &mut Self {
        let file = registered(&format!("syntax = \"proto3\"; message Row {{ {fields} }}"));
        let schema = ProtobufSchema::new(file, Vec::new()).unwrap();
        self.add(|id| {
            (
                RegisteredSchema::Protobuf(schema.clone()),
                Encoder::protobuf(id, &schema, None).unwrap(),
            )
        })
    }

    fn json(&mut self, properties: &Value) -> &mut Self {
        let schema = || JsonSchema::new(&json!({"properties": properties}).to_string(), []);
        self.add(|id| {
            (
                RegisteredSchema::Json(Arc::new(schema())),
                Encoder::json(id, schema()).unwrap(),
            )
        })
    }

    fn record(&self, version: usize, value: &Value) -> Record {
        record(
            &self.encoders[version - 1]
                .encode(value.to_string().as_bytes())
                .unwrap(),
        )
    }

    fn schema(&self) -> Schema {
        let (columns, lineage) = self.stored.as_ref().unwrap();
        let mut schema: Schema = serde_json::from_str(columns).unwrap();
        schema.lineage = serde_json::from_str(lineage).unwrap();
        schema
    }

    fn store(&mut self, schema: &Schema) {
        self.stored = Some((
            serde_json::to_string(schema).unwrap(),
            json!(schema.lineage).to_string(),
        ));
    }

    /// Exports values, each with the number of its schema. The first call samples them.
    fn export(&mut self, values: &[(usize, Value)]) -> Vec<Value> {
        let records: Vec<_> = values
            .iter()
            .map(|(version, it)| self.record(*version, it))
            .collect();
        let mut rows = self.export_records(&records);
        for (row, (version, _)) in rows.iter_mut().zip(values) {
            let row = row.as_object_mut().unwrap();
            assert_eq!(row.remove("_schema_id"), Some(json!(version)));
            row.remove("_record_type");
        }
        rows
    }

    fn export_records(&mut self, records: &[Record]) -> Vec<Value> {
        let decoder = Decoder::Confluent(self.schemas.clone());
        if self.stored.is_none() {
            let mut inference = Inference::default();
            for value in records.iter().filter_map(|it| it.value.as_ref()) {
                inference.observe(&decoder, value).unwrap();
            }
            self.store(&inference.finish());
        }
        let decoders = Decoders {
            key: Some(&decoder),
            value: &decoder,
        };
        records
            .iter()
            .map(|it| self.export_one(decoders, it))
            .collect()
    }

    fn export_one(&mut self, decoders: Decoders<'_>, record: &Record) -> Value {
        let before = self.schema();
        let mut table = TableBuilder::new(&before).with_growth(Growth::Columns);
        if let Pushed::NeedsColumns(need) = table.push(decoders, 0, record) {
            let mut schema = before.clone();
            if let Err(conflict) = schema.follow(&need, &Notation::default(), false) {
                return json!({"conflict": conflict.field, "_schema_id": self.schemas.len()});
            }
            schema.check_extends(&before).unwrap();
            assert!(table.is_empty() && schema != before);
            self.store(&schema);
            return self.export_one(decoders, record);
        }
        self.warnings.extend(table.take_warnings());
        let batch = table.finish();
        let fields: Vec<_> = (5..batch.num_columns() - 1).collect();
        rows(&batch.project(&fields).unwrap()).remove(0)
    }

    fn has_warned(&self, text: &str) -> bool {
        self.warnings.iter().any(|it| it.contains(text))
    }
}

/// A field is a type, or an object with its attributes.
fn avro(name: &str, fields: &[(&str, Value)]) -> Value {
    let field = |(name, it): &(&str, Value)| {
        let is_field = it.get("default").or(it.get("aliases")).is_some();
        let mut field = if is_field {
            it.clone()
        } else {
            json!({"type": it})
        };
        field["name"] = json!(name);
        field
    };
    json!({"type": "record", "name": name, "fields": fields.iter().map(field).collect::<Value>()})
}

#[test]
fn new_and_nested_fields_get_columns_and_older_writers_get_their_defaults() {
    let envelope = |more: &[(&str, Value)]| {
        let row = avro("Value", &[&[("id", json!("int"))], more].concat());
        avro(
            "Envelope",
            &[
                ("after", json!(["null", row])),
                ("items", json!({"type": "array", "items": "Value"})),
            ],
        )
    };
    let since = json!({"type": {"type": "int", "logicalType": "date"}, "default": 31});
    let mut topic = Topic::default();
    topic.avro(&envelope(&[]));
    topic.avro(&envelope(&[
        ("tier", json!({"type": "string", "default": "free"})),
        ("since", since),
    ]));
    topic.avro(&envelope(&[]));
    let old = json!({"after": {"id": 1}, "items": [{"id": 2}]});
    assert_eq!(
        topic.export(&[(1, old.clone())]),
        std::slice::from_ref(&old)
    );
    let new = json!({"after": {"id": 3, "tier": "gold", "since": 1}, "items": []});
    let filled = |id| json!({"id": id, "tier": "free", "since": 31});
    assert_eq!(
        topic.export(&[(2, new.clone()), (1, old.clone()), (3, old.clone())]),
        [new, json!({"after": filled(1), "items": [filled(2)]}), old]
    );
    assert_eq!(topic.warnings, [""; 0]);
}

#[test]
fn a_renamed_field_stays_in_its_column() {
    let mut by_alias = Topic::default();
    by_alias.avro(&avro("Row", &[("email", json!("string"))]));
    by_alias.avro(&avro(
        "Row",
        &[("mail", json!({"type": "string", "aliases": ["email"]}))],
    ));
    by_alias.avro(&avro("Row", &[("mail", json!("string"))]));
    let mut by_number = Topic::default();
    for name in ["email", "mail", "mail"] {
        by_number.protobuf(&format!("string {name} = 1;"));
    }
    let values = [
        (1, json!({"email": "a"})),
        (2, json!({"mail": "b"})),
        (3, json!({"mail": "c"})),
    ];
    for mut topic in [by_alias, by_number] {
        topic.export(&values[..1]);
        assert_eq!(
            topic.export(&values),
            ["a", "b", "c"].map(|it| json!({"email": it}))
        );
        assert!(topic.has_warned(r#""mail" is in the column of its other name, "email""#));
        // A new export takes the newest name, even if it sees the older records later.
        for sample in [&values[..], &values[1..2]] {
            topic.stored = None;
            topic.export(sample);
            assert_eq!(
                topic.export(&values),
                ["a", "b", "c"].map(|it| json!({"mail": it}))
            );
        }
    }
}

#[test]
fn a_wider_type_widens_its_column_in_each_format() {
    let mut topics: [Topic; 3] = Default::default();
    topics[0]
        .avro(&avro("Row", &[("n", json!("int"))]))
        .avro(&avro("Row", &[("n", json!("double"))]));
    topics[1]
        .json(&json!({"n": {"type": "integer"}}))
        .json(&json!({"n": {"type": "number"}}));
    topics[2].protobuf("int32 n = 1;").protobuf("double n = 2;");
    let values = [
        (1, json!({"n": 1})),
        (2, json!({"n": 2.5})),
        (2, json!({"n": 3.0})),
        (1, json!({"n": 4})),
    ];
    for mut topic in topics {
        let expected = [
            json!({"n": 1}),
            json!({"n": 2.5}),
            json!({"n": 3.0}),
            json!({"n": 4.0}),
        ];
        topic.export(&values[..1]);
        assert_eq!(topic.export(&values), expected);
        topic.stored = None;
        assert_eq!(
            topic.export(&values),
            [1.0, 2.5, 3.0, 4.0].map(|n| json!({"n": n}))
        );
    }
}

#[test]
fn other_compatible_changes_widen_a_column_or_stop() {
    for (first, second, value, expected) in [
        (
            "int64",
            "uint64",
            json!(u64::MAX),
            json!({"n": u64::MAX.to_string()}),
        ),
        ("int32", "bool", json!(true), json!({"conflict": "n"})),
        (
            "string",
            "repeated string",
            json!(["a"]),
            json!({"conflict": "n"}),
        ),
        ("string", "bytes", json!("YQ=="), json!({"n": "a"})),
        ("string", "bytes", json!("/w=="), json!({"n": r"\xff"})),
    ] {
        let mut topic = Topic::default();
        topic
            .protobuf(&format!("{first} n = 1;"))
            .protobuf(&format!("{second} n = 1;"));
        topic.export(&[(1, json!({}))]);
        assert_eq!(topic.export(&[(2, json!({"n": value}))]), [expected]);
    }
    let mut topic = Topic::default();
    topic
        .avro(&avro("Row", &[("n", json!("int"))]))
        .avro(&avro("Row", &[("n", json!(["int", "string"]))]));
    let rows = topic.export(&[(1, json!({"n": 1})), (2, json!({"n": "x"}))]);
    assert_eq!(rows, [json!({"n": "1"}), json!({"n": "\"x\""})]);
    assert!(topic.has_warned("\"n\" is JSON text"));
}

#[test]
fn a_json_schema_decides_the_types_of_its_properties() {
    let mut topic = Topic::default();
    topic.json(&json!({
        "price": {"type": "number"},
        "note": {"oneOf": [{"type": "null"}, {"type": "string"}]},
        "at": {"type": "string", "format": "date-time"},
        "payer": {"properties": {"self": {"$ref": "#/properties/payer"}, "vip": {"type": "boolean"}}},
        "free": {},
    }));
    topic.export(&[(
        1,
        json!({"price": 10, "note": null, "free": 1, "other": "x"}),
    )]);
    let types = json!({
        "price": "float", "note": "string", "at": "timestamp", "free": "integer", "other": "string",
        "payer": {"self": "json", "vip": "boolean"}, "_schema_id": "integer",
    });
    assert_eq!(json!(topic.schema()), types);
    let value = json!({"price": 9.99, "note": "gift", "at": "1970-01-01T00:00:01Z"});
    assert_eq!(
        topic.export(&[(1, value)]),
        [json!({"price": 9.99, "note": "gift", "at": 1_000_000})]
    );
}

#[test]
fn rows_tell_the_types_of_events_apart() {
    let fee = json!({"type": "int", "default": 7});
    let [paid, refunded] = ["Paid", "Refunded"].map(|it| avro(it, &[("cents", json!("long"))]));
    let mut topic = Topic::default();
    topic.avro(&json!([paid, refunded])).avro(&refunded);
    topic.avro(&avro("Event", &[("payload", json!([paid, refunded]))]));
    topic.avro(&avro("Paid", &[("cents", json!("long")), ("fee", fee)]));
    let event = |name| json!({"_record_type": name, "cents": 5});
    let values = [
        (4, json!({"cents": 5})),
        (1, event("Paid")),
        (1, event("Refunded")),
        (2, json!({"cents": 5})),
        (3, json!({"payload": event("Refunded")})),
    ];
    let records = values.map(|(version, it)| topic.record(version, &it));
    let expected = [
        json!({"_record_type": "Paid", "cents": 5, "fee": 7, "_schema_id": 4}),
        json!({"_record_type": "Paid", "cents": 5, "fee": 7, "_schema_id": 1}),
        json!({"_record_type": "Refunded", "cents": 5, "_schema_id": 1}),
        json!({"_record_type": "Refunded", "cents": 5, "_schema_id": 2}),
        json!({"_record_type": "Event", "payload": event("Refunded"), "_schema_id": 3}),
    ];
    assert_eq!(topic.export_records(&records), expected);
}

#[test]
fn a_key_has_one_value_in_all_versions_of_its_schema() {
    let mut topic = Topic::default();
    topic.avro(&avro("Value", &[("n", json!("int"))]));
    topic
        .avro(&avro("Key", &[("id", json!("int"))]))
        .avro(&avro("Key", &[("id", json!("long"))]));
    topic.export(&[(1, json!({"n": 1}))]);
    let tombstone = |key| Record {
        key,
        value: None,
        ..record(b"")
    };
    let keys = [2, 3].map(|version| tombstone(topic.record(version, &json!({"id": 1004})).value));
    assert_eq!(
        topic.export_records(&keys),
        [0; 2].map(|_| json!({"_decoded_key": {"id": 1004}}))
    );
    let (before, number) = (topic.schema(), (1_u64 << 24).to_be_bytes().to_vec());
    assert_eq!(
        topic.export_records(&[tombstone(Some(number.into()))]),
        [json!({})]
    );
    assert_eq!(topic.schema(), before);
}

#[test]
fn the_types_of_debezium_get_their_meaning() {
    let named = |stored: &str, name: &str| json!({"type": stored, "connect.name": format!("io.debezium.time.{name}")});
    let number = avro(
        "io.debezium.data.VariableScaleDecimal",
        &[("scale", json!("int")), ("value", json!("bytes"))],
    );
    let version = |unit: &str| {
        let mut fields = vec![
            ("day", json!(["null", named("int", "Date")])),
            ("at", named("long", unit)),
            ("zoned", named("string", "ZonedTimestamp")),
            (
                "opens",
                json!({"type": "array", "items": named("long", "MicroTime")}),
            ),
            ("amount", number.clone()),
        ];
        let wide: Vec<_> = (0..120).map(|it| format!("c{it}")).collect();
        fields.extend(wide.iter().map(|it| (it.as_str(), json!(["null", "int"]))));
        avro("Envelope", &[("after", avro("Value", &fields))])
    };
    let mut topic = Topic::default();
    topic
        .avro(&version("Timestamp"))
        .avro(&version("MicroTimestamp"));
    let row = |at: i64| {
        json!({"after": {
            "day": 31, "at": at, "zoned": "1970-01-01T01:00:02+01:00", "opens": [36_000_500_000_i64, -1],
            "amount": {"scale": 2, "value": "+y4="},
        }})
    };
    let expected = json!({"after": {
        "day": 31, "at": -5000, "zoned": 2_000_000, "opens": ["10:00:00.5", "-00:00:00.000001"],
        "amount": "-12.340000000000000000",
    }});
    assert_eq!(
        topic.export(&[(1, row(-5)), (2, row(-5000))]),
        [expected.clone(), expected]
    );
    assert_eq!(json!(topic.schema())["after"]["day"], "date");

    // The columns of an earlier export keep the stored numbers.
    topic.stored = Some((
        r#"{"after": {"at": "integer"}}"#.to_owned(),
        "{}".to_owned(),
    ));
    let after = &topic.export(&[(1, row(-5))])[0]["after"];
    assert_eq!(after["at"], -5);

    // PostgreSQL's `infinity` is null alone.
    topic.stored = None;
    let [infinite] =
        <[_; 1]>::try_from(topic.export(&[(2, row(9_223_372_036_825_200_000))])).unwrap();
    assert_eq!(
        (&infinite["after"]["day"], &infinite["after"]["at"]),
        (&json!(31), &Value::Null)
    );
    assert_eq!(infinite["_rest"], r#"{"after":{"at":9223372036825200000}}"#);
    assert!(infinite["_error"].as_str().unwrap().contains("after.at"));
}

#[test]
fn a_builder_with_fixed_columns_names_the_fields_that_it_lacks() {
    let mut topic = Topic::default();
    topic.avro(&avro(
        "Row",
        &[("id", json!("int")), ("email", json!("string"))],
    ));
    let mut table = TableBuilder::new(&serde_json::from_str(r#"{"id": "integer"}"#).unwrap());
    let record = topic.record(1, &json!({"id": 1, "email": "a"}));
    assert!(matches!(
        table.push(&Decoder::Confluent(topic.schemas), 0, &record),
        Pushed::Added
    ));
    assert_eq!(
        table.take_warnings(),
        [r#"field "email" has no column, and is in _rest"#]
    );
}

#[test]
fn a_new_field_with_a_former_name_gets_its_own_column() {
    let long = || json!("long");
    let mut by_alias = Topic::default();
    by_alias.avro(&avro("Row", &[("amount", long())]));
    by_alias.avro(&avro(
        "Row",
        &[("cents", json!({"type": "long", "aliases": ["amount"]}))],
    ));
    by_alias.avro(&avro(
        "Row",
        &[
            ("amount", json!({"type": "long", "default": 0})),
            ("cents", long()),
        ],
    ));
    let mut by_number = Topic::default();
    for fields in [
        "int64 amount = 1;",
        "int64 cents = 1;",
        "int64 cents = 1; int64 amount = 2;",
    ] {
        by_number.protobuf(fields);
    }
    let values = [
        (1, json!({"amount": 1000})),
        (2, json!({"cents": 2000})),
        (3, json!({"cents": 3000, "amount": 7})),
        (1, json!({"amount": 4000})),
    ];
    for mut topic in [by_alias, by_number] {
        for (sample, first, second) in [
            (0..1, "amount", "amount__2"),
            (1..2, "cents", "amount"),
            (0..4, "cents", "amount"),
        ] {
            topic.stored = None;
            topic.export(&values[sample.clone()]);
            // Protobuf shows a new name only beside the former one.
            topic.export(&values[..1]);
            let rows = topic.export(&values);
            let column = |name| {
                Vec::from_iter(
                    rows.iter()
                        .filter_map(|it| it[name].as_i64())
                        .filter(|it| *it > 0),
                )
            };
            assert_eq!(
                (column(first), column(second)),
                (vec![1000, 2000, 3000, 4000], vec![7]),
                "{sample:?}: {rows:?}"
            );
        }
    }
}

#[test]
fn an_omitted_field_stays_so_under_a_new_name() {
    let mut topic = Topic::default();
    topic.avro(&avro(
        "Row",
        &[
            ("id", json!("int")),
            ("mail", json!({"type": "string", "aliases": ["email"]})),
        ],
    ));
    let (record, decoder) = (
        topic.record(1, &json!({"id": 1, "mail": "secret"})),
        Decoder::Confluent(topic.schemas),
    );
    let mut inference = Inference::default().omitting(&["email".to_owned()]);
    inference
        .observe(&decoder, record.value.as_ref().unwrap())
        .unwrap();
    let mut table = TableBuilder::new(&inference.finish()).with_growth(Growth::Columns);
    table.push(&decoder, 0, &record);
    let row = rows(&table.finish()).remove(0);
    assert!(
        row["id"] == 1 && !row.to_string().contains("secret"),
        "{row}"
    );
}
