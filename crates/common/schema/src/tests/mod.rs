//! Tests through the public interface, and of the search for proofs.

mod avro;
mod json;
mod limits;
mod proof;
mod protobuf;
mod spellings;

use crate::{Format, Level, Referenced, Schema};

fn referenced<'a>(references: &[(&'a str, &'a str)]) -> Vec<Referenced<'a>> {
    references
        .iter()
        .map(|&(name, text)| Referenced { name, text })
        .collect()
}

/// Also checks what holds for every schema.
#[track_caller]
fn parse(format: Format, text: &str, references: &[(&str, &str)]) -> Schema {
    let references = referenced(references);
    let parse = |text: &str| {
        Schema::parse(format, text, &references).unwrap_or_else(|error| panic!("{error}: {text}"))
    };
    let schema = parse(text);
    let serialized = schema.serialized();
    for form in [schema.text(), schema.normal_form()]
        .into_iter()
        .chain(serialized.as_deref())
    {
        let again = parse(form);
        assert_eq!(again.normal_form(), schema.normal_form());
        assert_eq!(Level::Full.check(&again, &schema), [], "{text}");
    }
    schema
}

#[track_caller]
fn assert_invalid(format: Format, text: &str, expected: &str) {
    let error = Schema::parse(format, text, &[])
        .map(drop)
        .expect_err(expected)
        .to_string();
    assert!(error.contains(expected) && error.len() < 1000, "{error}");
}

/// Returns the paths and the rules of a backward check.
fn verdict(old: &Schema, new: &Schema) -> String {
    let reasons = Level::Backward.check(new, old);
    let reasons: Vec<_> = reasons
        .iter()
        .map(|it| format!("{} {}", it.path, it.rule))
        .collect();
    if reasons.is_empty() {
        "ok".into()
    } else {
        reasons.join(", ").trim().into()
    }
}

/// Checks cases of the form `OLD -> NEW => VERDICT`. The verdict ends with its line.
#[track_caller]
fn assert_changes(build: fn(&str) -> Schema, mut cases: &str) {
    assert!(cases.contains("=>"));
    while let Some((change, rest)) = cases.split_once("=>") {
        let expected;
        (expected, cases) = rest.split_once('\n').unwrap_or((rest, ""));
        let (old, new) = change.split_once("->").unwrap();
        assert_eq!(
            verdict(&build(old), &build(new)),
            expected.trim(),
            "{change}"
        );
    }
}

#[test]
fn each_level_checks_its_directions() {
    let [int, long] = [r#""int""#, r#""long""#].map(|it| parse(Format::Avro, it, &[]));
    let accepting = |new, old| {
        let levels = Level::ALL
            .into_iter()
            .filter(|it| it.check(new, old).is_empty());
        levels.map(Level::name).collect::<Vec<_>>()
    };
    assert_eq!(
        accepting(&long, &int),
        ["NONE", "BACKWARD", "BACKWARD_TRANSITIVE"]
    );
    assert_eq!(
        accepting(&int, &long),
        ["NONE", "FORWARD", "FORWARD_TRANSITIVE"]
    );
    assert_eq!(
        Level::Full.check(&long, &int)[0].to_string(),
        "the type is long in the new schema, but int in the old schema (TYPE_MISMATCH)"
    );
    assert_eq!(
        verdict(&int, &parse(Format::Json, "true", &[])),
        "FORMAT_CHANGED"
    );
}
