//! Inference, schemas, and the decoding of JSON.
#![allow(clippy::unwrap_used, reason = "the schemas of the tests are valid")]

use proptest::prelude::*;
use quipu_columnar::{Decoder, Schema};
use serde_json::{Value, json};

use super::{bytes, convert, infer};

fn inferred(values: &[&str]) -> String {
    serde_json::to_string(&infer(&Decoder::Json, values)).unwrap()
}

fn schema(text: &str) -> Schema {
    serde_json::from_str(text).unwrap()
}

#[test]
fn inference_keeps_the_order_of_fields_and_widens_their_types() {
    let values = [
        r#"{"z": 1, "price": 1, "mixed": 1, "never": null, "o": {"a": true}, "l": [], "e": {}}"#,
        r#"{"z": 9007199254740993, "price": 1.5, "mixed": "one", "o": {"b": "x"}, "l": [1]}"#,
        r#"{"huge": 18446744073709551615}"#,
        r#"{"z": "a value with a syntax error has no effect", "#,
    ];
    let expected = concat!(
        r#"{"z":"integer","price":"float","mixed":"integer","never":"null","#,
        r#""o":{"a":"boolean","b":"string"},"l":["integer"],"e":"json","huge":"decimal(38,0)"}"#
    );
    assert_eq!(inferred(&values), expected);
}

#[test]
fn floats_with_an_exponent_are_no_codes() {
    let mut inference = quipu_columnar::Inference::new(true);
    let value = br#"{"a":"1e-05","b":"1.5E+10","c":"12e3","d":"1e-x"}"#;
    inference.observe(&Decoder::Json, value).unwrap();
    let expected = schema(r#"{"a":"float","b":"float","c":"string","d":"string"}"#);
    assert_eq!(inference.finish(), expected);
}

#[test]
fn text_with_more_digits_than_a_float_holds_stays_a_string() {
    let mut inference = quipu_columnar::Inference::new(true);
    let value = br#"{"a":"12345678901234567.89","b":"1.10","c":"0.30000000000000004",
        "d":"0.10000000000000001","e":"-0.00"}"#;
    inference.observe(&Decoder::Json, value).unwrap();
    let expected = schema(r#"{"a":"string","b":"float","c":"float","d":"float","e":"float"}"#);
    assert_eq!(inference.finish(), expected);
}

#[test]
fn a_number_with_more_digits_than_a_float_holds_is_a_decimal_or_json() {
    let value = r#"{"a":12345678901234567.89,"b":1e-400,"c":0.1,"d":-0.0,"e":-Infinity,
        "f":0.12345678901234567,"g":1.500000000000000000000,"h":1e23,"i":5e-324}"#;
    let expected = concat!(
        r#"{"a":"decimal(38,2)","b":"json","c":"float","d":"float","e":"float","#,
        r#""f":"float","g":"float","h":"float","i":"float"}"#
    );
    assert_eq!(inferred(&[value]), expected);
}

#[test]
fn seconds_of_the_last_century_do_not_land_in_1970() {
    let schema = schema(r#"{"t":"timestamp"}"#);
    let rows = |value| convert(&Decoder::Json, &schema, &[value]);
    let expected = rows(r#"{"t":"1999-01-01T00:00:00Z"}"#);
    assert_eq!(rows(r#"{"t":915148800}"#), expected);
    assert_eq!(rows(r#"{"t":"915148800000"}"#), expected);
}

#[test]
fn leap_second_stays_in_the_rest() {
    let schema = schema(r#"{"t":"timestamp"}"#);
    let value = r#"{"t":"2016-12-31T23:59:60Z"}"#;
    let expected = json!({"t": 1_483_228_800_000_000_i64, "_rest": value});
    assert_eq!(convert(&Decoder::Json, &schema, &[value]), [expected]);
}

#[test]
fn text_has_the_type_of_its_values_unless_one_of_them_is_a_code() {
    let mut inference = quipu_columnar::Inference::new(true);
    for value in [
        r#"{"i":"1","f":"2","zip":"10115","b":"True","d":"2026-01-01","t":"","e":"","x":"1","id":"1"}"#,
        r#"{"i":"","f":"2.5","zip":"01067","b":"false","t":"2026-01-01T10:00:00Z","x":1,"id":"12E3"}"#,
    ] {
        inference.observe(&Decoder::Json, value.as_bytes()).unwrap();
    }
    let expected = concat!(
        r#"{"i":"integer","f":"float","zip":"string","b":"boolean","d":"date","#,
        r#""t":"timestamp","e":"string","x":"integer","id":"string"}"#
    );
    assert_eq!(
        serde_json::to_string(&inference.finish()).unwrap(),
        expected
    );
}

#[test]
fn names_that_an_engine_would_confuse_get_a_number() {
    let values = [r#"{"id":1,"ID":2,"_Offset":3,"partition":4,"":5,"id":6,"ID__2":{"a":7,"A":8}}"#];
    let rows = convert(&Decoder::Json, &schema(&inferred(&values)), &values);
    let expected = json!({
        "id": 1, "ID__2": 2, "_Offset__2": 3, "partition__2": 4, "__2": 5,
        "ID__2__2": {"a": 7, "A__2": 8}, "_rest": r#"{"id":6}"#,
    });
    assert_eq!(rows, [expected]);
}

#[test]
fn inference_limits_the_width_and_the_depth() {
    let object = |fields: usize| -> Value { (0..fields).map(|n| (n.to_string(), n)).collect() };
    let wide: Value = serde_json::from_str(&inferred(&[&object(1500).to_string()])).unwrap();
    assert_eq!(wide.as_object().unwrap().len(), 1000);
    let map = json!({"map": object(101)}).to_string();
    assert_eq!(inferred(&[&map]), r#"{"map":"json"}"#);
    let deep = format!(r#"{{"a":{}1{}}}"#, "[".repeat(50), "]".repeat(50));
    assert_eq!(inferred(&[&deep]), r#"{"a":[[[[[[[["json"]]]]]]]]}"#);
}

#[test]
fn each_type_holds_its_values() {
    let schema = schema(
        r#"{"b": "boolean", "i": "integer", "f": ["float"], "s": "string", "y": "bytes",
            "j": "json", "t": ["timestamp"], "d": "date", "n": ["decimal(5,2)"]}"#,
    );
    let value = r#" { "n": [-1.5, "999.990", 7], "b": true, "i": -9223372036854775808,
        "f": [1, 2.5e3, NaN, null], "s": "gr\u00f6\"\n", "y": "/wA=", "j": {"any": [1]},
        "t": ["1970-01-01T01:00:01.000002+01:00", 5], "d": "1970-02-01" } "#;
    let expected = json!({
        "b": true, "i": i64::MIN, "f": [1.0, 2500.0, "NaN", null], "s": "grö\"\n",
        "y": r"\xff\x00", "j": r#"{"any": [1]}"#, "t": [1_000_002, 5000], "d": 31,
        "n": ["-1.50", "999.99", "7.00"],
    });
    assert_eq!(convert(&Decoder::Json, &schema, &[value]), [expected]);
}

#[test]
fn text_fills_typed_columns_like_the_values_that_it_contains() {
    let schema =
        schema(r#"{"i":"integer","f":"float","b":"boolean","t":["timestamp"],"d":"date"}"#);
    let rows = |value| convert(&Decoder::Json, &schema, &[value]);
    let time = "1798243200000";
    let typed = format!(r#"{{"i":-10,"f":0.5,"b":true,"t":[{time},{time},{time},{time}]}}"#);
    let text = r#"{"i":"-10","f":"0.5","b":"TRUE","d":"",
        "t":[1798243200,"1798243200","2026-12-26T00:00:00+0000","2026-12-26 01:00:00+01"]}"#;
    assert_eq!(rows(text), rows(&typed));
    assert_eq!(rows(text)[0]["i"], -10);
}

#[test]
fn a_field_that_does_not_fit_is_kept_and_never_rounded() {
    for (column, field) in [
        (r#""integer""#, "1.5"),
        (r#""integer""#, "9223372036854775808"),
        (r#""integer""#, r#""007""#),
        (r#""integer""#, r#""+49""#),
        (r#""float""#, r#""1,5""#),
        (r#""boolean""#, r#""maybe""#),
        (r#""timestamp""#, r#""01/02/2026 10:00:00""#),
        (r#""float""#, "9007199254740993"),
        (r#""float""#, "9007199254740993.0"),
        (r#""float""#, "9.007199254740993e15"),
        (r#""float""#, "99999999999999.99"),
        (r#""float""#, "0.12345678901234567891"),
        (r#""float""#, "1e999"),
        (r#""float""#, "-1e-999"),
        (r#""float""#, "1.2345e-322"),
        (r#""float""#, r#""0.12345678901234567""#),
        (r#""float""#, r#""12345678901234567.89""#),
        (r#""float""#, r#""1e-999""#),
        (r#""string""#, "1"),
        (r#""date""#, r#""2026-02-30""#),
        (r#""timestamp""#, "9223372036854775807"),
        (r#""timestamp""#, "1798243200000000"),
        (r#""decimal(5,2)""#, "1.234"),
        (r#""decimal(5,2)""#, "1000"),
        (r#""decimal(5,2)""#, r#""""#),
        (r#"["integer"]"#, "1"),
        (r#"{"a":"string"}"#, "[]"),
    ] {
        let schema = schema(&format!(r#"{{"x": {column}, "after": "integer"}}"#));
        let value = format!(r#"{{"x":{field},"after":1}}"#);
        let rows = convert(&Decoder::Json, &schema, &[&value]);
        assert_eq!(rows[0]["x"], Value::Null, "{value}");
        assert_eq!(rows[0]["after"], 1, "{value}");
        assert_eq!(rows[0]["_rest"], format!(r#"{{"x":{field}}}"#));
        assert!(rows[0]["_error"].as_str().unwrap().contains(r#""x""#));
    }
}

#[test]
fn a_nested_value_that_does_not_fit_is_null_alone() {
    let schema = schema(r#"{"o": {"a": "string", "b": "integer"}, "l": ["float"]}"#);
    let value = r#"{"o":{"a":"x","b":[]},"l":[1.5,12345678901234567.89]}"#;
    let expected = json!({
        "o": {"a": "x"}, "l": [1.5, null], "_rest": r#"{"o":{"b":[]},"l":[1.5,12345678901234567.89]}"#,
        "_error": r#"field "o.b" does not fit the type of its column and is in _rest"#,
    });
    assert_eq!(convert(&Decoder::Json, &schema, &[value]), [expected]);
}

#[test]
fn new_fields_are_kept_without_an_error() {
    let schema = schema(r#"{"o": {"a": "integer"}}"#);
    let rows = convert(
        &Decoder::Json,
        &schema,
        &[r#"{"new":[1] , "o":{"a":1,"b":2}}"#],
    );
    let rest = r#"{"new":[1],"o":{"b":2}}"#;
    assert_eq!(rows, [json!({"o": {"a": 1}, "_rest": rest})]);
}

#[test]
fn nanoseconds_are_kept_in_the_rest() {
    let value = r#"{"t":"1970-01-01T00:00:00.000001999Z"}"#;
    let rows = convert(&Decoder::Json, &schema(r#"{"t": "timestamp"}"#), &[value]);
    assert_eq!(rows, [json!({"t": 1, "_rest": value})]);
}

#[test]
fn a_number_with_the_digits_of_a_date_is_kept_in_the_rest() {
    let schema = schema(r#"{"t": "timestamp"}"#);
    for (number, is_kept) in [
        (20_260_101_i64, true),
        (20_260_101_120_000, true),
        (0, false),
        (-86_400_000, false),
        (253_402_300_799_000, false),
    ] {
        for value in [json!({"t": number}), json!({"t": number.to_string()})] {
            let value = value.to_string();
            let rows = convert(&Decoder::Json, &schema, &[&value]);
            assert_eq!(rows[0]["t"], number * 1000);
            assert_eq!(rows[0]["_rest"].as_str(), is_kept.then_some(value.as_str()));
        }
    }
}

#[test]
fn an_undecodable_value_keeps_its_bytes_and_affects_no_other_row() {
    let schema = schema(r#"{"l": ["string"], "n": "integer"}"#);
    let deep = format!(r#"{{"x":{}"#, "[".repeat(100_000));
    let good: &[u8] = br#"{"l": ["a"], "n": 1}"#;
    for bad in [
        &b""[..],
        b"text",
        b"[1]",
        b"{\"l\": [\"\xff\"]}",
        b"\x00\x00\x00\x00\x01data",
        br#"{"l": ["x", "y"], "n": 5"#,
        br#"{"l": ["x", "y"], "n": 5} more"#,
        deep.as_bytes(),
    ] {
        let mut rows = convert(&Decoder::Json, &schema, &[good, bad, good]);
        assert!(rows[1].as_object_mut().unwrap().remove("_error").is_some());
        let good = json!({"l": ["a"], "n": 1});
        assert_eq!(rows, [good.clone(), json!({"_value": bytes(bad)}), good]);
    }
}

#[test]
fn a_small_record_cannot_expand_to_gigabytes() {
    let item: Value = (0..1000).map(|n| (n.to_string(), "integer")).collect();
    let schema = schema(&json!({"l": [item]}).to_string());
    let value = json!({"l": vec![json!({}); 300_000]}).to_string();
    let rows = convert(&Decoder::Json, &schema, &[&value]);
    assert_eq!(rows[0]["l"], Value::Null);
    assert_eq!(rows[0]["_rest"], value);
}

#[test]
fn invalid_schemas_are_refused() {
    for text in [
        r#""integer""#,
        r#"{"a": "int"}"#,
        r#"{"a": "decimal(39,0)"}"#,
        r#"{"a": "decimal(2,3)"}"#,
        r#"{"a": []}"#,
        r#"{"a": ["integer", "float"]}"#,
        r#"{"a": {}}"#,
        r#"{"a": {"b": "json", "b": "json"}}"#,
        &format!(r#"{{"a": {}"json"{}}}"#, "[".repeat(17), "]".repeat(17)),
    ] {
        assert!(serde_json::from_str::<Schema>(text).is_err(), "{text}");
    }
}

#[test]
fn a_schema_keeps_the_names_and_the_nesting_of_columns() {
    let earlier = schema(r#"{"a": "integer"}"#);
    let extends = |text| schema(text).check_extends(&earlier).is_ok();
    assert!(extends(r#"{"b": "string", "a": "integer"}"#));
    assert!(extends(r#"{"a": "float"}"#));
    assert!(!extends(r#"{"a": ["integer"]}"#));
    assert!(!extends(r#"{"A": "string", "a": "integer"}"#));
    assert!(!extends(r#"{"b": "string"}"#));
}

/// Objects whose few names collide often, with different types.
pub(crate) fn objects() -> impl Strategy<Value = Vec<Value>> {
    fn object(values: impl Strategy<Value = Value>) -> impl Strategy<Value = Value> {
        prop::collection::btree_map("[a-c]", values, 0..4).prop_map(Value::from_iter)
    }
    let scalar = prop_oneof![
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        // An empty text is null in a column of another type.
        "[a\"ö]{1,3}".prop_map(Value::from),
    ];
    let value = scalar.prop_recursive(3, 16, 3, |inner| {
        let list = prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from);
        prop_oneof![list, object(inner)]
    });
    prop::collection::vec(object(value), 1..8)
}

/// Parses the columns that have the type `json`.
fn parse_json_columns(value: Value, column: &Value) -> Value {
    match value {
        Value::String(text) if column == "json" => serde_json::from_str(&text).unwrap(),
        Value::Array(items) => {
            let items = items.into_iter();
            items.map(|it| parse_json_columns(it, &column[0])).collect()
        }
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, it)| (name.clone(), parse_json_columns(it, &column[&name])))
            .collect(),
        other => other,
    }
}

/// Puts the values of `_rest` back in their places.
fn merge(value: &mut Value, rest: Value) {
    match (value.is_object(), rest) {
        (true, Value::Object(rest)) => rest
            .into_iter()
            .for_each(|(name, it)| merge(&mut value[name], it)),
        (_, rest) => *value = rest,
    }
}

proptest! {
    #[test]
    fn a_printed_float_fits(number in any::<f64>()) {
        let texts = [json!(number).to_string(), format!("{number:.16e}"), format!("{number:.20e}")];
        let value = format!(r#"{{"x":[{}]}}"#, texts.join(","));
        let rows = convert(&Decoder::Json, &schema(r#"{"x":["float"]}"#), &[value]);
        prop_assert_eq!(&rows[0]["_error"], &Value::Null);
    }

    #[test]
    fn the_columns_and_the_rest_restore_each_object(objects in objects(), sampled in 0..8_usize) {
        let values: Vec<_> = objects.iter().map(Value::to_string).collect();
        let schema = infer(&Decoder::Json, &values[..sampled.min(values.len())]);
        let rows = convert(&Decoder::Json, &schema, &values);
        for (row, object) in rows.into_iter().zip(objects) {
            let mut row = parse_json_columns(row, &json!(schema));
            let fields = row.as_object_mut().unwrap();
            fields.remove("_error");
            if let Some(Value::String(rest)) = fields.remove("_rest") {
                merge(&mut row, serde_json::from_str(&rest).unwrap());
            }
            prop_assert_eq!(row, object);
        }
    }
}
