//! The schema and the encoding of an export.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use arrow_array::{Array, RecordBatch, cast::AsArray, types::TimestampMicrosecondType};
use arrow_ipc::reader::StreamReader;
use axum::{
    Router,
    http::{HeaderMap, StatusCode, Uri},
};
use serde_json::json;

use crate::fixture::{Fixture, integers, serve, stderr};

#[test]
fn the_sample_includes_the_newest_records_of_each_partition() {
    let fixture = Fixture::new(2);
    fixture.produce(0, 0..20_000);
    fixture.produce_lines(0, br#"{"n": 0.5}"#);
    fixture.produce_lines(1, br#"{"city": "Cusco"}"#);
    let printed = fixture.ok("export t --print-schema").stdout;
    let schema: serde_json::Value = serde_json::from_slice(&printed).unwrap();
    assert_eq!(schema, json!({"n": "float", "city": "string"}));
}

#[test]
fn the_sample_finds_values_between_many_tombstones() {
    let fixture = Fixture::new(1);
    let tombstones = "{\"key\": \"k\", \"value\": null}\n".repeat(5001);
    let arguments = ["produce", "t", "--format", "json"];
    let produce_tombstones = || fixture.broker.client_ok(&arguments, tombstones.as_bytes());
    produce_tombstones().unwrap();
    fixture.produce(0, 0..2);
    produce_tombstones().unwrap();
    fixture.ok("export t --out out");
    assert_eq!(fixture.numbers(0), [0, 1]);
    assert_eq!(integers(&fixture.batches(0), "_offset").len(), 10_004);
}

#[test]
fn a_schema_file_can_add_columns_but_not_remove_them() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..2);
    let exporter = fixture.spawn("export t --out out --follow");
    exporter.await_line("exported 2 records");
    drop(exporter);
    fixture.produce_lines(0, br#"{"n": 2, "m": 7}"#);
    fixture.write("changed", r#"{"m": "integer"}"#);
    fixture.fails("export t --out out --schema changed", "must keep it");
    fixture.write("added", r#"{"n": "integer", "m": "integer"}"#);
    fixture.ok("export t --out out --schema added");
    fixture.produce_lines(0, br#"{"n": 3, "m": 8}"#);
    fixture.ok("export t --out out");
    assert_eq!(fixture.numbers(0), [0, 1, 2, 3]);
    assert_eq!(integers(&fixture.batches(0), "m"), [7, 8]);
}

#[test]
fn types_are_inferred_from_text_only_in_the_first_export() {
    let fixture = Fixture::new(1);
    fixture.produce_lines(0, br#"{"n": "7"}"#);
    fixture.ok("export t --out text");
    fixture.fails("export t --out text --infer-types", "another --out");
    fixture.fails("consume t --infer-types", "--format arrow");
    for options in ["--infer-types", "--infer-types", ""] {
        fixture.ok(&format!("export t --out out {options}"));
        assert_eq!(fixture.numbers(0), [7]);
    }
}

#[test]
fn an_export_keeps_its_time_zone_and_its_null_markers() {
    let fixture = Fixture::new(1);
    let lines = br#"{"n": "7", "at": "1970-01-01 00:00:00"}
        {"n": "NA", "at": "-1"}"#;
    let options = "--infer-types --time-zone -01:00 --null NA --null -1";
    for options in [options, "", options] {
        fixture.produce_lines(0, lines);
        let printed = stderr(&fixture.ok(&format!("export t --out out {options}")));
        assert!(
            !printed.contains("UTC") && !printed.contains("_error"),
            "{printed}"
        );
    }
    let stream = fixture.ok(&format!("consume t --format arrow {options}"));
    let stream = StreamReader::try_new(&stream.stdout[..], None).unwrap();
    for batches in [fixture.batches(0), stream.map(Result::unwrap).collect()] {
        assert_eq!(integers(&batches, "n"), [7; 3]);
        let times =
            |it: &RecordBatch| Vec::from_iter(it["at"].as_primitive::<TimestampMicrosecondType>());
        let times: Vec<_> = batches.iter().flat_map(times).collect();
        assert_eq!(times, [Some(3_600_000_000), None].repeat(3));
    }
    for command in ["export t --out utc", "consume t --format arrow"] {
        let printed = stderr(&fixture.ok(&format!("{command} --infer-types --null -1")));
        assert_eq!(printed.matches("taken for UTC").count(), 1, "{printed}");
    }
    fixture.ok("export t --out utc --infer-types --time-zone UTC");
    for (options, advice) in [
        ("--out out --time-zone UTC", "uses --time-zone -01:00"),
        ("--out out --null NA", r#"markers ["-1", "NA"]"#),
        ("--out utc --time-zone Asia/Tokyo", "began without"),
        ("--out new --time-zone Tokyo", "such as Europe/Berlin"),
    ] {
        fixture.fails(&format!("export t --infer-types {options}"), advice);
    }
}

#[test]
fn a_bad_record_is_exported_with_a_warning() {
    let fixture = Fixture::new(1);
    fixture.produce_lines(0, b"{\"n\": 0}\n{broken\n{\"n\": 2}\n");
    let output = fixture.ok("export t --out out");
    assert!(stderr(&output).contains("offset 1"), "{}", stderr(&output));
    assert_eq!(fixture.numbers(0), [0, 2]);
    let values = fixture.batches(0).remove(0)["_value"].clone();
    assert_eq!(values.as_binary::<i32>().value(1), b"{broken");
}

#[test]
fn text_is_exported_raw_unless_json_was_requested() {
    let fixture = Fixture::new(1);
    fixture.produce_lines(0, b"plain text");
    fixture.fails("export t --out out --decode json", "--decode raw");
    fixture.ok("export t --out out");
    fixture.produce(0, 0..1);
    fixture.ok("export t --out out");
    fixture.fails("export t --out out --decode json", "another --out");
    for batch in fixture.batches(0) {
        assert!(batch["_value"].is_valid(0) && batch["_error"].is_null(0));
    }
}

/// Serves schema 1, which refers to another subject, while `is_up`.
fn registry(is_up: Arc<AtomicBool>) -> String {
    let count =
        json!({"type": "record", "name": "Count", "fields": [{"name": "n", "type": "long"}]});
    let reference = json!({"name": "Count", "subject": "a/b", "version": 3});
    serve(Router::new().fallback(move |uri: Uri| async move {
        let (status, body) = match uri.path() {
            _ if !is_up.load(Ordering::SeqCst) => (StatusCode::SERVICE_UNAVAILABLE, json!({})),
            "/schemas/ids/1" => (
                StatusCode::OK,
                json!({"schema": r#"["Count"]"#, "references": [reference]}),
            ),
            // This version was deleted softly.
            "/subjects/a%2Fb/versions/3" => match uri.query() {
                Some("deleted=true") => (StatusCode::OK, json!({"schema": count.to_string()})),
                _ => (StatusCode::NOT_FOUND, json!({"error_code": 40402})),
            },
            "/schemas/ids/3" => (
                StatusCode::OK,
                json!({"schema": "", "references": [{"subject": "gone", "version": 1}]}),
            ),
            "/subjects/gone/versions/1" => (StatusCode::NOT_FOUND, json!({"error_code": 40401})),
            "/schemas/ids/2" => (StatusCode::NOT_FOUND, json!({"error_code": 40403})),
            _ => (StatusCode::NOT_FOUND, json!({"error_code": 404})),
        };
        (status, body.to_string())
    }))
}

#[test]
fn a_registry_needs_no_encoded_password_and_for_http_no_certificates() {
    let fixture = Fixture::new(1);
    fixture.produce_lines(0, b"\0\0\0\0\x01\x06tea");
    let url = serve(Router::new().fallback(|headers: HeaderMap| async move {
        assert_eq!(headers["authorization"], "Basic bG9jYWxob3N0OmEvYitjI2Q=");
        json!({"schema": r#""string""#}).to_string()
    }));
    let consume = |password: &str| {
        let url = url.replace("://", &format!("://localhost:{password}@"));
        let mut command = fixture.command("consume t --format raw --decode");
        command.env("QUIPU_REGISTRY", url);
        command
    };
    let file = tempfile::NamedTempFile::new().unwrap();
    std::io::Write::write_all(&mut &file, b"a/b+c#d\n").unwrap();
    let from_file = fixture.command(&format!(
        "consume t --format raw --registry {} --registry-password-file {}",
        url.replace("://", "://localhost@"),
        file.path().display()
    ));
    for mut command in [consume("a/b+c#d"), consume("a%2Fb+c%23d"), from_file] {
        command.env("SSL_CERT_FILE", "/dev/null");
        let output = command.env_remove("SSL_CERT_DIR").output().unwrap();
        assert_eq!(output.stdout, b"\"tea\"\n", "{}", stderr(&output));
    }
    let ambiguous = consume("0/secret").output().unwrap();
    assert!(!ambiguous.status.success() && stderr(&ambiguous).contains("%2F"));
    assert!(!stderr(&ambiguous).contains("secret"));
}

#[test]
fn a_missing_or_unavailable_registry_never_leaves_undecoded_rows() {
    let fixture = Fixture::new(1);
    let is_up = Arc::new(AtomicBool::new(true));
    let url = registry(Arc::clone(&is_up));
    let export = format!("export t --out out --registry {url}");
    fixture.produce_lines(0, b"\0\0\0\0\x01\x00\x00");
    fixture.fails("export t --out out", "--registry");
    fixture.ok(&export);

    fixture.produce_lines(
        0,
        b"\0\0\0\0\x02unknown\n\0\0\0\0\x03broken\n\0\0\0\0\x01\x00\x02",
    );
    fixture.fails("export t --out out", "--registry");
    fixture.fails(&format!("{export}/wrong"), "check the URL");
    is_up.store(false, Ordering::SeqCst);
    let mut with_password = fixture.command("export t --out out");
    with_password.env("QUIPU_REGISTRY", url.replace("://", "://ada:secret@"));
    let failed = with_password.output().unwrap();
    assert!(!failed.status.success() && stderr(&failed).contains("503"));
    assert!(!stderr(&failed).contains("secret"));
    let exporter = fixture.spawn(&format!("{export} --follow --interval 20ms"));
    exporter.await_line("503");
    is_up.store(true, Ordering::SeqCst);
    fixture.await_numbers(0, 0..2);
    exporter.await_line("schema 2");
}

#[test]
fn a_schema_that_the_registry_learns_late_decodes_the_later_records() {
    let fixture = Fixture::new(1);
    let is_known = Arc::new(AtomicBool::new(false));
    let schema = json!({"type": "record", "name": "N", "fields": [{"name": "n", "type": "long"}]});
    let url = serve(Router::new().fallback({
        let is_known = Arc::clone(&is_known);
        move || async move {
            match is_known.load(Ordering::SeqCst) {
                true => (
                    StatusCode::OK,
                    json!({"schema": schema.to_string()}).to_string(),
                ),
                false => (StatusCode::NOT_FOUND, r#"{"error_code":40403}"#.to_owned()),
            }
        }
    }));
    fixture.produce(0, 0..1);
    fixture.produce_lines(0, b"\0\0\0\0\x01\x02");
    let exporter = fixture.spawn(&format!(
        "export t --out out --registry {url} --follow --interval 20ms"
    ));
    exporter.await_line("schema 1");
    is_known.store(true, Ordering::SeqCst);
    let is_decoded = (0..600).any(|_| {
        fixture.produce_lines(0, b"\0\0\0\0\x01\x0e");
        std::thread::sleep(std::time::Duration::from_millis(50));
        let batches = fixture.batches(0);
        batches
            .iter()
            .any(|batch| batch["n"].is_valid(batch.num_rows() - 1) && batch.num_rows() > 1)
    });
    assert!(is_decoded);
}

#[test]
fn consume_decodes_avro_unless_only_a_variable_asks_for_it() {
    let fixture = Fixture::new(1);
    let url = registry(Arc::new(AtomicBool::new(true)));
    let stored = b"\0\0\0\0\x01\x00\x0e\nplain\n\0\0\0\0\x03x\n";
    fixture.produce_lines(0, stored);
    for options in ["", "--last 3", "--group g"] {
        let output = fixture.ok(&format!(
            "consume t --format raw --registry {url} {options}"
        ));
        assert_eq!(output.stdout, b"{\"n\":7}\nplain\n\0\0\0\0\x03x\n");
        assert!(stderr(&output).contains("offset 2 of partition 0"));
    }
    let mut copy = fixture.command("consume t --format raw");
    assert_eq!(
        copy.env("QUIPU_REGISTRY", &url).output().unwrap().stdout,
        stored
    );
    fixture.fails(
        &format!("consume t --registry {url}/wrong"),
        "check the URL",
    );
}

#[test]
fn a_forbidden_schema_of_the_keys_fails_an_export_that_has_them() {
    let fixture = Fixture::new(1);
    let schema = json!({"type": "record", "name": "N", "fields": [{"name": "n", "type": "long"}]});
    let schema = json!({"schema": schema.to_string()}).to_string();
    let url = serve(Router::new().fallback(move |uri: Uri| async move {
        match uri.path() {
            "/schemas/ids/1" => (StatusCode::OK, schema),
            _ => (StatusCode::FORBIDDEN, r#"{"error_code":40301}"#.to_owned()),
        }
    }));
    let record = json!({"key": "\0\0\0\0\x02\x02", "value": "\0\0\0\0\x01\x0e"}).to_string();
    let arguments = ["produce", "t", "--format", "json"];
    let produce = || fixture.broker.client_ok(&arguments, record.as_bytes());
    produce().unwrap();
    let export = format!("export t --out out --registry {url}");
    fixture.fails(&export, "the schema of the key at offset 0");
    let stream = format!("consume t --format arrow --registry {url}");
    fixture.fails(&stream, "the schema of the key at offset 0");

    let printed = stderr(&fixture.ok(&format!("{export} --omit _decoded_key")));
    assert!(!printed.contains("warning"), "{printed}");
    produce().unwrap();
    fixture.ok(&export);
    assert_eq!(fixture.numbers(0), [7, 7]);
}

#[test]
fn keys_that_are_numbers_cause_few_requests() {
    let fixture = Fixture::new(1);
    let requests = Arc::new(AtomicUsize::new(0));
    let url = serve(Router::new().fallback({
        let requests = Arc::clone(&requests);
        move |uri: Uri| async move {
            requests.fetch_add(1, Ordering::SeqCst);
            match uri.path() {
                "/schemas/ids/1" => (StatusCode::OK, r#"{"schema":"\"long\""}"#),
                _ => (StatusCode::NOT_FOUND, r#"{"error_code":40403}"#),
            }
        }
    }));
    let mut lines: String = (100..1100).map(|n| format!("\0{n:04}key:v\n")).collect();
    lines.insert_str(0, "\0\0\0\0\x01\x0e:first\n");
    lines.push_str("\0\0\0\0\x01\x10:last\n");
    let produce = ["produce", "t", "--key-separator", ":"];
    fixture
        .broker
        .client_ok(&produce, lines.as_bytes())
        .unwrap();
    let printed = fixture.ok(&format!("consume t --registry {url}")).stdout;
    assert!(printed.starts_with(b"0\t0\t7\tfirst\n") && printed.ends_with(b"\t8\tlast\n"));
    assert!(requests.load(Ordering::SeqCst) < 100, "{requests:?}");
}

#[test]
fn a_lasting_refusal_of_s3_ends_an_export_that_follows() {
    let fixture = Fixture::new(1);
    fixture.produce(0, 0..1);
    for (status, code) in [(400, "ExpiredToken"), (301, "PermanentRedirect")] {
        let response = (
            StatusCode::from_u16(status).unwrap(),
            format!("<Error><Code>{code}</Code></Error>"),
        );
        let endpoint = serve(Router::new().fallback(move || async move { response }));
        let mut export = fixture.command("export t --out s3://lake/x --follow --interval 20ms");
        export.envs([
            ("AWS_ENDPOINT_URL", &*endpoint),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
            ("AWS_REGION", "us-east-1"),
        ]);
        let message = stderr(&export.output().unwrap());
        assert!(message.contains("start the export again"), "{message}");
    }
}
