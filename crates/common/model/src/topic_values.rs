//! Types for the values of topic settings that are not plain numbers.

use std::fmt;

/// The value of `cleanup.policy`: `delete`, `compact`, `compact,delete`, or empty to keep all
/// records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CleanupPolicy {
    /// Whether retention deletes old records.
    pub delete: bool,
    /// Whether compaction removes all records of a key except the newest.
    pub compact: bool,
}

impl CleanupPolicy {
    /// Only retention applies.
    pub const DELETE: Self = Self {
        delete: true,
        compact: false,
    };

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut policy = Self {
            delete: false,
            compact: false,
        };
        if text.trim().is_empty() {
            return Some(policy);
        }
        for word in text.split(',') {
            match word.trim() {
                "delete" => policy.delete = true,
                "compact" => policy.compact = true,
                _ => return None,
            }
        }
        Some(policy)
    }
}

impl fmt::Display for CleanupPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.compact, self.delete) {
            (true, true) => "compact,delete",
            (true, false) => "compact",
            (false, true) => "delete",
            (false, false) => "",
        })
    }
}

/// The value of `message.timestamp.type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampType {
    /// The producer sets the timestamp when it creates the record.
    CreateTime,
    /// The leader sets the timestamp when it appends the record.
    LogAppendTime,
}

impl fmt::Display for TimestampType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CreateTime => "CreateTime",
            Self::LogAppendTime => "LogAppendTime",
        })
    }
}

/// A ratio between 0 and 1, stored in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ratio(u32);

impl Ratio {
    const ONE: u32 = 1_000_000;

    /// Creates a ratio from millionths. Values above 1,000,000 become 1.
    pub const fn from_millionths(millionths: u32) -> Self {
        if millionths > Self::ONE {
            return Self(Self::ONE);
        }
        Self(millionths)
    }

    /// Returns the ratio as a fraction.
    pub fn as_f64(self) -> f64 {
        f64::from(self.0) / f64::from(Self::ONE)
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let ratio: f64 = text.parse().ok()?;
        // This also excludes NaN.
        (0.0..=1.0)
            .contains(&ratio)
            .then(|| Self((ratio * f64::from(Self::ONE)).round() as u32))
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_f64().fmt(f)
    }
}
