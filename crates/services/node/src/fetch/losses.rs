//! The rule by which no reader skips in silence: a read fails if the partition has lost something
//! that the reader has not seen and its [`Baseline`] does not accept.
//!
//! Kafka's protocol has no place for a baseline, so its readers learn only of retention.

use quipu_metadata::{BrokerError, Reason};
use quipu_model::{Baseline, GapCause, Offset, OffsetGap};
use quipu_proto::v1;
use quipu_replication::Partition;
use quipu_storage::Tombstones;

use super::{Fetched, ReadStop};
use crate::{
    earlier_losses::{format_time, present_baseline},
    isolation::batch_places,
};

pub fn encode_baseline(baseline: Baseline) -> v1::Baseline {
    v1::Baseline {
        compacted_before: baseline.compacted_before.get(),
        recovered_before: baseline.recovered_before.get(),
    }
}

pub fn decode_baseline(baseline: v1::Baseline) -> Baseline {
    Baseline {
        compacted_before: Offset::new(baseline.compacted_before),
        recovered_before: Offset::new(baseline.recovered_before),
    }
}

/// Encodes the gaps that a reader at an offset has not passed.
pub fn encode_gaps(gaps: &[OffsetGap], from: Offset) -> Vec<v1::OffsetGap> {
    let encode = |gap: &OffsetGap| v1::OffsetGap {
        start: gap.start.get(),
        end: gap.end.get(),
        recovered_at_ms: gap.at.get(),
        salvage_mark: gap.cause.salvage_mark(),
    };
    gaps.iter().filter(|it| it.end > from).map(encode).collect()
}

/// Returns the baseline with which a reader continues on this replica, which can have compacted
/// less than the last one. A reader at offset 0 has received nothing yet.
pub(super) fn baseline_at(partition: &Partition, offset: Offset, given: Baseline) -> Baseline {
    match offset {
        Offset::ZERO => present_baseline(partition),
        _ => given.limited_to(present_baseline(partition)),
    }
}

/// Checks the result of a read from an offset. Compaction notes a removal before a read can see it,
/// so the check must follow the read.
pub(super) fn check_read(
    partition: &Partition,
    from: Offset,
    baseline: Baseline,
    read: Result<Fetched, BrokerError>,
) -> Result<Fetched, BrokerError> {
    let key = partition.key();
    let lost = |what: String| {
        let message = format!("offset {from} is out of range: {what}");
        BrokerError::new(Reason::OffsetOutOfRange, message)
    };
    let mut read = read.map_err(|error| match partition.start_offset() {
        start if error.reason == Reason::OffsetOutOfRange && from < start => lost(format!(
            "partition {key} has deleted the offsets {from} to {} before they were read",
            start.get() - 1
        )),
        _ => error,
    })?;
    read.gaps = partition.gaps();
    match read.gaps.first_unaccepted(from, baseline) {
        Some(gap) if from >= gap.start => return Err(lost(describe_gap(partition, gap))),
        // The reader first gets the records that have survived.
        Some(gap) if read.next_offset > gap.start => {
            read.truncate(gap.start);
            (read.next_offset, read.stop) = (gap.start, ReadStop::Limit);
        }
        _ => {}
    }
    let has_hole = || has_hole(&read, from);
    match missed_tombstones(partition.tombstones(), from, baseline, has_hole) {
        None => Ok(read),
        Some(Missed { verb, before }) => Err(lost(format!(
            "compaction {verb} tombstones between the offsets {from} and {before} of partition {key} before they were read, so deleted keys would keep their values"
        ))),
    }
}

fn describe_gap(partition: &Partition, gap: OffsetGap) -> String {
    let (key, time) = (partition.key(), format_time(gap.at));
    let OffsetGap { start, end, .. } = gap;
    match gap.cause {
        GapCause::Recovery => format!(
            "the forced recovery of {time} may have lost records of partition {key} from offset {start} on, and new ones begin at {end}"
        ),
        GapCause::Salvage { .. } => format!(
            "the salvage of {time} has given up the damaged records of partition {key} from offset {start} on, and intact ones continue at {end}"
        ),
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Missed {
    verb: &'static str,
    before: Offset,
}

/// `has_hole` tells whether the read passes over an offset without a record.
fn missed_tombstones(
    tombstones: Tombstones,
    from: Offset,
    baseline: Baseline,
    has_hole: impl FnOnce() -> bool,
) -> Option<Missed> {
    let needed_from = from.max(baseline.compacted_before);
    let (verb, before) = if tombstones.removed_before > needed_from {
        ("has removed", tombstones.removed_before)
    } else if tombstones.unknown_before > needed_from && has_hole() {
        ("may have removed", tombstones.unknown_before)
    } else {
        return None;
    };
    Some(Missed { verb, before })
}

fn has_hole(read: &Fetched, from: Offset) -> bool {
    let mut next = from;
    for (header, _) in batch_places(&read.batches) {
        if header.base_offset > next || header.record_count <= header.last_offset_delta {
            return true;
        }
        next = header.next_offset();
    }
    next < read.next_offset
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_misses_only_the_tombstones_after_its_offset_and_its_baseline() {
        for (removed, unknown, from, accepted, has_hole, expected) in [
            (0, 0, 5, 0, true, None),
            (10, 0, 9, 0, false, Some("has removed")),
            (10, 0, 10, 0, true, None),
            (10, 0, 5, 10, true, None),
            (11, 0, 5, 10, true, Some("has removed")),
            (0, 10, 5, 0, false, None),
            (0, 10, 5, 0, true, Some("may have removed")),
            (0, 10, 5, 10, true, None),
        ] {
            let tombstones = Tombstones {
                removed_before: Offset::new(removed),
                unknown_before: Offset::new(unknown),
                ..Tombstones::default()
            };
            let baseline = Baseline {
                compacted_before: Offset::new(accepted),
                ..Baseline::default()
            };
            let missed = missed_tombstones(tombstones, Offset::new(from), baseline, || has_hole);
            assert_eq!(missed.map(|it| it.verb), expected, "{tombstones:?} {from}");
        }
    }
}
