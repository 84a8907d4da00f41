//! Protobuf values, with a registry or a descriptor file.

use std::fs;

use axum::{
    Router,
    http::{StatusCode, Uri},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use prost::Message;
use protox::{file::File, prost_reflect::prost_types::FileDescriptorSet};
use quipu_tests::{Launch, scratch};
use serde_json::json;

use crate::fixture::{Fixture, serve, stderr};

const UNIT: &str = r#"syntax = "proto3"; package units; enum Unit { PIECE = 0; }"#;
const COUNT: &str = r#"syntax = "proto3"; import "unit.proto";
    message Other {}
    message Count { int64 n = 1; units.Unit unit = 2; }"#;
/// Schema 1, its second message, and `n: 7`.
const FRAMED: &[u8] = b"\0\0\0\0\x01\x02\x02\x08\x07\n";
const PRINTED: &[u8] = b"{\"n\":7,\"unit\":\"PIECE\"}\n";

/// Compiles a schema only if it is requested by its id. Schema 3 is never compiled.
fn registry() -> String {
    serve(Router::new().fallback(|uri: Uri| async move {
        let has = |parameter| uri.query().is_some_and(|it| it.contains(parameter));
        let text = |source: &str| match has("format=serialized") {
            false => source.to_owned(),
            true => {
                let file = File::from_source("default", source).unwrap();
                BASE64_STANDARD.encode(file.file_descriptor_proto().encode_to_vec())
            }
        };
        let unit = json!({"name": "unit.proto", "subject": "units", "version": 1});
        let mut body = match uri.path() {
            "/schemas/ids/1" => json!({"schema": text(COUNT), "references": [unit]}),
            "/schemas/ids/2" => json!({"schema": text(UNIT)}),
            "/schemas/ids/3" => json!({"schema": UNIT}),
            "/subjects/units/versions/1" if has("deleted=true") => json!({"schema": UNIT, "id": 2}),
            _ => return (StatusCode::NOT_FOUND, r#"{"error_code":40403}"#.to_owned()),
        };
        body["schemaType"] = "PROTOBUF".into();
        (StatusCode::OK, body.to_string())
    }))
}

#[test]
fn a_registry_supplies_a_schema_and_its_imports() {
    let fixture = Fixture::new(1);
    let url = registry();
    fixture.produce_lines(0, FRAMED);
    let printed = fixture.ok(&format!("consume t --format raw --registry {url}"));
    assert_eq!(printed.stdout, PRINTED);
    fixture.produce_lines(0, b"\0\0\0\0\x03\0");
    let export = fixture.ok(&format!("export t --out out --registry {url}"));
    assert_eq!(fixture.numbers(0), [7]);
    assert!(stderr(&export).contains("only as source: use --protobuf-schema"));
}

fn descriptor_set() -> Vec<u8> {
    let files = [("unit.proto", UNIT), ("count.proto", COUNT)];
    let file = files.map(|(name, source)| {
        let file = File::from_source(name, source).unwrap();
        file.file_descriptor_proto().clone()
    });
    FileDescriptorSet { file: file.into() }.encode_to_vec()
}

#[test]
fn the_console_uses_a_descriptor_file_for_its_topics_and_the_registry_for_others() {
    let dir = scratch().unwrap();
    let set = dir.path().join("set");
    fs::write(&set, descriptor_set()).unwrap();
    let launch = Launch::dev(&dir.path().join("data"))
        .argument(&format!("--registry={}", registry()))
        .argument(&format!("--protobuf-schema={}", set.display()))
        .argument("--protobuf-topics=plain=Count");
    let broker = launch.start().unwrap();
    for (topic, value) in [("plain", &b"\x08\x07"[..]), ("framed", FRAMED)] {
        broker.client_ok(&["topic", "create", topic], b"").unwrap();
        broker.client_ok(&["produce", topic], value).unwrap();
        let found = broker.get(&format!("/api/v1/topics/{topic}/search?field=n=7"), None);
        assert!(found.unwrap().contains("PIECE"), "{topic}");
    }
}

#[test]
fn a_descriptor_file_decodes_values_with_and_without_a_header() {
    let fixture = Fixture::new(1);
    fs::write(fixture.dir.path().join("set"), descriptor_set()).unwrap();
    fixture.produce_lines(0, &[FRAMED, b"\x08\x07"].concat());
    let options = "--protobuf-schema set --protobuf-message Count";
    let printed = fixture.ok(&format!("consume t --format raw {options}"));
    assert_eq!(printed.stdout, PRINTED.repeat(2));
    fixture.fails("export t --out out --protobuf-schema set", "Other or Count");
    fixture.fails("export t --out out --decode protobuf", "--protobuf-schema");
    fixture.fails(
        &format!("consume t {options} --decode raw"),
        "--decode protobuf",
    );
    fixture.ok(&format!("export t --out out {options}"));
    assert_eq!(fixture.numbers(0), [7, 7]);
    fixture.fails("export t --out out", "uses --protobuf-schema");
    fixture.produce_lines(0, b"\x08\x09");
    fixture.fails(
        "export t --out out --protobuf-schema set --protobuf-message Other",
        "uses the message Count, not Other",
    );
    fixture.ok(&format!("export t --out out {options}"));
    assert_eq!(fixture.numbers(0), [7, 7, 9]);
}
