//! Protobuf.

use base64::{Engine, prelude::BASE64_STANDARD};
use protox::{
    prost::Message,
    prost_reflect::{
        DynamicMessage, Kind, MessageDescriptor, Value, prost_types::FileDescriptorProto,
    },
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{assert_changes, assert_invalid, parse, verdict};
use crate::{Format::Protobuf, Schema, link_files};

fn proto3(body: &str) -> String {
    format!("syntax = 'proto3'; {body}")
}

fn message_text(fields: &str) -> String {
    proto3(&format!(
        "message M {{ {fields} }} message N {{}} enum E {{ Z = 0; }}"
    ))
}

fn descriptor(base64: &str) -> FileDescriptorProto {
    FileDescriptorProto::decode(&BASE64_STANDARD.decode(base64).unwrap()[..]).unwrap()
}

#[test]
fn fields_keep_their_encodings() {
    assert_changes(
        |fields| parse(Protobuf, &message_text(fields), &[]),
        "
        int32 a = 1; string b = 2; -> optional E renamed = 1; N c = 3; => ok
        int32 a = 1; -> sint32 a = 1; => M.a FIELD_SCALAR_KIND_CHANGED
        string a = 1; -> N a = 1; => M.a FIELD_KIND_CHANGED
        M a = 1; -> N a = 1; => M.a FIELD_NAMED_TYPE_CHANGED
        repeated string a = 1; -> bytes a = 1; => ok
        repeated int32 a = 1; -> int32 a = 1; => M.a FIELD_NUMERIC_LABEL_CHANGED
        int32 a = 1; -> repeated int32 a = 1; => M.a FIELD_NUMERIC_LABEL_CHANGED
        map<string, int32> a = 1; -> map<string, int64> b = 1; => ok
        map<string, N> a = 1; -> map<int32, N> a = 1; => M.a.key FIELD_SCALAR_KIND_CHANGED
        N a = 1; -> oneof o { N a = 1; N b = 2; } => ok
        N a = 1; N b = 2; -> oneof o { N a = 1; N b = 2; } => M.o MULTIPLE_FIELDS_MOVED_TO_ONEOF
        oneof o { N a = 1; N b = 2; } -> oneof o { N a = 1; } => M.b ONEOF_FIELD_REMOVED
        optional N a = 1; -> => ok
        message Inner {} -> => M.Inner MESSAGE_REMOVED",
    );
    assert_changes(
        |text| parse(Protobuf, text, &[]),
        "
        package a; -> package b; => PACKAGE_CHANGED
        message A {} message B {} -> message B {} message A {} => ok
        message A { required bool a = 1; } -> message A {} => A.a REQUIRED_FIELD_REMOVED
        message A {} -> message A { required bool a = 1; } => A.a REQUIRED_FIELD_ADDED",
    );
}

/// Registries store a hash of the normal form, so it must stay the same in all releases.
#[test]
fn a_descriptor_is_printed_with_all_that_the_source_had() {
    let source = include_str!("everything.proto");
    let spelled = source.replace(".shop.", " /* relative */ ");
    let serialized = parse(Protobuf, &spelled, &[]).serialized().unwrap();
    assert_eq!(parse(Protobuf, &serialized, &[]).text(), source);
    let file = descriptor(&serialized);
    let nested: Vec<_> = file.message_type[0]
        .nested_type
        .iter()
        .map(|it| it.name())
        .collect();
    assert_eq!(nested, ["First", "ByNameEntry", "Card", "Last"]);
}

#[test]
fn the_forms_of_confluents_tools_need_no_references() {
    let text = |map| {
        proto3(&format!(
            "import 'google/type/money.proto'; import 'confluent/type/decimal.proto';
        message M {{
          confluent.type.Decimal d = 1 [(confluent.field_meta) = {{
            params: [{{ key: 'scale', value: '2' }}, {{ key: 'precision', value: '8' }}] }}];
          {map}
        }}"
        ))
    };
    let [short, long] = [
        "map<string, google.type.Money> m = 2;",
        "repeated MEntry m = 2;
        message MEntry { option map_entry = true; string key = 1; google.type.Money value = 2; }",
    ]
    .map(|map| parse(Protobuf, &text(map), &[]));
    assert_eq!(short.normal_form(), long.normal_form());
    assert_eq!(long.record_names(), ["M"]);
}

#[test]
fn a_change_behind_public_imports_is_found() {
    let [old, new] = ["int32", "string"].map(|kind| {
        let money = proto3(&format!("message Money {{ {kind} cents = 1; }}"));
        let references = [
            ("c", &*money),
            ("b", "import public 'c';"),
            ("a", "import public 'b';"),
        ];
        parse(
            Protobuf,
            &proto3("import 'a'; message M { Money price = 1; }"),
            &references,
        )
    });
    assert_eq!(
        verdict(&old, &new),
        "M.price.cents FIELD_SCALAR_KIND_CHANGED"
    );
    let files = new
        .serialized_references()
        .into_iter()
        .map(|it| it.1)
        .chain(new.serialized());
    let pool = link_files(files.map(|it| descriptor(&it)).collect()).unwrap();
    assert_eq!(pool.all_messages().len(), 2);
}

#[test]
fn an_undefined_option_is_kept_in_the_source() {
    let text = message_text("int32 a = 1 [(custom) = true];");
    assert_eq!(
        Schema::parse(Protobuf, &text, &[]).unwrap().normal_form(),
        text
    );
}

#[test]
fn mistakes_are_named() {
    assert_invalid(Protobuf, "message M {", "schema: expected a message field");
    assert_invalid(
        Protobuf,
        "message M {\n  optional int32 = 1; }",
        "line 2:18",
    );
    assert_invalid(Protobuf, &message_text("X a = 1;"), "'X' is not defined");
    assert_invalid(
        Protobuf,
        &message_text("option map_entry = true;"),
        "a key and a value",
    );
    assert_invalid(
        Protobuf,
        "package google.protobuf; message FileOptions {}",
        "is built in",
    );
    assert_invalid(Protobuf, "abcd", "neither source nor");
    // This file exists, relative to the directory in which tests run.
    let text = "import 'src/tests/everything.proto'; option (custom) = 1;";
    assert_invalid(Protobuf, text, "add a reference with that name");
    assert_eq!(
        Schema::parse_lenient(Protobuf, text, &[])
            .unwrap()
            .normal_form(),
        text
    );
}

#[test]
fn a_compatible_reader_decodes_every_field_of_the_writer() {
    let mut compatible = 0;
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let [(old, writer), (new, reader)] = [(); 2].map(|()| random_message(&mut random));
        if verdict(&old, &new) != "ok" {
            continue;
        }
        compatible += 1;
        let mut value = DynamicMessage::new(writer.clone());
        let field = writer.get_field(1).unwrap();
        let item = match field.kind() {
            Kind::String => Value::String("text".into()),
            kind => Value::default_value(&kind),
        };
        value.set_field(
            &field,
            if field.is_list() {
                Value::List(vec![item; 3])
            } else {
                item
            },
        );
        let read = DynamicMessage::decode(reader, &value.encode_to_vec()[..]);
        assert!(
            read.is_ok_and(|it| it.has_field_by_number(1)),
            "seed {seed}"
        );
    }
    assert!(compatible > 30, "{compatible}");
}

fn random_message(random: &mut StdRng) -> (Schema, MessageDescriptor) {
    let mut pick = |words: &'static str| {
        let words: Vec<_> = words.split(' ').collect();
        words[random.random_range(0..words.len())]
    };
    let kind = pick("int32 uint64 bool E sint32 fixed32 sfixed32 fixed64 double string bytes M");
    let text = message_text(&format!("{} {kind} a = 1;", pick("optional repeated")));
    let schema = Schema::parse(Protobuf, &text, &[]).unwrap();
    let pool = link_files(vec![descriptor(&schema.serialized().unwrap())]).unwrap();
    (schema, pool.get_message_by_name("M").unwrap())
}
