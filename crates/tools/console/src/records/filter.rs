//! The conditions of a search. They run in linear time and never execute code of the visitor.

use quipu_client::StoredRecord;
use regex::bytes::{Regex, RegexBuilder};
use serde_json::Value;

use crate::{
    error::{Error, Result},
    params::Params,
};

const MAX_REGEX_BYTES: usize = 1 << 20;
/// A parsed document takes up to 30 times the memory of its text.
const MAX_JSON_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct Filter {
    pattern: Option<Regex>,
    scope: Scope,
    /// A JSON pointer into the value, and the expected text.
    field: Option<(String, String)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Scope {
    #[default]
    Anywhere,
    Key,
    Value,
    Headers,
}

impl Filter {
    /// Reads the fields `text`, `regex`, `in` and `field`.
    pub(super) fn new(params: &Params) -> Result<Self> {
        let is_regex = params.flag("regex")?;
        let pattern = params.parse_with("text", |text| {
            let pattern = match is_regex {
                true => text.to_owned(),
                false => regex::escape(text),
            };
            RegexBuilder::new(&pattern)
                .size_limit(MAX_REGEX_BYTES)
                .build()
        })?;
        let scope = match params.get("in") {
            None => Scope::Anywhere,
            Some("key") => Scope::Key,
            Some("value") => Scope::Value,
            Some("headers") => Scope::Headers,
            Some(_) => return Err(Error::invalid("in is invalid: use key, value or headers")),
        };
        let field = params.parse_with("field", |text| {
            let (path, expected) = text
                .split_once('=')
                .ok_or("use a path and a value, such as customer.id=7")?;
            let path = path.trim().replace('~', "~0").replace('/', "~1");
            let pointer = format!("/{}", path.replace('.', "/"));
            Ok::<_, &str>((pointer, expected.trim().to_owned()))
        })?;
        Ok(Self {
            pattern,
            scope,
            field,
        })
    }

    pub(super) fn has_conditions(&self) -> bool {
        self.pattern.is_some() || self.field.is_some()
    }

    pub(super) fn matches(&self, record: &StoredRecord) -> bool {
        self.has_pattern(record) && self.has_field(record.value.as_deref().unwrap_or_default())
    }

    fn has_pattern(&self, record: &StoredRecord) -> bool {
        let Some(pattern) = &self.pattern else {
            return true;
        };
        let is_in = |scope, bytes: Option<&[u8]>| {
            [scope, Scope::Anywhere].contains(&self.scope)
                && bytes.is_some_and(|bytes| pattern.is_match(bytes))
        };
        is_in(Scope::Value, record.value.as_deref())
            || is_in(Scope::Key, record.key.as_deref())
            || record.headers.iter().any(|header| {
                is_in(Scope::Headers, Some(&header.key))
                    || is_in(Scope::Headers, header.value.as_deref())
            })
    }

    fn has_field(&self, value: &[u8]) -> bool {
        let Some((pointer, expected)) = &self.field else {
            return true;
        };
        let document = (value.len() <= MAX_JSON_BYTES).then(|| serde_json::from_slice(value).ok());
        let document: Value = document.flatten().unwrap_or_default();
        match document.pointer(pointer) {
            Some(Value::String(text)) => text == expected,
            Some(other) => serde_json::from_str(expected).is_ok_and(|it: Value| it == *other),
            None => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use quipu_client::{Offset, TimestampMs};
    use quipu_model::headers;

    use super::*;

    #[test]
    fn conditions_select_records() {
        let record = StoredRecord {
            offset: Offset::new(0),
            timestamp: TimestampMs::NONE,
            key: Some("ada".into()),
            value: Some(r#"{"id":9223372036854775807,"to":{"city":"Lima"}}"#.into()),
            headers: vec![headers::new("source", "web")],
        };
        for (query, expected) in [
            ("", true),
            ("text=ada", true),
            ("text=ada&in=value", false),
            ("text=web&in=headers", true),
            ("text=L.ma", false),
            ("text=L.ma&regex=true", true),
            ("field=to.city%3DLima", true),
            ("field=id%3D9223372036854775807", true),
            ("field=id%3D9223372036854775806", false),
            ("field=to.city%3DLima&text=bob", false),
        ] {
            let filter = Filter::new(&Params::decode(query.as_bytes())).unwrap();
            assert_eq!(filter.matches(&record), expected, "{query}");
        }
    }
}
