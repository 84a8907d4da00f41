//! What people have noted about a topic.

use std::collections::HashMap;

/// The purpose of a topic, and the team that is responsible for it. Both are settings that only
/// lists and pages show. A missing one is empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicNotes<'a> {
    /// The value of [`TopicNotes::PURPOSE`].
    pub purpose: &'a str,
    /// The value of [`TopicNotes::TEAM`].
    pub team: &'a str,
}

impl<'a> TopicNotes<'a> {
    /// The name of the setting for the purpose.
    pub const PURPOSE: &'static str = "quipu.purpose";
    /// The name of the setting for the team.
    pub const TEAM: &'static str = "quipu.team";
    /// Each node keeps the notes of all topics in memory.
    pub(crate) const MAX_CHARS: usize = 500;

    /// Reads the settings of a topic.
    pub fn of(settings: &'a HashMap<String, String>) -> Self {
        let get = |name| settings.get(name).map_or("", |it| it.trim());
        Self {
            purpose: get(Self::PURPOSE),
            team: get(Self::TEAM),
        }
    }

    /// Returns whether a setting is a note.
    pub fn knows(name: &str) -> bool {
        [Self::PURPOSE, Self::TEAM].contains(&name)
    }
}
