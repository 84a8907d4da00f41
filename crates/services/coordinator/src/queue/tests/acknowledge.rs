//! What acknowledgements do.

use quipu_model::Offset;

use super::harness::{Harness, member};
use crate::queue::{
    AcknowledgeKind::{Accept, Gap, Reject, Release, Renew},
    GroupSettings, QueueError,
};

#[test]
fn accepted_rejected_and_missing_records_do_not_come_again() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 4);
    let kinds = [(0, 1, Accept), (1, 2, Reject), (2, 3, Gap), (3, 4, Release)];
    harness.acknowledge(&a, &kinds).unwrap();
    assert_eq!(harness.start(), 3);
    assert_eq!(harness.acquire(&a, 2), [(3, 4, 2), (4, 5, 1)]);
}

#[test]
fn all_acknowledgements_are_applied_or_none() {
    let (a, b) = (member("a"), member("b"));
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 5);
    harness.acquire(&b, 5);
    let acknowledged = harness.acknowledge(&a, &[(0, 2, Accept), (3, 6, Release)]);
    assert_eq!(acknowledged, Err(QueueError::NotHeld(Offset::new(5))));
    let never_delivered = harness.acknowledge(&a, &[(0, 2, Accept), (50, 51, Accept)]);
    assert_eq!(never_delivered, Err(QueueError::NotHeld(Offset::new(50))));
    assert_eq!((harness.start(), harness.view().locked), (0, 10));
}

#[test]
fn acknowledgements_before_the_start_are_ignored() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 10);
    harness.acknowledge(&a, &[(0, 4, Accept)]).unwrap();
    harness
        .acknowledge(&a, &[(0, 2, Release), (2, 6, Accept)])
        .unwrap();
    assert_eq!(harness.start(), 6);
    // After the start offset, a record can be acknowledged only once.
    harness.acknowledge(&a, &[(8, 9, Accept)]).unwrap();
    let again = harness.acknowledge(&a, &[(8, 9, Accept)]);
    assert_eq!(again, Err(QueueError::NotHeld(Offset::new(8))));
}

#[test]
fn ranges_must_ascend() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 10);
    for (ranges, wrong) in [
        ([(4, 6, Accept), (5, 7, Accept)], 5),
        ([(4, 6, Accept), (1, 2, Accept)], 1),
        ([(4, 6, Accept), (7, 7, Accept)], 7),
    ] {
        let refused = harness.acknowledge(&a, &ranges);
        assert_eq!(refused, Err(QueueError::InvalidRange(Offset::new(wrong))));
    }
    assert_eq!(harness.view().locked, 10);
}

#[test]
fn a_record_is_given_up_after_too_many_failures() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings {
        max_failures: Some(3),
        ..GroupSettings::default()
    });
    for delivery in 1..=3 {
        assert_eq!(harness.acquire(&a, 1), [(0, 1, delivery)]);
        harness.acknowledge(&a, &[(0, 1, Release)]).unwrap();
    }
    assert_eq!(harness.start(), 1);
    assert_eq!(harness.acquire(&a, 1), [(1, 2, 1)]);
}

#[test]
fn renewal_extends_a_lock_by_its_whole_duration() {
    let a = member("a");
    let settings = GroupSettings::default();
    let duration = settings.lock_duration;
    let mut harness = Harness::with_group(settings);
    harness.acquire(&a, 10);
    harness.advance(duration / 2);
    harness.acknowledge(&a, &[(2, 4, Renew)]).unwrap();
    harness.advance(duration / 2);
    assert_eq!((harness.view().locked, harness.view().waiting), (2, 8));
    harness.acknowledge(&a, &[(2, 3, Accept)]).unwrap();
    harness.advance(duration / 2);
    assert_eq!((harness.view().locked, harness.view().waiting), (0, 9));
}
