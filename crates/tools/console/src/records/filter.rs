//! The conditions of a search. They run in linear time and never execute code of the visitor.

use quipu_client::{StartOffset, StoredRecord, TimestampMs};
use regex::bytes::{Regex, RegexBuilder};

use crate::{
    error::{Error, Result},
    params::Params,
};

const MAX_REGEX_BYTES: usize = 1 << 20;

#[derive(Clone, Debug, Default)]
pub(super) struct Filter {
    pattern: Option<Regex>,
    scope: Scope,
    conditions: quipu_decode::Filter,
    /// Newer records can come before the last one of a range of times.
    before: Option<TimestampMs>,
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
    /// Reads the fields `text`, `regex`, `in`, `from` and `before`, and each `where` and `field`.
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
        let mut conditions = quipu_decode::Filter::default();
        for text in params.all("where") {
            conditions.add(text).map_err(Error::invalid)?;
        }
        for text in params.all("field") {
            let advice = "field is invalid: use a path and a value, such as customer.id=7";
            let (path, expected) = text.split_once('=').ok_or_else(|| Error::invalid(advice))?;
            conditions.add_field(path.trim(), expected.trim());
        }
        let before = params.parse("before")?;
        let is_reversed = match params.parse("from")?.zip(before) {
            Some((StartOffset::Timestamp(from), StartOffset::Timestamp(before))) => from > before,
            Some((StartOffset::Offset(from), StartOffset::Offset(before))) => from > before,
            _ => false,
        };
        if is_reversed {
            return Err(Error::invalid("from is later than before: exchange them"));
        }
        Ok(Self {
            pattern,
            scope,
            conditions,
            before: match before {
                Some(StartOffset::Timestamp(time)) => Some(time),
                _ => None,
            },
        })
    }

    pub(super) fn has_conditions(&self) -> bool {
        self.pattern.is_some() || !self.conditions.is_empty()
    }

    pub(super) fn stored_key(&self) -> Option<&str> {
        self.conditions.stored_key()
    }

    pub(super) fn reads_value(&self) -> bool {
        self.conditions.reads_value()
    }

    pub(super) fn matches(&self, record: &StoredRecord) -> bool {
        self.before.is_none_or(|time| record.timestamp < time)
            && self.has_pattern(record)
            && self.conditions.matches(record)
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
            ("field=to.city%3DLima&field=id%3D1", false),
            ("where=key%3Dada&where=id>1+and+header.source%3Dweb", true),
            ("where=key%3Dada&where=id<1", false),
        ] {
            let filter = Filter::new(&Params::decode(query.as_bytes())).unwrap();
            assert_eq!(filter.matches(&record), expected, "{query}");
        }
    }
}
