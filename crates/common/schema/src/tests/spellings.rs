//! The spellings that clients give one schema.

use super::{assert_invalid, parse, referenced};
use crate::{
    Format::{self, Avro, Json, Protobuf},
    Level, Schema,
};

fn form(format: Format, text: &str, references: &[(&str, &str)], normalize: bool) -> String {
    Schema::common_form(format, text, &referenced(references), normalize).unwrap()
}

fn record(name: &str, fields: &[&str]) -> String {
    let fields = (0..).zip(fields);
    let fields: Vec<_> = fields
        .map(|(n, it)| format!(r#"{{"name":"f{n}","type":{it}}}"#))
        .collect();
    format!(
        r#"{{"type":"record","name":"{name}","fields":[{}]}}"#,
        fields.join(",")
    )
}

#[test]
fn avro_references_are_written_out_at_their_first_use() {
    let city = r#"{"type":"enum","name":"City","symbols":["A"]}"#;
    let address = record("geo.Address", &[city, r#"["null","Address"]"#]);
    let references = [("geo.Address", &*address)];
    let order = record(
        "shop.Order",
        &[r#""geo.City""#, r#""geo.Address""#, r#""geo.Address""#],
    );
    let written_out = record(
        "shop.Order",
        &[
            &city.replace("City", "geo.City"),
            &record("geo.Address", &[r#""City""#, r#"["null","geo.Address"]"#]),
            r#""geo.Address""#,
        ],
    );
    let resolved = form(Avro, &order, &references, false);
    assert_eq!(resolved, form(Avro, &written_out, &[], false));
    let (alone, referring) = (
        parse(Avro, &resolved, &[]),
        parse(Avro, &order, &references),
    );
    assert_eq!(Level::Full.check(&alone, &referring), []);
}

#[test]
fn only_the_avro_attributes_that_java_drops_do_not_count() {
    let fixed = |more| format!(r#"{{"type":"fixed","name":"F","size":1{more}}}"#);
    for (one, other, is_equal) in [
        (
            r#"{"type":"array","items":"int","name":"a","doc":"b"}"#,
            r#"{"type":"array","items":"int"}"#,
            true,
        ),
        (r#"{"type":"int","doc":"a"}"#, r#""int""#, true),
        (
            r#""int","aliases":[],"order":"ascending","doc":null"#,
            r#""int""#,
            true,
        ),
        (
            &fixed(r#","aliases":["a.G"]"#),
            &fixed(r#","aliases":["G"]"#),
            true,
        ),
        (
            &fixed(r#","aliases":["b.G"]"#),
            &fixed(r#","aliases":["G"]"#),
            false,
        ),
        (r#"{"type":"int","logicalType":"date"}"#, r#""int""#, false),
        (r#""int","doc":"a""#, r#""int""#, false),
        (r#""int","default":1"#, r#""int""#, false),
        (r#""int","order":"descending""#, r#""int""#, false),
    ] {
        let [a, b] = [one, other].map(|it| form(Avro, &record("a.R", &[it]), &[], false));
        assert_eq!(a == b, is_equal, "{a} {b}");
    }
}

#[test]
fn a_long_chain_of_avro_references_is_refused() {
    let link = |n: usize| record(&format!("T{}", n + 1), &[&format!(r#""T{n}""#)]);
    let mut texts = vec![record("T0", &[])];
    texts.extend((0..200).map(link));
    let references: Vec<_> = texts.iter().map(|it| ("T", it.as_str())).collect();
    let error = Schema::common_form(Avro, &link(200), &referenced(&references), false);
    assert!(error.unwrap_err().to_string().contains("levels deep"));
}

#[test]
fn the_order_of_protobuf_fields_counts_as_in_java() {
    let (oneof, cents) = ("oneof o { string b = 2; string c = 3; }", "int64 d = 4;");
    let (first, second) = ("map<int32, int32> a = 1;", "map<int32, int32> e = 5;");
    for (one, other, equal_without_and_with_normalize) in [
        (
            format!("{oneof} {cents}"),
            format!("{cents} {oneof}"),
            [true, true],
        ),
        (
            format!("int32 a = 1; {cents}"),
            format!("{cents} int32 a = 1;"),
            [false, true],
        ),
        (
            format!("{oneof} {cents}"),
            format!("{oneof} int32 d = 4;"),
            [false, false],
        ),
        // The header of a value would name another message.
        (
            format!("{second} message N {{}} {first}"),
            format!("message N {{}} {first} {second}"),
            [false, false],
        ),
    ] {
        let is_equal = |normalize| {
            let file = |it: &String| format!("syntax = \"proto3\"; message M {{ {it} }}");
            form(Protobuf, &file(&one), &[], normalize)
                == form(Protobuf, &file(&other), &[], normalize)
        };
        assert_eq!(
            [false, true].map(is_equal),
            equal_without_and_with_normalize,
            "{one}"
        );
    }
}

#[test]
fn comments_are_ignored_outside_of_strings() {
    let text = "// a \"b\r\n{\"type\": /* é\n*/ \"string\", \"doc\": \"\\\"http://a/*\"} // c";
    for format in [Avro, Json] {
        let expected = r#"{"type":"string","doc":"\"http://a/*"}"#;
        assert_eq!(parse(format, text, &[]).text(), expected);
        assert_invalid(format, "/* a\n*/ {\n\"type\" 1}", "line 3 column 8");
        assert_invalid(format, "{} /* a", "not JSON");
    }
}
