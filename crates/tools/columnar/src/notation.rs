//! What the texts in a value leave open.

use std::collections::BTreeSet;

use jiter::{Jiter, Peek};
use quipu_decode::time::Zone;
use serde::{Deserialize, Serialize};

/// How the writer of the values has written times and missing values as text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notation {
    /// The zone of the times that name none. Without it, they are in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<Zone>,
    /// The strings that stand for null, such as `NA`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub null_markers: BTreeSet<String>,
}

impl Notation {
    /// Returns whether the next value is a null marker, without consuming it.
    pub(crate) fn is_null_marker(&self, json: &Jiter<'_>, peek: Peek) -> bool {
        let is_marker = |text: &str| self.null_markers.contains(text);
        !self.null_markers.is_empty()
            && peek == Peek::String
            && json.clone().known_str().is_ok_and(is_marker)
    }
}
