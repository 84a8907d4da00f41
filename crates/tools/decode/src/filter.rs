//! The conditions of `quipu consume --where`, the console and the HTTP API. They run in linear time
//! and execute no code of the user. `docs/search.md` has the syntax.

mod comparison;

use std::collections::HashMap;

use quipu_model::batch::Record;
use serde_json::value::RawValue;

use self::comparison::{Comparison, Found};

/// Conditions on a decoded record, all of which must hold.
#[derive(Clone, Debug, Default)]
pub struct Filter(Vec<Condition>);

/// The reason why a text is no condition.
#[derive(Debug, thiserror::Error)]
#[error("the condition {condition:?} is invalid: {advice}")]
pub struct InvalidCondition {
    condition: String,
    advice: String,
}

#[derive(Clone, Debug)]
struct Condition {
    subject: Subject,
    comparison: Comparison,
}

/// An empty path means the whole key or value.
#[derive(Clone, Debug)]
enum Subject {
    Key(Vec<String>),
    Value(Vec<String>),
    Header(String),
}

impl Filter {
    /// Adds conditions such as `key=ada and amount>=100`.
    ///
    /// # Errors
    /// Returns an error for the first one that is invalid.
    pub fn add(&mut self, text: &str) -> Result<(), InvalidCondition> {
        for text in split_at_word(text, "and") {
            let condition = Condition::parse(text).map_err(|advice| InvalidCondition {
                condition: text.trim().chars().take(100).collect(),
                advice,
            })?;
            self.0.push(condition);
        }
        Ok(())
    }

    /// Adds the condition that a field of the value equals a text, in which nothing is special.
    pub fn add_field(&mut self, path: &str, expected: &str) {
        self.0.push(Condition {
            subject: Subject::Value(steps(path)),
            comparison: Comparison::equal_to(expected),
        });
    }

    /// Returns whether there are no conditions.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a condition needs a decoded value.
    pub fn reads_value(&self) -> bool {
        self.0
            .iter()
            .any(|it| matches!(it.subject, Subject::Value(_)))
    }

    /// Returns the stored key of all records that can match, if a condition names it.
    ///
    /// A key with a schema is compared as JSON, so a text that is JSON stands for many stored keys.
    pub fn stored_key(&self) -> Option<&str> {
        let mut keys = self.0.iter().filter_map(|it| match &it.subject {
            Subject::Key(path) if path.is_empty() => it.comparison.required_text(),
            _ => None,
        });
        let may_be_decoded = |text: &str| {
            let quoted = quote_special_numbers(text.as_bytes());
            let json = quoted.as_deref().unwrap_or(text.as_bytes());
            text.is_empty() || serde_json::from_slice::<&RawValue>(json).is_ok()
        };
        keys.find(|text| !may_be_decoded(text))
    }

    /// Returns whether all conditions hold.
    pub fn matches(&self, record: &Record) -> bool {
        self.0.iter().all(|it| it.holds(record))
    }
}

impl Condition {
    fn parse(text: &str) -> Result<Self, String> {
        let at = text.find(['=', '!', '<', '>', '~']);
        let parts = at.map(|at| text.split_at(at));
        let Some((name, rest)) = parts.filter(|it| !it.0.trim().is_empty()) else {
            return Err(
                "write a name, one of = != < <= > >= ~, and a value, such as amount>=100".into(),
            );
        };
        if split_at_word(rest, "or").len() > 1 || rest.contains(" && ") || rest.contains(" || ") {
            return Err(
                "join conditions with `and`, and write alternatives as name~^(a|b)$. Put such words of a value in quotes".into(),
            );
        }
        let name = name.trim();
        if name.starts_with('(') || name.to_ascii_lowercase().starts_with("not ") {
            return Err("conditions have no parentheses and no `not`: negate one with !=, and join them with `and`".into());
        }
        if rest.trim_end().to_ascii_lowercase().ends_with(" and") {
            return Err("write a condition after `and`, or put the value in quotes".into());
        }
        let name = name.trim_start_matches("$.").trim_start_matches('.');
        let subject = match name.split_once('.') {
            None if ["timestamp", "offset", "partition"].contains(&name) => {
                return Err(format!(
                    "select records by their {name} with the range and the partition of the search, or write value.{name} for a field"
                ));
            }
            None if name == "key" => Subject::Key(Vec::new()),
            None if name == "value" => Subject::Value(Vec::new()),
            Some(("key", path)) => Subject::Key(steps(path)),
            Some(("value", path)) => Subject::Value(steps(path)),
            Some(("header" | "headers", name)) => Subject::Header(name.to_owned()),
            _ => Subject::Value(steps(&name.replace('[', ".").replace(']', ""))),
        };
        let comparison = Comparison::parse(rest)?;
        Ok(Self {
            subject,
            comparison,
        })
    }

    fn holds(&self, record: &Record) -> bool {
        let is_met = match &self.subject {
            Subject::Key(path) => self.is_met_in(record.key.as_deref(), path),
            Subject::Value(path) => self.is_met_in(record.value.as_deref(), path),
            Subject::Header(name) => {
                let named = record.headers.iter().filter(|it| it.key == name.as_bytes());
                let mut values = named.map(|it| find(it.value.as_deref(), &[])).peekable();
                match values.peek() {
                    Some(_) => values.any(|it| self.comparison.is_met(it)),
                    None => self.comparison.is_met(Found::Missing),
                }
            }
        };
        is_met != self.comparison.is_negated()
    }

    fn is_met_in(&self, bytes: Option<&[u8]>, path: &[String]) -> bool {
        match find(bytes, path) {
            Found::Missing if let Some(json) = bytes.and_then(quote_special_numbers) => {
                self.comparison.is_met(find(Some(&json), path))
            }
            found => self.comparison.is_met(found),
        }
    }
}

/// Decoded doubles can be `NaN` or `Infinity`, which JSON lacks. Returns the text with these words
/// in quotes, as an encoder takes them, or `None` without any.
pub fn quote_special_numbers(json: &[u8]) -> Option<Vec<u8>> {
    let (mut quoted, mut copied, mut at, mut is_text) = (Vec::new(), 0, 0, false);
    while let Some(rest @ [first, ..]) = json.get(at..) {
        let words = ["NaN", "Infinity", "-Infinity"];
        if !is_text && let Some(word) = words.iter().find(|it| rest.starts_with(it.as_bytes())) {
            quoted.extend([&json[copied..at], b"\"", word.as_bytes(), b"\""].concat());
            at += word.len();
            copied = at;
        } else {
            is_text ^= *first == b'"';
            at += if *first == b'\\' { 2 } else { 1 };
        }
    }
    (copied > 0).then(|| [&quoted, &json[copied..]].concat())
}

fn steps(path: &str) -> Vec<String> {
    path.split('.').map(str::to_owned).collect()
}

/// Splits at a word between spaces, outside of a quoted value.
fn split_at_word<'a>(text: &'a str, word: &str) -> Vec<&'a str> {
    let (separator, lower) = (format!(" {word} "), text.to_ascii_lowercase());
    let (mut parts, mut start, mut quote, mut previous) = (Vec::new(), 0, None, ' ');
    for (at, character) in text.char_indices() {
        if quote.is_some() {
            quote = quote.filter(|it| *it != character);
        } else if matches!(character, '"' | '\'') && "=<>~".contains(previous) {
            quote = Some(character);
        } else if at >= start && lower[at..].starts_with(&separator) {
            parts.push(&text[start..at]);
            start = at + separator.len();
        }
        if character != ' ' {
            previous = character;
        }
    }
    parts.push(&text[start..]);
    parts
}

fn find<'a>(bytes: Option<&'a [u8]>, path: &[String]) -> Found<'a> {
    match bytes {
        None => Found::Missing,
        Some(bytes) if path.is_empty() => Found::Bytes(bytes),
        Some(json) => field(json, path).map_or(Found::Missing, |it| Found::Json(it.get())),
    }
}

/// Parses one level at a time, so numbers keep all digits and a large value builds no tree.
fn field<'a>(json: &'a [u8], path: &[String]) -> Option<&'a RawValue> {
    let mut at: &RawValue = serde_json::from_slice(json).ok()?;
    for step in path {
        at = if at.get().starts_with('[') {
            let items: Vec<&RawValue> = serde_json::from_str(at.get()).ok()?;
            items.get(step.parse::<usize>().ok()?)?
        } else {
            let fields: HashMap<String, &RawValue> = serde_json::from_str(at.get()).ok()?;
            fields.get(step)?
        };
    }
    Some(at)
}

#[cfg(test)]
mod tests {
    use quipu_model::{Offset, TimestampMs, batch::Record, headers};

    use super::Filter;

    const ORDER: &str = r#"{"id":9223372036854775807,"price":"9.50","n":10,"zip":"007","key":"k",
        "at":"2026-12-24T10:00:00Z","to":{"city":"Lima"},"items":[{"name":"salt and pepper"}],
        "paid":true,"note":null,"by":"O'Neil"}"#;

    fn holds(conditions: &str, value: Option<&'static str>) -> bool {
        let mut filter = Filter::default();
        filter.add(conditions).unwrap();
        filter.matches(&Record {
            offset: Offset::new(0),
            timestamp: TimestampMs::NONE,
            key: Some("ada".into()),
            value: value.map(Into::into),
            headers: vec![headers::new("via", "web"), headers::new("via", "app")],
        })
    }

    #[test]
    fn conditions_that_hold() {
        for text in [
            "key=ada",
            "key == 'ada'",
            "key~^a",
            "key!=bob",
            "value.key=k",
            "value~Lima",
            "header.via=app",
            "headers.none=null",
            "id=9223372036854775807",
            "id>9223372036854775806",
            "n>9 AND n<=10",
            "n=10.0",
            "price<10",
            "zip=007",
            "to.city=Lima",
            ".to.city>=L",
            "items[0].name~pepper",
            "items.0.name=\"salt and pepper\" and paid=true",
            "note=null",
            "missing=null",
            "missing!=1",
            "at>=2026-12-24",
            "at>@2026-12-23",
            "at<2026-12-24T06:00:00-05:00",
            "by=O'Neil and n=10",
        ] {
            assert!(holds(text, Some(ORDER)), "{text}");
        }
        assert!(holds(
            "n=1 and s=NaN and d=NaN",
            Some(r#"{"d":NaN,"s":"NaN","e":-Infinity,"n":1}"#)
        ));
        assert!(holds("value=null", None) && holds("value>9", Some("10")));
    }

    #[test]
    fn conditions_that_fail() {
        for text in [
            "key=ad",
            "key=null",
            "header.via!=web",
            "id=9223372036854775806",
            "n>10",
            "n>9 and n<10",
            "zip=7",
            "n='10'",
            "to.city>1",
            "missing<1",
            "note<1",
            "value=null",
            "at>2026-12-24T06:00:00-05:00",
            "paid=false",
        ] {
            assert!(!holds(text, Some(ORDER)), "{text}");
        }
        assert!(!holds("n=10", Some("not JSON")));
    }

    #[test]
    fn a_stored_key_is_known_only_if_no_other_key_can_match() {
        for (text, expected) in [
            ("key=ada", Some("ada")),
            ("n=1 and key=='a and b'", Some("a and b")),
            ("key=7-a and key!=b", Some("7-a")),
            ("key=7", None),
            ("key='7'", None),
            ("key=null", None),
            ("key=NaN", None),
            ("key='\"ada\"'", None),
            ("key={\"id\":1}", None),
            ("key!=ada", None),
            ("key~ada", None),
            ("key.id=ada", None),
            ("value=ada", None),
        ] {
            let mut filter = Filter::default();
            filter.add(text).unwrap();
            assert_eq!(filter.stored_key(), expected, "{text}");
        }
    }

    #[test]
    fn text_that_could_only_mislead_is_refused() {
        for text in [
            "",
            "ada",
            "=1",
            "n=>1",
            "n>",
            "n~(",
            "n=1 or n=2",
            "n=1 && m=2",
            "n='a",
            "n<>1",
            "n>1,000",
            "at>@-1h",
            "offset>1",
            "10<n<20",
            "not n=1",
            "(n=1)",
            "n=1 and",
            "city=“Lima”",
        ] {
            assert!(Filter::default().add(text).is_err(), "{text}");
        }
    }

    #[test]
    fn conditions_without_and_are_no_value() {
        for text in ["id=c042, n>5", "id=c042 n > 5", "id=c042&n!=5", "n>5;id=c"] {
            let error = Filter::default().add(text).unwrap_err().to_string();
            assert!(error.contains("join conditions"), "{text}: {error}");
        }
        for text in [
            "to=a, b",
            "to='a, b=c'",
            "to~a b=c",
            r#"to={"a": "b c=d"}"#,
            "to=YQ==",
        ] {
            Filter::default().add(text).unwrap();
        }
    }
}
