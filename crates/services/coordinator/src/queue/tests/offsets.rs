//! Tests of a group's start offset and of how it follows the log.

use quipu_model::Offset;

use super::harness::{Harness, group, member};
use crate::{
    group::GroupId,
    queue::{AcknowledgeKind::Accept, GroupSettings, QueueError, SessionEnd},
};

#[test]
fn a_new_group_begins_where_its_first_member_says() {
    let mut harness = Harness::new(GroupSettings::default());
    let unknown = harness.queues.describe(&group());
    assert_eq!(unknown, Err(QueueError::UnknownGroup(group())));
    harness.create(&group(), 500);
    // Only the first start offset counts.
    harness.create(&group(), 900);
    assert_eq!(harness.acquire(&member("a"), 5), [(500, 505, 1)]);
    harness.restart();
    assert_eq!(harness.view().next.get(), 505);
}

#[test]
fn the_start_changes_only_while_nobody_holds_records() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 10);
    let held = Err(QueueError::RecordsHeld(group()));
    let reset = |harness: &mut Harness| {
        harness.event(|queues, now, fx| queues.reset(now, &group(), Offset::new(100), fx))
    };
    let delete =
        |harness: &mut Harness| harness.event(|queues, now, fx| queues.delete(now, &group(), fx));
    assert_eq!(reset(&mut harness), held);
    assert_eq!(delete(&mut harness), held);
    harness.end_session(&a, SessionEnd::Closed);
    harness.woke();
    assert_eq!(reset(&mut harness), Ok(()));
    assert!(harness.woke());
    assert_eq!(harness.acquire(&a, 1), [(100, 101, 1)]);
    harness.end_session(&a, SessionEnd::Closed);
    assert_eq!(delete(&mut harness), Ok(()));
    assert_eq!(delete(&mut harness), Err(QueueError::UnknownGroup(group())));
    harness.restart();
    assert_eq!(harness.queues.groups().count(), 0);
}

#[test]
fn retention_moves_the_start() {
    let (a, b) = (member("a"), member("b"));
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 10);
    harness.end_session(&a, SessionEnd::Closed);
    harness.acquire(&b, 6);
    harness.woke();
    harness.event(|queues, now, fx| queues.log_start_moved(now, Offset::new(4), fx));
    assert!(harness.woke());
    assert_eq!((harness.start(), harness.view().locked), (4, 2));
    harness.acknowledge(&b, &[(0, 6, Accept)]).unwrap();
    assert_eq!(harness.start(), 6);
    // The group continues at the start of the log if it was behind.
    harness.event(|queues, now, fx| queues.log_start_moved(now, Offset::new(50), fx));
    assert_eq!(harness.acquire(&a, 1), [(50, 51, 1)]);
}

#[test]
fn groups_are_independent() {
    let (a, other) = (member("a"), GroupId::new("other").unwrap());
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.create(&other, 3);
    harness.acquire(&a, 10);
    harness.acknowledge(&a, &[(0, 10, Accept)]).unwrap();
    let views: Vec<_> = harness.queues.groups().collect();
    let starts: Vec<_> = views.iter().map(|(_, view)| view.start.get()).collect();
    assert_eq!(starts, [10, 3]);
}

#[test]
fn lag_counts_unfinished_records() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 10);
    harness.acknowledge(&a, &[(3, 8, Accept)]).unwrap();
    assert_eq!(harness.view().lag(Offset::new(30)), 25);
}
