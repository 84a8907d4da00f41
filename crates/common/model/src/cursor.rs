//! The position of a reader, with what a broker needs to tell whether it has missed records.

use std::{fmt, str::FromStr};

use crate::{Offset, TimestampMs, TopicId, units::parse_digits};

/// The losses of a partition that do not concern a reader, because it began after them or has
/// accepted them. The default accepts none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Baseline {
    /// The tombstones before this offset delete no record that the reader has received.
    pub compacted_before: Offset,
    /// The reader passes the gaps of forced recoveries and salvages that this offset covers.
    pub recovered_before: Offset,
}

/// Precedes a baseline in the metadata of a committed offset.
const COMMIT_PREFIX: &str = "quipu.baseline=";

impl Baseline {
    /// Accepts all losses so far. A broker answers with the baseline that this means at present.
    pub const ANY: Self = Self {
        compacted_before: Offset::new(i64::MAX as u64),
        recovered_before: Offset::new(i64::MAX as u64),
    };

    /// Returns the baseline that accepts only what both accept.
    #[must_use]
    pub fn limited_to(self, other: Self) -> Self {
        Self {
            compacted_before: self.compacted_before.min(other.compacted_before),
            recovered_before: self.recovered_before.min(other.recovered_before),
        }
    }

    /// Returns the metadata with which a group commits `offset`: the `other` words, and this
    /// baseline until the offset has passed it.
    pub fn to_commit_metadata(self, offset: Offset, other: &str) -> String {
        let is_needed = self.compacted_before.max(self.recovered_before) > offset;
        let own =
            is_needed.then(|| format!("{COMMIT_PREFIX}{}", Cursor::with_baseline(offset, self)));
        let other = other
            .split_terminator(' ')
            .filter(|it| !it.starts_with(COMMIT_PREFIX));
        other.chain(own.as_deref()).collect::<Vec<_>>().join(" ")
    }

    /// Finds the result of [`Self::to_commit_metadata`] among the words of a commit's metadata.
    pub fn from_commit_metadata(metadata: &str) -> Self {
        let mut words = metadata.split(' ');
        let cursor = words.find_map(|it| it.strip_prefix(COMMIT_PREFIX)?.parse::<Cursor>().ok());
        cursor.map(|it| it.baseline).unwrap_or_default()
    }
}

/// The place at which a reader continues in a partition. Store its text instead of a bare offset.
///
/// The text is `OFFSET[.cOFFSET][.rOFFSET][.tMILLISECONDS][@TOPIC_ID]`, so a bare offset is a
/// cursor too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cursor {
    /// The offset of the next record.
    pub offset: Offset,
    /// The topic to which the offset belongs. Without it, any topic with the name is read.
    pub topic_id: Option<TopicId>,
    /// The losses that do not concern the reader.
    pub baseline: Baseline,
    /// The time at which the read has started. Older records do not belong to it.
    pub not_before: Option<TimestampMs>,
}

impl Cursor {
    /// Returns the cursor of a reader of which only the offset is known.
    pub fn at(offset: Offset) -> Self {
        Self::with_baseline(offset, Baseline::default())
    }

    /// Returns the cursor of a reader that knows no topic id and no time.
    pub fn with_baseline(offset: Offset, baseline: Baseline) -> Self {
        Self {
            offset,
            baseline,
            ..Self::default()
        }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.offset)?;
        let baseline = self.baseline;
        for (letter, before) in [
            ('c', baseline.compacted_before),
            ('r', baseline.recovered_before),
        ] {
            if before > self.offset {
                write!(f, ".{letter}{before}")?;
            }
        }
        if let Some(time) = self.not_before {
            write!(f, ".t{}", time.get())?;
        }
        self.topic_id.map_or(Ok(()), |id| write!(f, "@{id}"))
    }
}

/// The error of parsing a [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this is no cursor: use an offset, or the unchanged cursor of an earlier read")]
pub struct InvalidCursor;

impl FromStr for Cursor {
    type Err = InvalidCursor;

    fn from_str(text: &str) -> Result<Self, InvalidCursor> {
        parse(text).ok_or(InvalidCursor)
    }
}

fn parse(text: &str) -> Option<Cursor> {
    let offset = |text: &str| {
        let number = parse_digits(text).filter(|it| i64::try_from(*it).is_ok());
        number.map(Offset::new)
    };
    let (text, topic_id) = match text.split_once('@') {
        Some((text, id)) => (text, Some(TopicId::parse(id)?)),
        None => (text, None),
    };
    let mut parts = text.split('.');
    let mut cursor = Cursor {
        topic_id,
        ..Cursor::at(offset(parts.next()?)?)
    };
    for part in parts {
        match part.split_at_checked(1)? {
            ("c", number) => cursor.baseline.compacted_before = offset(number)?,
            ("r", number) => cursor.baseline.recovered_before = offset(number)?,
            ("t", time) => cursor.not_before = Some(TimestampMs::new(time.parse().ok()?)),
            _ => return None,
        }
    }
    Some(cursor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cursor_keeps_its_text() {
        let id = TopicId::from_bytes([7; 16]);
        for text in ["0", "17.c20", &format!("17.c20.r30.t-5@{id}")] {
            assert_eq!(text.parse::<Cursor>().unwrap().to_string(), text);
        }
        assert_eq!("20.c20.r3".parse::<Cursor>().unwrap().to_string(), "20");
        for text in ["", "-1", "1.", "1.5", "1.x5", "1.c", "1@", "1@x", "1.é"] {
            assert_eq!(text.parse::<Cursor>(), Err(InvalidCursor), "{text}");
        }
    }

    #[test]
    fn a_commit_has_a_baseline_only_until_it_passes_it() {
        let baseline = "0.c20".parse::<Cursor>().unwrap().baseline;
        let metadata = baseline.to_commit_metadata(Offset::new(19), "other");
        assert_eq!(Baseline::from_commit_metadata(&metadata), baseline);
        assert_eq!(
            baseline.to_commit_metadata(Offset::new(20), &metadata),
            "other"
        );
        assert_eq!(Baseline::from_commit_metadata("other"), Baseline::default());
    }
}
