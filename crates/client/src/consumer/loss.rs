//! The error of a read that would miss records.

use quipu_model::shell_word;

use crate::error::{Error, ErrorReason};

/// A group, and the topic in which it has missed records.
pub(crate) struct GroupTopic<'a> {
    pub(crate) group: &'a str,
    pub(crate) topic: &'a str,
}

impl Error {
    /// Adds the way to continue to a broker's report of missed records.
    pub(crate) fn with_advice(self, member: Option<GroupTopic<'_>>) -> Self {
        if !self.is(ErrorReason::OffsetOutOfRange) {
            return self;
        }
        let advice = match member {
            None => "set `offset_reset` to `OffsetReset::Earliest`".to_owned(),
            Some(GroupTopic { group, topic }) => format!(
                "stop the group and run `quipu group reset-offsets {} --topic {topic} --shift-by 0`, or set `consumer.offset_reset` to `OffsetReset::Earliest`",
                shell_word(group)
            ),
        };
        self.into_loss(&advice)
    }
}
