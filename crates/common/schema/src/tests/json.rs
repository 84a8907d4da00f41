//! JSON Schema. `tests/schemas` also checks the verdicts with a validator.

use super::{assert_changes, assert_invalid, parse, verdict};
use crate::{Format::Json, Schema};

fn schema(keywords: &str) -> Schema {
    parse(Json, &format!("{{{keywords}}}"), &[])
}

#[test]
fn scalars_can_only_widen() {
    assert_changes(
        schema,
        r#"
        "type":"integer" -> "type":["number","null"] => ok
        "type":"number" -> "type":"integer" => $ TYPE_NARROWED
        "type":"integer" -> "maxLength":1 => ok
        "maxLength":2 -> "maxLength":1 => $ SIZE_NARROWED
        "minimum":0 -> "exclusiveMinimum":0 => $ RANGE_NARROWED
        "maximum":5,"exclusiveMaximum":true -> "exclusiveMaximum":5 => ok
        "type":"integer","exclusiveMinimum":0 -> "minimum":1 => ok
        "multipleOf":0.3 -> "multipleOf":0.1 => ok
        "multipleOf":2 -> "multipleOf":4 => $ MULTIPLE_OF_CHANGED
        "multipleOf":1e17 -> "multipleOf":3 => $ MULTIPLE_OF_CHANGED
        "multipleOf":1e300 -> "multipleOf":0.0625 => ok
        "enum":[0,-1.5] -> "multipleOf":0.5 => ok
        "type":"integer","maximum":1e17 -> "exclusiveMaximum":1e17 => $ RANGE_NARROWED
        "pattern":"a" -> "pattern":"b" => $ PATTERN_CHANGED
        "enum":["ab",1.0] -> "pattern":"^a","enum":[1,"ab",null] => ok
        "enum":["a","b"] -> "const":"a" => $ ENUM_NARROWED
        "type":"boolean" -> "enum":[true,false] => ok"#,
    );
}

#[test]
fn containers_respect_their_content_models() {
    assert_changes(
        schema,
        r#"
        -> "properties":{"a":{"type":"null"}} => $.a PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL
        "additionalProperties":false -> "properties":{"a":{"type":"null"}} => ok
        "unevaluatedProperties":false -> "properties":{"a":{"type":"null"}} => ok
        "properties":{"a":{}},"additionalProperties":false
            -> "additionalProperties":false => $.a PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL
        -> "additionalProperties":false => $ ADDITIONAL_PROPERTIES_REMOVED
        -> "required":["a"] => $.a REQUIRED_PROPERTY_ADDED
        -> "required":["a"],"properties":{"a":{"default":1}} => ok
        "patternProperties":{"^a":{"type":"null"}} -> "properties":{"ab":{"type":"null"}} => ok
        "patternProperties":{"(?=a)":{"type":"null"}},"properties":{"b":{}}
            -> "properties":{"a":{"type":"null"}} => $.a TYPE_NARROWED
        "dependencies":{"a":["b"]}
            -> "dependentRequired":{"a":["b","c"]} => $.(with a).c REQUIRED_PROPERTY_ADDED
        "items":[{"type":"null"}],"additionalItems":false -> "items":{"type":"null"} => ok
        "prefixItems":[{"type":"null"}] -> "items":{"type":"null"} => $[] TYPE_NARROWED
        -> "uniqueItems":true => $ UNIQUE_ITEMS_ADDED"#,
    );
}

#[test]
fn combinations_need_a_proof() {
    assert_changes(
        schema,
        r#"
        "type":["null","string"] -> "oneOf":[{"type":"string"},{"type":"null"}] => ok
        "enum":[1,2] -> "oneOf":[{"const":2},{"const":1}] => ok
        "enum":[1,3] -> "oneOf":[{"const":2},{"const":1}] => $ UNION_NARROWED
        "anyOf":[{"minimum":1},{"maximum":2}]
            -> "oneOf":[{"minimum":1},{"maximum":2}] => $ UNION_NARROWED
        "allOf":[{"minimum":1},{"maximum":2}] -> "allOf":[{"maximum":3},{"minimum":0}] => ok
        "oneOf":[{"anyOf":[{"const":1},{"const":2}]},{"const":3}]
            -> "oneOf":[{"anyOf":[{"const":1},{"const":2}]},{"const":3},{"const":4}] => ok
        "not":{"type":"number"} -> "not":{"type":"integer"} => ok
        "not":{"type":"integer"} -> "not":{"type":"number"} => $.(not) TYPE_NARROWED
        "if":{"minimum":1},"then":{"maximum":2} -> "if":{"minimum":1},"then":{"maximum":3} => ok
        -> "contains":{"const":1} => $ UNDECIDABLE
        "allOf":[{"properties":{"a":{}}}],"unevaluatedProperties":false
            -> "allOf":[{}],"unevaluatedProperties":false => $ UNDECIDABLE"#,
    );
}

#[test]
fn a_keyword_counts_only_in_the_drafts_that_enforce_it() {
    let build = |keywords: &str| {
        let old = keywords.replace(
            "OLD",
            r#""$schema":"http://json-schema.org/draft-07/schema""#,
        );
        schema(&old.replace(
            "NEW",
            r#""$schema":"https://json-schema.org/draft/2020-12/schema""#,
        ))
    };
    assert_changes(
        build,
        r#"
        OLD,"unevaluatedProperties":false
            -> NEW,"unevaluatedProperties":false => $ ADDITIONAL_PROPERTIES_REMOVED
        OLD,"prefixItems":[{"type":"null"}]
            -> NEW,"prefixItems":[{"type":"null"}] => $[0] TYPE_NARROWED"#,
    );
}

#[test]
fn references_are_followed_by_pointer_anchor_name_and_id() {
    for address in [
        "#/$defs/a~1b%20c",
        "#local",
        "money.json#/$defs/cents",
        "./money.json#cents",
        "urn:shop:money#/$defs/cents",
    ] {
        let [old, new] = ["number", "integer"].map(|kind| {
            let cents = format!(r#"{{"$anchor":"cents","type":"{kind}"}}"#);
            let money = format!(r#"{{"$id":"urn:shop:money","$defs":{{"cents":{cents}}}}}"#);
            let text = format!(
                r##"{{"$id":"urn:shop:order",
                "properties":{{"next":{{"$ref":"#"}},"price":{{"$ref":"{address}"}}}},
                "$defs":{{"a/b c":{{"$anchor":"local","type":"{kind}"}}}}}}"##
            );
            parse(Json, &text, &[("money.json", &money)])
        });
        assert_eq!(verdict(&old, &new), "$.price TYPE_NARROWED", "{address}");
        assert_eq!(verdict(&new, &old), "ok");
    }
}

#[test]
fn only_new_schemas_need_valid_keywords() {
    for (text, problem) in [
        (
            r#"{"properties":{"a":{"type":"int"}}}"#,
            r#"a: "type" must be"#,
        ),
        (
            r#"{"required":true}"#,
            r#""required" must be an array of strings"#,
        ),
        (r#"{"$ref":"other.json"}"#, "add a reference with that name"),
    ] {
        assert_invalid(Json, text, problem);
        Schema::parse_lenient(Json, text, &[]).unwrap();
    }
}

#[test]
fn the_normal_form_sorts_keys() {
    let schema = schema(r#""type": "object", "title": "An order""#);
    assert_eq!(schema.text(), r#"{"type":"object","title":"An order"}"#);
    assert_eq!(
        schema.normal_form(),
        r#"{"title":"An order","type":"object"}"#
    );
    assert_eq!(schema.record_names(), ["An order"]);
}
