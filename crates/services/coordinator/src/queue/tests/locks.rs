//! How long locks last.

use std::time::Duration;

use quipu_model::Offset;

use super::harness::{Harness, group, member};
use crate::{
    StateMachine,
    queue::{
        AcknowledgeKind::{Accept, Release},
        GroupSettings, QueueError, SessionEnd,
    },
};

const DURATION: Duration = Duration::from_secs(30);
const MOMENT: Duration = Duration::from_millis(100);

#[test]
fn an_expired_lock_returns_the_records_as_failed() {
    let (a, b) = (member("a"), member("b"));
    let mut harness = Harness::with_group(GroupSettings {
        max_failures: Some(2),
        ..GroupSettings::default()
    });
    harness.acquire(&a, 10);
    harness.advance(DURATION - MOMENT);
    assert_eq!(harness.deliverable(&b, 1), [(10, 11)]);
    harness.woke();
    harness.advance(MOMENT);
    assert!(harness.woke());
    let late = harness.acknowledge(&a, &[(0, 1, Accept)]);
    assert_eq!(late, Err(QueueError::NotHeld(Offset::new(0))));
    // Each record is alone on its last attempt.
    for offset in 0..10 {
        assert_eq!(harness.acquire(&b, 10), [(offset, offset + 1, 2)]);
        harness.advance(DURATION);
    }
    assert_eq!(harness.start(), 10);
}

#[test]
fn a_closed_session_returns_its_records_without_a_failure() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings {
        max_failures: Some(2),
        ..GroupSettings::default()
    });
    harness.acquire(&member("b"), 1);
    for delivery in 1..=5 {
        assert_eq!(harness.acquire(&a, 3), [(1, 4, delivery)]);
        harness.end_session(&a, SessionEnd::Closed);
    }
    // A lost session counts as a failed delivery, because a record may have crashed the member.
    for acquired in [(1, 4, 6), (1, 2, 7), (2, 3, 7), (3, 4, 7)] {
        assert_eq!(harness.acquire(&a, 3), [acquired]);
        harness.end_session(&a, SessionEnd::Lost);
    }
    assert_eq!(harness.acquire(&a, 3), [(4, 7, 1)]);
    assert_eq!(harness.start(), 0);
}

#[test]
fn a_restart_keeps_locks_counts_and_progress() {
    let (a, b) = (member("a"), member("b"));
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 10);
    harness
        .acknowledge(&a, &[(2, 3, Accept), (5, 6, Release)])
        .unwrap();
    harness.advance(DURATION - MOMENT);
    harness.restart();
    // The new leader does not know when the locks began, so they last for their full duration.
    harness.advance(DURATION - MOMENT);
    assert_eq!(harness.view().locked, 8);
    harness.acknowledge(&a, &[(0, 2, Accept)]).unwrap();
    assert_eq!(harness.acquire(&b, 2), [(5, 6, 2), (10, 11, 1)]);
    harness.advance(MOMENT);
    assert_eq!((harness.start(), harness.view().locked), (3, 2));
}

#[test]
fn the_next_deadline_is_that_of_the_first_lock() {
    let (a, b) = (member("a"), member("b"));
    let mut harness = Harness::with_group(GroupSettings::default());
    assert_eq!(harness.queues.next_deadline(), None);
    harness.acquire(&a, 1);
    let first = harness.elapsed + DURATION;
    harness.advance(MOMENT);
    harness.acquire(&b, 1);
    assert_eq!(harness.queues.next_deadline(), Some(first));
    harness.acknowledge(&a, &[(0, 1, Accept)]).unwrap();
    assert_eq!(harness.queues.next_deadline(), Some(first + MOMENT));
    harness.acknowledge(&b, &[(1, 2, Accept)]).unwrap();
    assert_eq!(harness.queues.next_deadline(), None);
}

#[test]
fn many_expired_locks_end_in_several_ticks() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings {
        max_locks: 50_000,
        max_member_locks: 50_000,
        ..GroupSettings::default()
    });
    harness.acquire(&a, 50_000);
    let singles: Vec<_> = (0..25_000).map(|i| (2 * i, 2 * i + 1, Accept)).collect();
    harness.acknowledge(&a, &singles).unwrap();
    harness.elapsed += DURATION;
    harness.event(|queues, now, effects| queues.tick(now, effects));
    assert_eq!(harness.view().waiting, 10_000);
    assert_eq!(harness.queues.next_deadline(), Some(harness.elapsed));
    harness.advance(Duration::ZERO);
    assert_eq!(harness.view().waiting, 25_000);
    assert_eq!(harness.queues.describe(&group()).unwrap().locked, 0);
}
