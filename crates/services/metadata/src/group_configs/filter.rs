//! The filters that select the records of a queue group.

use quipu_model::batch::Record;
use regex::bytes::{Regex, RegexBuilder};

/// The maximum memory of a compiled pattern, in bytes.
const MAX_PATTERN_BYTES: usize = 256 << 10;

/// A regular expression that must match a whole value.
#[derive(Clone, Debug)]
pub(super) struct Pattern(Regex);

impl Pattern {
    pub(super) fn new(pattern: &str) -> Option<Self> {
        let build = |pattern: &str| {
            RegexBuilder::new(pattern)
                .size_limit(MAX_PATTERN_BYTES)
                .dfa_size_limit(MAX_PATTERN_BYTES)
                .build()
                .ok()
        };
        // The first check rejects unbalanced parentheses that the wrapping would balance.
        build(pattern)
            .and_then(|_| build(&format!("^(?:{pattern})$")))
            .map(Self)
    }

    fn matches(&self, value: Option<&[u8]>) -> bool {
        value.is_some_and(|value| self.0.is_match(value))
    }
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_str() == other.0.as_str()
    }
}

/// The conditions that a record must meet to be delivered.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Filter {
    pub(super) key: Option<Pattern>,
    /// The name of a header and the pattern of its value.
    pub(super) header: Option<(String, Pattern)>,
}

impl Filter {
    pub fn matches(&self, record: &Record) -> bool {
        let has_header = |(name, pattern): &(String, Pattern)| {
            record
                .headers
                .iter()
                .any(|header| header.key == name && pattern.matches(header.value.as_deref()))
        };
        self.key
            .as_ref()
            .is_none_or(|pattern| pattern.matches(record.key.as_deref()))
            && self.header.as_ref().is_none_or(has_header)
    }
}
