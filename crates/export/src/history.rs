//! What has happened to an export since it began: its gaps, its backfills and its topics.
//!
//! A *position* is the `_offset` of a row. It is the offset of its record, until the export
//! continues with another topic whose offsets it has used already.

use std::{collections::BTreeMap, ops::Range};

use quipu_client::{Offset, TimestampMs};
use serde::{Deserialize, Serialize};

use crate::{clock::now_ms, times::Times};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    /// The losses that the user has accepted. An empty list is stored too, for queries.
    pub(crate) gaps: Vec<Gap>,
    /// The end of each partition when the export began at its first record. Retention can pass that
    /// record before the partition has its turn.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) first_ends: BTreeMap<u32, u64>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) origins: BTreeMap<u32, Origin>,
    /// The ids of the topics that the export has left.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) former_topics: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) backfills: Vec<Backfill>,
}

/// The positions `from..to` can lack records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gap {
    /// `None` if the records of several partitions are missing.
    pub(crate) partition: Option<u32>,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) cause: Cause,
    pub(crate) reason: String,
    pub(crate) accepted_at: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Cause {
    /// The topic has no record in the range.
    Deleted,
    /// Compaction has removed tombstones, or a forced recovery has given up records.
    Lost,
    MissingFile,
    OtherTopic,
}

impl Gap {
    pub(crate) fn new(
        partition: Option<u32>,
        range: Range<Offset>,
        cause: Cause,
        reason: String,
    ) -> Self {
        Self {
            partition,
            from: range.start.get(),
            to: range.end.get(),
            cause,
            reason,
            accepted_at: TimestampMs::new(now_ms()).to_rfc3339().unwrap_or_default(),
        }
    }
}

/// The place at which the current topic continues a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Origin {
    pub(crate) position: u64,
    pub(crate) offset: u64,
}

impl Origin {
    pub(crate) fn position_of(self, offset: Offset) -> Offset {
        Offset::new(self.position + offset.get().saturating_sub(self.offset))
    }

    pub(crate) fn offset_of(self, position: Offset) -> Offset {
        Offset::new(self.offset + position.get().saturating_sub(self.position))
    }
}

/// The records that one `--backfill` adds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Backfill {
    pub(crate) ranges: BTreeMap<u32, Range<u64>>,
    pub(crate) times: Times,
    /// The user can delete the files of a complete backfill.
    pub(crate) is_complete: bool,
}

/// A part of an export with its own progress. 0 has the new records, and each backfill is another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lane(pub(crate) usize);

impl Lane {
    pub(crate) const MAIN: Self = Self(0);
}

impl History {
    pub(crate) fn origin(&self, partition: u32) -> Origin {
        self.origins.get(&partition).copied().unwrap_or_default()
    }

    pub(crate) fn lanes(&self) -> impl Iterator<Item = Lane> + use<> {
        (0..=self.backfills.len()).map(Lane)
    }

    pub(crate) fn backfill(&self, lane: Lane) -> Option<&Backfill> {
        self.backfills.get(lane.0.checked_sub(1)?)
    }

    pub(crate) fn lane_of(&self, partition: u32, position: Offset, time: TimestampMs) -> Lane {
        let has = |it: &Backfill| {
            let range = it.ranges.get(&partition);
            range.is_some_and(|it| it.contains(&position.get())) && it.times.contains(time)
        };
        Lane(self.backfills.iter().position(has).map_or(0, |at| at + 1))
    }

    /// Returns the positions of a deleted range that no stored gap has, from the first of them.
    pub(crate) fn unaccepted(&self, partition: u32, mut range: Range<Offset>) -> Range<Offset> {
        let is_own = |it: &&Gap| it.partition == Some(partition) && it.cause == Cause::Deleted;
        let gaps = self.gaps.iter().filter(is_own);
        while let Some(gap) = gaps
            .clone()
            .find(|it| (it.from..it.to).contains(&range.start.get()))
        {
            range.start = Offset::new(gap.to);
        }
        range
    }

    /// Another exporter can have stored the same gap.
    pub(crate) fn accept(&mut self, gap: &Gap) {
        let key = |it: &Gap| (it.partition, it.from, it.to, it.cause, it.reason.clone());
        if !self.gaps.iter().any(|it| key(it) == key(gap)) {
            self.gaps.push(gap.clone());
        }
    }
}
