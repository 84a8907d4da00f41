//! What holds for the fields of all rows, beside their types.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The rules of a [`Schema`](crate::Schema). A path has the names of nested fields, with dots
/// between them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    /// The paths of the columns that keep their types. Other values go to `_rest`.
    pub pinned: BTreeSet<String>,
    /// The pinned columns of numbers that still widen for other numbers.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub widening: BTreeSet<String>,
    /// The paths of the fields that no row has.
    pub omitted: BTreeSet<String>,
    /// Whether JSON with only `schema` and `payload` is read as Kafka Connect means it.
    pub has_envelopes: bool,
}

impl Rules {
    /// Returns whether there are no rules.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether the column of a field keeps its type for all values.
    pub fn freezes(&self, path: &str) -> bool {
        self.pinned.contains(path) && !self.widening.contains(path)
    }

    /// Returns whether the column of a field neither appears nor changes.
    pub(crate) fn fixes(&self, path: &str) -> bool {
        self.freezes(path) || self.omitted.contains(path)
    }
}
