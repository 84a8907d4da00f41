//! The statistics of the last hour and the last day, in at most 16 MiB.

mod track;

use std::collections::BTreeMap;

use quipu_coordinator::group::GroupId;
use quipu_model::{TimestampMs, TopicName};
use quipu_queues::QueueName;

use self::track::{DAY_SLOTS, DAY_VALUES, HOUR_VALUES, Rings, SLOTS_PER_DAY_VALUE, Track};
use super::{
    GroupKind,
    report::{NodeStatistics, Selection, Throughput},
};

/// The time between two samples.
pub const SAMPLE_INTERVAL_MS: u64 = 10_000;
/// The memory for the values of series that change.
const MAX_RING_BYTES: usize = 11 << 20;
/// The memory for the subjects, with their names and their last values.
const MAX_SUBJECT_BYTES: usize = 5 << 20;
/// The share of a subject in the nodes of the map, which are at least half full, and the headers of
/// its allocations.
const SUBJECT_OVERHEAD_BYTES: usize = 2 * size_of::<(Subject, Tracks)>() + 64;

/// A figure whose history a node keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Series {
    RecordsIn,
    BytesIn,
    BytesOut,
    SizeBytes,
    Lag,
    LagSeconds,
    ProduceP99Seconds,
    SyncP99Seconds,
    ProcessorCores,
    MemoryBytes,
    DiskFreeBytes,
}

/// The period of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryRange {
    /// 360 values at intervals of 10 seconds.
    Hour,
    /// 288 means over 5 minutes.
    Day,
}

/// A request for the history of the node, a topic or some groups.
#[derive(Clone, Copy, Debug)]
pub struct HistoryQuery<'a> {
    pub series: &'a [Series],
    pub range: HistoryRange,
    /// The lag covers all selected groups. Other series describe the topic, or else the node.
    pub selection: Selection<'a>,
    /// Selects only the groups of this kind.
    pub kind: Option<GroupKind>,
}

/// The result of a [`HistoryQuery`].
#[derive(Clone, Debug)]
pub struct HistoryColumns {
    /// The time of the first value. It is a multiple of the interval.
    pub start: TimestampMs,
    pub interval_ms: u32,
    /// One column for each series. NaN stands for a time without a value.
    pub columns: Vec<Vec<f32>>,
    /// Whether values are missing because the history is full.
    pub is_incomplete: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Node,
    Topic(TopicName),
    Group(QueueName, GroupKind),
}

/// One track for each of [`Subject::series`].
type Tracks = Box<[Track]>;

impl Subject {
    fn series(&self) -> &'static [Series] {
        use Series::*;
        match self {
            Self::Node => &[
                RecordsIn,
                BytesIn,
                BytesOut,
                ProduceP99Seconds,
                SyncP99Seconds,
                ProcessorCores,
                MemoryBytes,
                DiskFreeBytes,
            ],
            Self::Topic(_) => &[RecordsIn, BytesIn, BytesOut, SizeBytes],
            Self::Group(..) => &[Lag, LagSeconds],
        }
    }

    fn names(&self) -> (Option<&TopicName>, Option<&GroupId>) {
        match self {
            Self::Node => (None, None),
            Self::Topic(topic) => (Some(topic), None),
            Self::Group(name, _) => (Some(&name.topic), Some(&name.group)),
        }
    }

    fn is_selected(
        &self,
        HistoryQuery {
            selection, kind, ..
        }: HistoryQuery<'_>,
    ) -> bool {
        match self {
            Self::Group(name, own) => selection.contains(name) && kind.is_none_or(|it| it == *own),
            _ => {
                selection.group.is_none()
                    && selection.topic == self.names().0.map(TopicName::as_str)
            }
        }
    }

    /// Returns the memory of the subject without its rings.
    fn bytes(&self) -> usize {
        let (topic, group) = self.names();
        SUBJECT_OVERHEAD_BYTES
            + self.series().len() * size_of::<Track>()
            + topic.map_or(0, |it| it.as_str().len())
            + group.map_or(0, |it| it.as_str().len())
    }
}

/// Returns the values of each subject in the order of [`Subject::series`].
fn values(report: &NodeStatistics) -> BTreeMap<Subject, Vec<f64>> {
    let with_rates =
        |it: Throughput, rest: &[f64]| [&[it.records_in, it.bytes_in, it.bytes_out], rest].concat();
    let node = report.usage.map(|it| {
        let rest = [
            it.produce_p99_seconds.unwrap_or(f64::NAN),
            it.sync_p99_seconds.unwrap_or(f64::NAN),
            it.processor_cores,
            it.memory_bytes as f64,
            it.disk_free_bytes as f64,
        ];
        (Subject::Node, with_rates(it.throughput, &rest))
    });
    let topics = report.topics.iter().map(|it| {
        let values = with_rates(it.throughput, &[it.size_bytes as f64]);
        (Subject::Topic(it.topic.clone()), values)
    });
    let mut all: BTreeMap<_, _> = node.into_iter().chain(topics).collect();
    for it in report.groups.iter().filter(|it| !it.is_unknown) {
        let (topic, group) = (it.topic.clone(), it.group.clone());
        let age = if it.is_age_unknown {
            f64::NAN
        } else {
            it.lag_seconds
        };
        let subject = Subject::Group(QueueName { topic, group }, it.kind);
        all.insert(subject, vec![it.lag as f64, age]);
    }
    all
}

/// The history of a node.
#[derive(Debug)]
pub struct History {
    subjects: BTreeMap<Subject, Tracks>,
    /// The slot of the last report.
    newest: u64,
    spare_rings: usize,
    spare_bytes: usize,
    /// Whether the last report had subjects for which there was no memory.
    has_refused: bool,
}

fn slot_of(time: TimestampMs) -> u64 {
    time.get().max(0).cast_unsigned() / SAMPLE_INTERVAL_MS
}

impl History {
    /// The number of rings that only the series of the node may use.
    const NODE_RINGS: usize = 8;

    pub fn new(now: TimestampMs) -> Self {
        Self {
            subjects: BTreeMap::new(),
            newest: slot_of(now),
            spare_rings: MAX_RING_BYTES / size_of::<Rings>() - Self::NODE_RINGS,
            spare_bytes: MAX_SUBJECT_BYTES,
            has_refused: false,
        }
    }

    /// Adds a report. If the clock was set back, the history begins again.
    pub fn record(&mut self, time: TimestampMs, report: &NodeStatistics) {
        let slot = slot_of(time);
        if slot < self.newest {
            *self = Self::new(time);
        } else if slot == self.newest {
            return;
        }
        let previous = std::mem::replace(&mut self.newest, slot);
        let mut values = values(report);
        // If memory is short, the series that have not changed for an hour make room.
        let is_full = self.spare_rings == 0 || self.has_refused;
        let max_quiet_slots = if is_full { HOUR_VALUES } else { DAY_SLOTS };
        self.subjects.retain(|subject, tracks| {
            let mut node_rings = Self::NODE_RINGS;
            let (spare_rings, max_quiet_slots) = match subject {
                Subject::Node => (&mut node_rings, DAY_SLOTS),
                _ => (&mut self.spare_rings, max_quiet_slots),
            };
            let mut values = values.remove(subject).into_iter().flatten();
            for track in tracks.iter_mut() {
                let value = values.next().map_or(f32::NAN, |value| value as f32);
                track.push(previous, slot, value, spare_rings);
                track.shrink(slot.saturating_sub(max_quiet_slots), spare_rings);
            }
            let is_gone = tracks.iter().all(Track::is_empty);
            self.spare_bytes += if is_gone { subject.bytes() } else { 0 };
            !is_gone
        });
        self.has_refused = false;
        for (subject, values) in values {
            let Some(left) = self.spare_bytes.checked_sub(subject.bytes()) else {
                self.has_refused = true;
                continue;
            };
            self.spare_bytes = left;
            let tracks = values.iter().map(|value| Track::new(slot, *value as f32));
            self.subjects.insert(subject, tracks.collect());
        }
    }

    /// Returns the requested series. They omit the subjects for whose topic and group `is_visible`
    /// returns `false`. The node has neither.
    pub fn read(
        &self,
        query: HistoryQuery<'_>,
        is_visible: impl Fn(Option<&TopicName>, Option<&GroupId>) -> bool,
    ) -> HistoryColumns {
        let (length, step) = match query.range {
            HistoryRange::Hour => (HOUR_VALUES, 1),
            HistoryRange::Day => (DAY_VALUES, SLOTS_PER_DAY_VALUE),
        };
        let first = (self.newest / step + 1).saturating_sub(length);
        let mut columns = vec![vec![f32::NAN; length as usize]; query.series.len()];
        let (mut is_found, mut has_dropped) = (false, false);
        for (subject, tracks) in &self.subjects {
            if !subject.is_selected(query) {
                continue;
            }
            for (series, column) in query.series.iter().zip(&mut columns) {
                let (topic, group) = subject.names();
                let index = subject.series().iter().position(|it| it == series);
                let Some(index) = index.filter(|_| is_visible(topic, group)) else {
                    continue;
                };
                let track = &tracks[index];
                is_found = true;
                has_dropped |= track.has_dropped_since(first * step);
                for (index, sum) in (first..).zip(column) {
                    *sum = series.combine(*sum, track.value(index, step, self.newest));
                }
            }
        }
        HistoryColumns {
            start: TimestampMs::new((first * step * SAMPLE_INTERVAL_MS).cast_signed()),
            interval_ms: (step * SAMPLE_INTERVAL_MS) as u32,
            columns,
            is_incomplete: has_dropped || (self.has_refused && !is_found),
        }
    }
}

impl Series {
    /// Combines the values of two subjects. The result is NaN only if both are.
    fn combine(self, a: f32, b: f32) -> f32 {
        match self == Self::LagSeconds || a.is_nan() || b.is_nan() {
            true => a.max(b),
            false => a + b,
        }
    }
}

#[cfg(test)]
mod tests;
