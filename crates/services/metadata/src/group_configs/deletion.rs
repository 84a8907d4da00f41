//! The mark of a queue that is being deleted. It is a label of the group, so that a cluster with
//! nodes of a release without roles can store it too.

use quipu_model::TopicId;
pub use quipu_proto::peer::v1::DeletionScope;

const PREFIX: &str = "quipu.label.deletion.";

/// A deletion that has begun. The cluster completes it, also after a crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deletion {
    /// Distinguishes it from the deletion of a later queue with the same name. Never 0.
    pub token: u64,
    pub scope: DeletionScope,
}

impl Deletion {
    /// Returns a token for a deletion or a claim.
    pub fn new_token() -> u64 {
        rand::random::<u64>().max(1)
    }

    pub(crate) fn label(topic: TopicId) -> String {
        format!("{PREFIX}{topic}")
    }

    pub(super) fn is_label(name: &str) -> bool {
        name.starts_with(PREFIX)
    }

    pub(crate) fn to_value(self) -> String {
        format!("{} {}", self.token, self.scope.as_str_name())
    }

    pub(super) fn parse(name: &str, value: &str) -> Option<(TopicId, Self)> {
        let topic = TopicId::parse(name.strip_prefix(PREFIX)?)?;
        let (token, scope) = value.split_once(' ')?;
        let deletion = Self {
            token: token.parse().ok()?,
            scope: DeletionScope::from_str_name(scope)?,
        };
        Some((topic, deletion))
    }
}
