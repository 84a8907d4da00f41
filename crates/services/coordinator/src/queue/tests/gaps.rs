//! Tests of queues in a partition that a forced recovery has continued after a gap.

use quipu_model::{GapCause, Offset, OffsetGap, OffsetGaps, TimestampMs};

use super::harness::{Harness, group};
use crate::queue::{GroupSettings, Overflow};

const RESUMED: Offset = Offset::new(1 << 38);

/// Returns a queue with ten new records before the gap.
fn limited(max_length: u64, overflow: Overflow) -> Harness {
    let mut harness = Harness::with_group(GroupSettings {
        max_length: Some(max_length),
        overflow,
        ..GroupSettings::default()
    });
    let gaps = OffsetGaps::from_iter([OffsetGap {
        start: Offset::new(10),
        end: RESUMED,
        at: TimestampMs::NONE,
        cause: GapCause::Recovery,
    }]);
    harness.event(|it, _, effects| it.gaps_changed(&gaps, effects));
    harness
}

#[test]
fn a_gap_does_not_fill_a_queue() {
    let harness = limited(15, Overflow::Reject);
    assert_eq!(harness.view().lag(RESUMED.plus(2)), 12);
    assert_eq!(harness.queues.full_at().unwrap().offset, RESUMED.plus(5));
}

#[test]
fn a_gap_pushes_no_record_out() {
    let mut harness = limited(15, Overflow::DropOldest);
    for (new, next) in [
        (5, Offset::ZERO),
        (8, Offset::new(3)),
        (17, RESUMED.plus(2)),
    ] {
        let end = RESUMED.plus(new);
        let dropping = harness.event(|it, now, fx| it.drop_overflow(now, &group(), end, 0, fx));
        dropping.unwrap();
        assert_eq!(harness.view().next, next);
    }
    assert_eq!(harness.queues.take_outcomes_of(&group()).dropped, 12);
}
