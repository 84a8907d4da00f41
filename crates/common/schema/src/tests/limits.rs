//! Schemas that would exhaust the stack, the memory or the time of a simple implementation.

use super::{assert_invalid, parse, referenced, verdict};
use crate::{
    Format::{self, Avro, Json, Protobuf},
    MAX_DEPTH, MAX_REFERENCES, MAX_SCHEMA_BYTES, Schema,
};

fn nested(open: &str, core: &str, close: &str, depth: usize) -> String {
    [&open.repeat(depth), core, &close.repeat(depth)].concat()
}

fn joined(count: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    (1..=count).map(item).collect::<Vec<_>>().join(separator)
}

#[test]
fn size_and_references_are_limited() {
    let large = " ".repeat(MAX_SCHEMA_BYTES + 1);
    for format in Format::ALL {
        assert_invalid(format, &large, "more than 1048576 bytes");
        assert_invalid(format, " ", "it is empty");
        for (references, problem) in [
            (
                vec![("a", "{}"); MAX_REFERENCES + 1],
                "more than 256 schemas",
            ),
            (vec![("a", &*large); 4], "more than 4194304 bytes"),
        ] {
            let error = Schema::parse(format, "{}", &referenced(&references)).unwrap_err();
            assert!(error.to_string().contains(problem), "{error}");
        }
    }
    assert_invalid(
        Json,
        &format!("[{}0]", "{},".repeat(100_000)),
        "objects and arrays",
    );
}

#[test]
fn the_deepest_schemas_fit_the_stack() {
    for (format, open, core, depth, problem) in [
        (
            Avro,
            r#"{"type":"array","items":"#,
            r#""int""#,
            MAX_DEPTH,
            "100 levels",
        ),
        (Json, r#"{"items":"#, "false", MAX_DEPTH, "100 levels"),
        (Protobuf, "message M {", "", 31, "nested messages"),
    ] {
        parse(format, &nested(open, core, "}", depth), &[]);
        assert_invalid(format, &nested(open, core, "}", depth + 1), problem);
    }
    let option = format!("option (a) = {{ {} }};", nested("a <", "", ">", 10_000));
    assert_invalid(Protobuf, &option, "16 levels");
}

/// Each type uses the one before it twice, so there are 2^2000 paths of 2000 steps.
#[test]
fn long_chains_of_shared_types_are_compared() {
    let chain = |separator, link: &str| {
        joined(2000, separator, |at| {
            link.replace("NEXT", &format!("T{}", at - 1))
                .replace("THIS", &format!("T{at}"))
        })
    };
    let avro = chain(
        ",",
        r#"{"type":"record","name":"THIS",
        "fields":[{"name":"a","type":"NEXT"},{"name":"b","type":"NEXT"}]}"#,
    );
    let json = chain(
        ",",
        r##""THIS":{"items":[{"$ref":"#/NEXT"},{"$ref":"#/NEXT"}]}"##,
    );
    let protobuf = chain(
        "",
        "message THIS { optional NEXT a = 1; optional NEXT b = 2; }",
    );
    for (format, root, types, ends, rule) in [
        (
            Avro,
            r#""T2000""#,
            format!(r#"[{{"type":"fixed","name":"T0","size":END}},{avro}]"#),
            ["1", "2"],
            "FIXED_SIZE_MISMATCH",
        ),
        (
            Json,
            r#"{"$ref":"t#/T2000"}"#,
            format!(r#"{{"T0":END,{json}}}"#),
            ["true", "false"],
            "TYPE_NARROWED",
        ),
        (
            Protobuf,
            "import 't'; message M { optional T2000 a = 1; }",
            format!("message T0 {{ optional END a = 1; }} {protobuf}"),
            ["bool", "T0"],
            "FIELD_KIND_CHANGED",
        ),
    ] {
        let [old, new] = ends.map(|end| {
            Schema::parse(
                format,
                root,
                &referenced(&[("t", &types.replace("END", end))]),
            )
            .unwrap()
        });
        assert_eq!(verdict(&old, &old), "ok");
        let verdict = verdict(&old, &new);
        assert!(verdict.ends_with(rule) && verdict.len() < 1000, "{verdict}");
    }
}

#[test]
fn a_large_union_can_grow_but_its_comparison_is_bounded() {
    let union = |count, number: fn(usize) -> usize| {
        let branch = |at| format!(r#"{{"type":"object","required":["p{}"]}}"#, number(at));
        Schema::parse(
            Json,
            &format!(r#"{{"oneOf":[{}]}}"#, joined(count, ",", branch)),
            &[],
        )
        .unwrap()
    };
    assert_eq!(
        verdict(&union(300, |at| at), &union(301, |at| at - 1)),
        "ok"
    );
    assert_eq!(
        verdict(&union(700, |at| at), &union(700, |at| 701 - at)),
        "TOO_COMPLEX"
    );
}

#[test]
fn text_that_a_parser_would_multiply_is_refused() {
    let long = "a".repeat(600);
    assert_invalid(
        Avro,
        &format!(r#"{{"type":"fixed","name":"{long}.F"}}"#),
        "512 bytes",
    );
    assert_invalid(Protobuf, &format!("package {long};"), "512 bytes");
    assert_invalid(
        Protobuf,
        &format!("extend /* {{ */ {long} {{}}"),
        "512 bytes",
    );
    let ranges = joined(900, ",", |at| at.to_string());
    let text = format!(
        "message M {{ extensions {ranges} [(a) = ';{}']; }}",
        long.repeat(500)
    );
    assert_invalid(Protobuf, &text, "too complex");
    assert_invalid(
        Protobuf,
        "message M { reserved 1 to 9, 9; }",
        "the number 9 twice",
    );

    let open = |at| format!(r#"{{"type":"record","name":"R{at}","fields":[{{"name":"a","type":"#);
    let fields = joined(9000, "", |at| {
        format!(r#"}},{{"name":"f{at}","type":"int""#)
    });
    let text = format!(
        r#"{}"int"{fields}{}"#,
        joined(30, "", open),
        "}]}".repeat(30)
    );
    assert_invalid(Avro, &text, "too complex");
}

/// Both branches fit at each level, and only the innermost value fits neither.
#[test]
fn the_check_of_a_default_is_bounded() {
    let default = nested(r#"{"a":"#, "1", "}", 60);
    let text = format!(
        r#"{{"type":"record","name":"A","fields":[{{"name":"a","default":{default},"type":["A",
        {{"type":"record","name":"B","fields":[{{"name":"a","type":["A","B"]}}]}}]}}]}}"#
    );
    assert_invalid(Avro, &text, "too complex");
}
