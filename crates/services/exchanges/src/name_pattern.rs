//! The pattern of a policy.

use regex::Regex;

/// A regular expression that may start with `^(?!…)`, as many policies do to exclude `amq.`. The
/// crate `regex` has no look-ahead.
#[derive(Debug)]
pub(crate) struct NamePattern {
    excluded: Option<Regex>,
    included: Regex,
}

impl NamePattern {
    pub(crate) fn new(text: &str) -> Option<Self> {
        let Some(rest) = text.strip_prefix("^(?!") else {
            return Some(Self {
                excluded: None,
                included: Regex::new(text).ok()?,
            });
        };
        // The look-ahead ends at the first parenthesis that makes it a valid group.
        let (excluded, end) = rest.match_indices(')').take(16).find_map(|(end, _)| {
            Some((Regex::new(&format!("^(?:{})", &rest[..end])).ok()?, end))
        })?;
        Some(Self {
            excluded: Some(excluded),
            included: Regex::new(&format!("^{}", &rest[end + 1..])).ok()?,
        })
    }

    pub(crate) fn is_match(&self, name: &str) -> bool {
        self.included.is_match(name) && !self.excluded.as_ref().is_some_and(|it| it.is_match(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leading_look_ahead_excludes_names() {
        let pattern = NamePattern::new(r"^(?!(amq|tmp)\.).*s$").unwrap();
        assert_eq!(
            ["jobs", "job", "amq.jobs", "x.amq.jobs"].map(|it| pattern.is_match(it)),
            [true, false, false, true]
        );
        assert!(NamePattern::new("a(?!b)").is_none());
    }
}
