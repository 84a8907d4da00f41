//! Protobuf values.

use base64::{Engine, prelude::BASE64_STANDARD};
use prost_reflect::{DynamicMessage, prost::Message, prost_types::FileDescriptorSet};
use quipu_columnar::{Decoder, ProtobufMessage, RegisteredSchema, SchemaId};
use quipu_decode::{ProtobufFile, ProtobufSchema};
use serde_json::json;

use super::{convert, infer};

const ORDER: &str = r#"
    syntax = "proto3";
    package shop;
    import "confluent/meta.proto";
    import "confluent/type/decimal.proto";
    import "google/protobuf/struct.proto";
    import "google/protobuf/timestamp.proto";
    import "google/protobuf/wrappers.proto";
    import "google/type/date.proto";
    message Order {
        enum State { NEW = 0; PAID = 1; }
        message Item { string sku = 1; sint32 count = 2; }
        int64 order_id = 1;
        uint64 hash = 2;
        float price = 3;
        optional bool gift = 4;
        State state = 5;
        bytes token = 6;
        repeated Item items = 7;
        map<int32, string> notes = 8;
        google.protobuf.Timestamp placed = 9;
        google.protobuf.Int32Value rating = 10;
        google.protobuf.Struct extra = 11;
        confluent.type.Decimal total = 12;
        google.type.Date due = 13;
        Order replaces = 14;
        oneof payer { string person = 15; string company = 16; }
        repeated int32 codes = 17;
    }"#;

/// Returns a descriptor set without the imports of the source.
fn compile(source: &str) -> Vec<u8> {
    let file = protox::file::File::from_source("shop.proto", source).expect("it is valid");
    let file = vec![file.file_descriptor_proto().clone()];
    FileDescriptorSet { file }.encode_to_vec()
}

fn message(source: &str) -> ProtobufMessage {
    ProtobufMessage::find(&compile(source), None).expect("it has one message")
}

fn encode(message: &ProtobufMessage, text: &str) -> Vec<u8> {
    let value = DynamicMessage::parse_text_format(message.descriptor().clone(), text);
    value.expect("the text is valid").encode_to_vec()
}

pub(crate) fn registered(source: &str) -> ProtobufFile {
    let set = FileDescriptorSet::decode(&compile(source)[..]).expect("it is a set");
    let text = BASE64_STANDARD.encode(set.file[0].encode_to_vec());
    ProtobufFile::from_base64(&text).expect("it is compiled")
}

#[test]
fn each_type_gets_its_column() {
    let order = message(ORDER);
    let full = encode(
        &order,
        r#"order_id: -9007199254740993 hash: 18446744073709551615 price: 0.1 gift: false
        state: PAID token: "\xff" items { sku: "loom" count: -2 } items {}
        notes { key: 10 value: "b" } notes { key: 9 value: "a" }
        placed { seconds: 1 nanos: 2000 } rating {} total { value: "\xfb\x2e" scale: 2 }
        extra { fields { key: "k" value { list_value {
            values { null_value: NULL_VALUE } values { number_value: 0 } } } } }
        due { year: 2026 month: 2 } replaces { order_id: 1 } company: "" codes: [1, 2]"#,
    );
    let (decoder, values) = (Decoder::Protobuf(order), [full, Vec::new()]);
    let schema = infer(&decoder, &values);
    let expected = json!({
        "order_id": "integer", "hash": "decimal(20,0)", "price": "float", "gift": "boolean",
        "state": "string", "token": "bytes", "items": [{"sku": "string", "count": "integer"}],
        "notes": "json", "placed": "timestamp", "rating": "integer", "extra": "json",
        "total": "string", "due": {"year": "integer", "month": "integer", "day": "integer"},
        "replaces": "json", "person": "string", "company": "string", "codes": ["integer"],
    });
    assert_eq!(json!(schema), expected);
    let replaced = r#"{"order_id":1,"hash":0,"price":0.0,"state":"NEW","token":"","items":[],"notes":{},"codes":[]}"#;
    let expected = [
        json!({
            "order_id": -9_007_199_254_740_993_i64, "hash": "18446744073709551615", "price": 0.1,
            "gift": false, "state": "PAID", "token": r"\xff",
            "items": [{"sku": "loom", "count": -2}, {"sku": "", "count": 0}],
            "notes": r#"{"9":"a","10":"b"}"#, "placed": 1_000_002, "rating": 0,
            "extra": r#"{"k":[null,0.0]}"#, "total": "-12.34",
            "due": {"year": 2026, "month": 2, "day": 0}, "replaces": replaced, "company": "",
            "codes": [1, 2],
        }),
        json!({
            "order_id": 0, "hash": "0", "price": 0.0, "state": "NEW", "token": "", "items": [],
            "notes": "{}", "codes": [],
        }),
    ];
    assert_eq!(convert(&decoder, &schema, &values), expected);
}

#[test]
fn data_that_the_schema_does_not_know_is_kept() {
    let source = r#"syntax = "proto3"; enum E { A = 0; } message M { E e = 1; }"#;
    let decoder = Decoder::Protobuf(message(source));
    let values = [&b"\x08\x07\x10\x01"[..], b"\x08"];
    let rows = convert(&decoder, &infer(&decoder, &values), &values);
    assert_eq!(
        rows[0],
        json!({"e": "7", "_rest": r#"{"_unknown_fields":"EAE="}"#})
    );
    assert_eq!(rows[1]["_value"], r"\x08");
    assert!(rows[1]["_error"].to_string().contains("not valid Protobuf"));
}

#[test]
fn the_header_selects_a_message_of_the_schema() {
    let types = r#"syntax = "proto3"; import public "outer.proto";
        message A { int32 a = 1; }
        message B { message C { int32 c = 1; } message D { Far d = 1; } }"#;
    let schema = ProtobufSchema::new(
        registered(r#"syntax = "proto3"; import public "types.proto";"#),
        vec![
            ("types.proto".into(), registered(types)),
            (
                "outer.proto".into(),
                registered(r#"import public "middle.proto";"#),
            ),
            (
                "middle.proto".into(),
                registered(r#"import public "far.proto";"#),
            ),
            (
                "far.proto".into(),
                registered(r#"import public "outer.proto"; enum Far { X = 5; }"#),
            ),
        ],
    );
    let framed = |path: &[u8]| [b"\0\0\0\0\x01", path, b"\x08\x05"].concat();
    let id = SchemaId::split(&framed(b"")).unwrap().0;
    let decoder = Decoder::Confluent([(id, RegisteredSchema::Protobuf(schema.unwrap()))].into());
    let values = [&b"\0"[..], b"\x02\0", b"\x04\x02\0", b"\x04\x02\x02"].map(framed);
    assert_eq!(
        convert(&decoder, &infer(&decoder, &values), &values),
        [
            json!({"a": 5, "_record_type": "A", "_schema_id": 1}),
            json!({"a": 5, "_record_type": "A", "_schema_id": 1}),
            json!({"c": 5, "_record_type": "B.C", "_schema_id": 1}),
            json!({"d": "X", "_record_type": "B.D", "_schema_id": 1})
        ]
    );
    let without_path = framed(b"");
    assert_eq!(
        decoder.to_json(&without_path).unwrap().unwrap(),
        br#"{"a":5}"#
    );
    for path in [&b"\x02\x04"[..], b"\x01", b"\xfe\xff\xff\xff\x0f\0"] {
        let error = decoder.to_json(&framed(path)).unwrap_err().to_string();
        assert!(error.contains("names no message"), "{error}");
    }

    let set =
        compile(r#"syntax = "proto3"; message A { int32 a = 1; } message B { int32 b = 1; }"#);
    let decoder = Decoder::Protobuf(ProtobufMessage::find(&set, Some("B")).unwrap());
    assert_eq!(
        decoder.to_json(&framed(b"\x02\x02")).unwrap().unwrap(),
        br#"{"b":5}"#
    );
    assert_eq!(
        decoder.to_json(&without_path).unwrap().unwrap(),
        br#"{"b":5}"#
    );
    let error = decoder.to_json(&framed(b"\0")).unwrap_err().to_string();
    assert!(error.contains("another message than B"), "{error}");
}

#[test]
fn an_unusable_schema_is_refused_with_its_cause() {
    let two = compile("package p; message A {} message B {}");
    assert!(ProtobufMessage::find(&two, Some("B")).is_ok());
    let changed = |change: fn(&mut FileDescriptorSet)| {
        let mut set =
            FileDescriptorSet::decode(&compile("message A { map<int32, int32> m = 1; }")[..])
                .unwrap();
        change(&mut set);
        set.encode_to_vec()
    };
    for (set, name, cause) in [
        (ORDER.into(), None, "--descriptor_set_out"),
        (Vec::new(), None, "--descriptor_set_out"),
        (two.clone(), None, "such as p.A or p.B"),
        (two, Some("C"), "no message \"C\""),
        (
            compile(r#"import "x.proto"; message A { optional X x = 1; }"#),
            None,
            r#"["x.proto"] are missing"#,
        ),
        (
            changed(|it| it.file[0].syntax = Some("editions".into())),
            None,
            "only proto2 and proto3",
        ),
        (
            changed(|it| it.file[0].message_type[0].nested_type[0].field.clear()),
            None,
            "map A.MEntry is invalid",
        ),
    ] {
        let error = ProtobufMessage::find(&set, name).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn a_value_cannot_take_unbounded_memory_or_stack() {
    let source = r#"syntax = "proto3"; message M { M m = 1; repeated int32 n = 2; bytes b = 3; }"#;
    let decoder = Decoder::Protobuf(message(source));
    let field = |tag: u8, content: Vec<u8>| {
        let mut bytes = vec![tag];
        prost_reflect::prost::encode_length_delimiter(content.len(), &mut bytes).unwrap();
        [bytes, content].concat()
    };
    assert!(decoder.to_json(&field(0x1a, vec![1; 600_000])).is_ok());
    let many = field(0x0a, field(0x12, vec![1; 600_000]));
    let deep = (0..200).fold(Vec::new(), |inner, _| field(0x0a, inner));
    for (value, cause) in [(many, "more than 500000 values"), (deep, "recursion")] {
        let error = decoder.to_json(&value).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

/// Each line has an import, a type, a message with that type in field 1, and the field as JSON.
/// Python's googleapis-common-protos has encoded the values of `google.type`.
#[test]
fn built_in_types_need_no_reference() {
    for line in include_str!("built_in_types.txt").lines() {
        let words: Vec<_> = line.split(' ').collect();
        let [import, name, value, expected] = words.try_into().unwrap();
        let source =
            format!(r#"syntax = "proto3"; import "{import}"; message M {{ {name} f = 1; }}"#);
        let decoder = Decoder::Protobuf(message(&source));
        let values = [BASE64_STANDARD.decode(value).unwrap()];
        let json = decoder.to_json(&values[0]).unwrap().unwrap();
        assert_eq!(
            str::from_utf8(&json).unwrap(),
            format!(r#"{{"f":{expected}}}"#)
        );
        let rows = convert(&decoder, &infer(&decoder, &values), &values);
        assert!(rows[0].as_object().unwrap().keys().eq(["f"]), "{rows:?}");
    }
}
