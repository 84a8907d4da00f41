//! The patterns with which members subscribe to topics.

use regex::{Regex, RegexBuilder};

use super::names::GroupError;

/// A regular expression for complete topic names.
#[derive(Debug)]
pub(super) struct Pattern(Regex);

impl Pattern {
    const MAX_BYTES: usize = 1024;
    /// The maximum memory of a compiled pattern, in bytes.
    const MAX_REGEX_BYTES: usize = 256 << 10;

    /// Compiles a pattern.
    ///
    /// # Errors
    /// Returns an error if it is invalid or too large.
    pub(super) fn new(pattern: &str) -> Result<Self, GroupError> {
        if pattern.len() > Self::MAX_BYTES {
            return Err(GroupError::InvalidPattern(format!(
                "a pattern of {} bytes is too long: use at most {}",
                pattern.len(),
                Self::MAX_BYTES
            )));
        }
        // Compile the pattern alone first, so that an unbalanced `)` cannot close the regex group
        // that anchors the pattern to the complete name.
        RegexBuilder::new(pattern)
            .build()
            .and_then(|_| {
                RegexBuilder::new(&format!("^(?:{pattern})$"))
                    .size_limit(Self::MAX_REGEX_BYTES)
                    .dfa_size_limit(Self::MAX_REGEX_BYTES)
                    .build()
            })
            .map(Self)
            .map_err(|error| {
                let error: String = error
                    .to_string()
                    .split_whitespace()
                    .collect::<Vec<_>>()
                    .join(" ");
                GroupError::InvalidPattern(format!("pattern {pattern:?} is invalid: {error}"))
            })
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        #[cfg(test)]
        super::work::count(|it| it.matches += 1);
        self.0.is_match(name)
    }
}
