//! The headers by which a second copy of a dead letter is recognized.

use std::hash::{DefaultHasher, Hash, Hasher};

use quipu_model::{batch::RecordHeader, headers};

use super::{DeadLetter, DeadLetterFilter};

/// Marks the letters that one redrive sends from one partition.
pub(super) struct Marks<'a> {
    topic: &'a str,
    topic_id: &'a str,
    /// A queue remembers the last letters of each selection. A redrive of other letters therefore
    /// does not displace those of an interrupted one.
    selection: u64,
    /// It tells a handled letter that the caller sends again from its earlier copies.
    repetition: u64,
}

impl<'a> Marks<'a> {
    pub(super) fn new(
        topic: &'a str,
        topic_id: &'a str,
        partition: u32,
        filter: &DeadLetterFilter,
    ) -> Self {
        let mut hasher = DefaultHasher::new();
        (partition, filter.from, &filter.key, filter.include_redriven).hash(&mut hasher);
        Self {
            topic,
            topic_id,
            selection: hasher.finish(),
            repetition: rand::random(),
        }
    }

    pub(super) fn of(&self, letter: &DeadLetter) -> [RecordHeader; 2] {
        let position = format!("{}/{}/{}", self.topic, letter.partition, letter.offset);
        // A move task of SQS describes the original in the same way.
        let mut original = format!("{} {}", self.topic_id, letter.timestamp.get());
        if letter.redriven {
            original = format!("{original} {:x}", self.repetition);
        }
        [
            headers::new(headers::REDRIVEN, position),
            headers::new(headers::MOVED, format!("{original};;{:x}", self.selection)),
        ]
    }
}

/// What all copies of a letter have in common.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct CopyId(String);

impl CopyId {
    pub(super) fn of(all: &[RecordHeader]) -> Option<Self> {
        let position = headers::text(all, headers::REDRIVEN)?;
        let (original, _) = headers::text(all, headers::MOVED)?.split_once(';')?;
        Some(Self(format!("{position} {original}")))
    }
}
