//! Writes snapshots, so that the records before them can be deleted.
//!
//! A snapshot is written in chunks, a few after each change, so it never delays an event for long.
//! A chunk contains the state of some records of one group at the time when the chunk is written.
//! Changes can lie between the chunks. If an earlier chunk contains the changed records, the change
//! applies to that state. Otherwise, a later chunk replaces the result. A replay therefore ends
//! with the same state, whether it begins with the first chunk of a complete snapshot or with the
//! first record.

use std::collections::BTreeMap;

use quipu_model::Offset;

use super::{
    change::{Chunk, Details},
    group::Group,
    locks::Tenths,
    range::OffsetRange,
};
use crate::group::GroupId;

/// Decides when a snapshot is due, and writes it.
#[derive(Debug)]
pub(super) struct Snapshots {
    /// The size of changes up to which no snapshot is written.
    pub(super) min_changed_bytes: usize,
    /// The maximum number of entries of each kind in a chunk.
    pub(super) max_chunk_runs: usize,
    /// The approximate size of all changes since a snapshot was last due. After the state was
    /// loaded, it is the size of everything that was read.
    changed_bytes: usize,
    /// The approximate size of the last complete snapshot.
    last_bytes: usize,
    /// The snapshot that is being written.
    progress: Option<Progress>,
}

/// The progress of a snapshot.
#[derive(Debug)]
struct Progress {
    /// An offset in the log, at or before the first chunk.
    log_end: Offset,
    bytes: usize,
    /// The group and the end of the last chunk.
    last: Option<(GroupId, Offset)>,
}

/// The next step after an event.
#[derive(Debug)]
pub(super) enum Step {
    None,
    Due,
    Chunk(GroupId, Chunk),
    /// All records before `log_end` are superfluous.
    Finished {
        log_end: Offset,
    },
}

impl Default for Snapshots {
    fn default() -> Self {
        Self {
            min_changed_bytes: 1 << 20,
            max_chunk_runs: 512,
            changed_bytes: 0,
            last_bytes: 0,
            progress: None,
        }
    }
}

impl Snapshots {
    pub(super) fn count_change(&mut self, bytes: usize) {
        self.changed_bytes += bytes;
    }

    pub(super) fn count_chunk(&mut self, bytes: usize) {
        if let Some(progress) = &mut self.progress {
            progress.bytes += bytes;
        }
    }

    /// Begins a snapshot, unless one is being written.
    pub(super) fn begin(&mut self, log_end: Offset) {
        if self.progress.is_none() {
            self.progress = Some(Progress {
                log_end,
                bytes: 0,
                last: None,
            });
        }
    }

    pub(super) fn advance(&mut self, groups: &BTreeMap<GroupId, Box<Group>>, now: Tenths) -> Step {
        let Some(progress) = &mut self.progress else {
            if self.changed_bytes <= self.min_changed_bytes.max(2 * self.last_bytes) {
                return Step::None;
            }
            // If the caller does not begin the snapshot, it is reported as due again when new
            // changes exceed the same threshold.
            self.changed_bytes = 0;
            return Step::Due;
        };
        match progress.next_chunk(groups, self.max_chunk_runs, now) {
            Some((group, chunk)) => Step::Chunk(group, chunk),
            None => {
                let log_end = progress.log_end;
                self.last_bytes = progress.bytes;
                self.progress = None;
                Step::Finished { log_end }
            }
        }
    }
}

impl Progress {
    /// Returns the next chunk, or `None` if the snapshot is complete.
    fn next_chunk(
        &mut self,
        groups: &BTreeMap<GroupId, Box<Group>>,
        max_runs: usize,
        now: Tenths,
    ) -> Option<(GroupId, Chunk)> {
        let mut rest = match &self.last {
            Some((last, _)) => groups.range(last..),
            None => groups.range::<GroupId, _>(..),
        };
        let (id, group, from) = rest.find_map(|(id, group)| {
            let from = match &self.last {
                Some((last, end)) if last == id => *end,
                _ => Offset::ZERO,
            };
            (from < OffsetRange::MAX_END).then_some((id, group, from))
        })?;
        let chunk = describe(group, from, max_runs, now);
        self.last = Some((id.clone(), chunk.range.end));
        Some((id.clone(), chunk))
    }
}

/// Describes the state of a group from an offset on, up to a maximum number of entries.
fn describe(group: &Group, from: Offset, max: usize, now: Tenths) -> Chunk {
    let rest = OffsetRange::ALL.starting_at(from);
    let ends = [
        group.locks.overlapping(rest).nth(max).map(|it| it.0.first),
        group
            .waiting
            .overlapping(rest)
            .nth(max)
            .map(|it| it.0.first),
        group.delays.overlapping(rest).nth(max).map(|it| it.0.first),
        group.parked.within(rest).nth(max).map(|it| it.0.first),
        // A dead letter is large, because it has a cause.
        group
            .dead
            .overlapping(rest)
            .nth(max.div_ceil(16))
            .map(|it| it.0.first),
        group
            .first_failures
            .overlapping(rest)
            .nth(max)
            .map(|it| it.0.first),
        group.order.attributes(rest).nth(max).map(|it| it.0),
        group.soon.within(rest).nth(max).map(|it| it.0),
        group.later.within(rest).nth(max).map(|it| it.0),
        group.ids.within(rest).nth(max).map(|it| it.0),
        group
            .weights
            .overlapping(rest)
            .nth(max)
            .map(|it| it.0.first),
        group.redriven.chunk_end(rest),
    ];
    let range = OffsetRange::new(from, ends.into_iter().flatten().fold(rest.end, Offset::min));
    let mut runs = group.unfinished(range);
    for (_, until) in runs.iter_mut().filter_map(|run| run.lock.as_mut()) {
        *until = until.since(now);
    }
    let details = Box::new(Details {
        attributes: group.order.attributes(range).collect(),
        soon: group.soon.within(range).collect(),
        later: group.later.within(range).collect(),
        ids: group.ids.within(range).collect(),
        delayed: group.delays.overlapping(range).collect(),
        dead: group.dead.overlapping(range).collect(),
        first_failures: group.first_failures.overlapping(range).collect(),
    });
    Chunk {
        range,
        next: group.next,
        runs,
        details,
    }
}
