//! Which records a member receives.

use super::harness::{Harness, member, range};
use crate::queue::{AcknowledgeKind, AcquireMode, GroupSettings, ReadRange};

#[test]
fn each_record_goes_to_one_member() {
    let (a, b) = (member("a"), member("b"));
    let mut harness = Harness::with_group(GroupSettings::default());
    assert_eq!(harness.acquire(&a, 5), [(0, 5, 1)]);
    assert_eq!(harness.acquire(&b, 5), [(5, 10, 1)]);
    assert_eq!(harness.acquire(&a, 25), [(10, 35, 1)]);
}

#[test]
fn returned_records_come_first_and_the_oldest_before_the_others() {
    let (a, b) = (member("a"), member("b"));
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 20);
    let release = AcknowledgeKind::Release;
    harness.acknowledge(&a, &[(12, 14, release)]).unwrap();
    harness.acknowledge(&a, &[(3, 4, release)]).unwrap();
    assert_eq!(harness.deliverable(&b, 5), [(3, 4), (12, 14), (20, 22)]);
    let acquired = harness.acquire(&b, 5);
    assert_eq!(acquired, [(3, 4, 2), (12, 14, 2), (20, 22, 1)]);
}

#[test]
fn a_member_may_receive_whole_batches_or_a_strict_number() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    assert_eq!(
        harness.acquire_in(&a, 12, AcquireMode::WholeBatches),
        [(0, 20, 1)]
    );
    assert_eq!(
        harness.acquire_in(&a, 12, AcquireMode::Strict),
        [(20, 32, 1)]
    );
    // The batch from 30 is already delivered in part.
    assert_eq!(
        harness.acquire_in(&a, 1, AcquireMode::WholeBatches),
        [(32, 40, 1)]
    );
}

#[test]
fn offsets_without_a_record_are_finished() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    // Compaction has removed 3 to 9, and 12 to 19 are control batches.
    let read = [ReadRange {
        range: range(0, 20),
        batches: vec![range(0, 3), range(10, 12)],
    }];
    let acquired = harness.acquire_read(&a, 100, AcquireMode::Strict, &read);
    assert_eq!(acquired, [(0, 3, 1), (10, 12, 1)]);
    assert_eq!(harness.view().next.get(), 20);
    harness
        .acknowledge(&a, &[(0, 3, AcknowledgeKind::Accept)])
        .unwrap();
    assert_eq!(harness.start(), 10);
    harness
        .acknowledge(&a, &[(10, 12, AcknowledgeKind::Accept)])
        .unwrap();
    assert_eq!(harness.start(), 20);
    // A part of the log without any record does not stop the group either.
    let read = [ReadRange {
        range: range(20, 30),
        batches: Vec::new(),
    }];
    assert_eq!(harness.acquire_read(&a, 1, AcquireMode::Strict, &read), []);
    assert_eq!(harness.start(), 30);
    harness.restart();
    assert_eq!(harness.start(), 30);
}

#[test]
fn returned_records_that_compaction_removed_are_finished() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 10);
    harness
        .acknowledge(&a, &[(0, 10, AcknowledgeKind::Release)])
        .unwrap();
    let read = [ReadRange {
        range: range(0, 10),
        batches: vec![range(4, 6)],
    }];
    assert_eq!(
        harness.acquire_read(&a, 10, AcquireMode::Strict, &read),
        [(4, 6, 2)]
    );
    assert_eq!((harness.start(), harness.view().waiting), (4, 0));
}

#[test]
fn records_behind_an_unread_part_are_not_delivered() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    let read = [ReadRange {
        range: range(10, 20),
        batches: vec![range(10, 20)],
    }];
    assert_eq!(harness.acquire_read(&a, 10, AcquireMode::Strict, &read), []);
    assert_eq!(harness.view().next.get(), 0);
}
