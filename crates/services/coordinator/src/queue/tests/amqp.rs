//! Groups that follow the rules of AMQP.

use std::time::Duration;

use quipu_model::Offset;

use super::{
    harness::group,
    scanning::{Queue, settings},
};
use crate::queue::{EXPIRED, GroupSettings, Overflow, TOO_LONG};

fn queue(max_length: Option<u64>, records: usize) -> Queue {
    let mut queue = Queue::new(GroupSettings {
        follows_amqp: true,
        has_strict_priorities: true,
        max_length,
        overflow: Overflow::DropOldest,
        ..settings()
    });
    for _ in 0..records {
        queue.append(0, 0);
    }
    queue
}

fn dead(queue: &mut Queue) -> Vec<(u64, String)> {
    let records = queue
        .harness
        .event(|it, _, _| it.outbox(&group()))
        .map(|it| it.records);
    records
        .into_iter()
        .flatten()
        .map(|it| (it.offset.get(), it.cause.to_string()))
        .collect()
}

#[test]
fn the_oldest_waiting_records_beyond_the_maximum_become_dead_letters() {
    let mut queue = queue(Some(2), 6);
    assert_eq!(queue.take(1), [0]);
    for (in_demand, offsets) in [(2, &[1][..]), (0, &[1, 2, 3])] {
        queue
            .harness
            .event(|it, now, fx| it.drop_overflow(now, &group(), Offset::new(6), in_demand, fx))
            .unwrap();
        assert_eq!(
            dead(&mut queue),
            offsets
                .iter()
                .map(|it| (*it, TOO_LONG.to_owned()))
                .collect::<Vec<_>>()
        );
    }
    queue.harness.restart();
    assert_eq!(queue.take(9), [4, 5]);
}

#[test]
fn records_expire_at_the_head_without_a_member() {
    let mut queue = queue(None, 1);
    for milliseconds in [100, 500, 100] {
        queue.append(0, 0).attributes.expires_at = queue.after(Duration::from_millis(milliseconds));
    }
    assert_eq!(queue.take(1), [0]);
    let second = queue.after(Duration::from_millis(500));
    for (milliseconds, next, expired) in [(100, second, 1), (400, None, 3)] {
        queue.harness.advance(Duration::from_millis(milliseconds));
        assert_eq!(
            queue
                .harness
                .event(|it, now, fx| it.expire_head(now, &group(), fx)),
            Ok(next)
        );
        assert_eq!(
            dead(&mut queue),
            (1..=expired)
                .map(|it| (it, EXPIRED.to_owned()))
                .collect::<Vec<_>>()
        );
    }
}

#[test]
fn a_purge_spares_locked_and_unscanned_records() {
    let mut queue = queue(None, 3);
    assert_eq!(queue.take(1), [0]);
    queue.append(0, 0);
    queue
        .harness
        .event(|it, now, fx| it.purge_waiting(now, &group(), Offset::new(4), fx))
        .unwrap();
    let view = queue.harness.view();
    assert_eq!((view.locked, view.waiting, view.next.get()), (1, 0, 3));
}

#[test]
fn priorities_are_strict() {
    let mut queue = queue(None, 1);
    for _ in 0..20 {
        queue.append(0, 1);
    }
    let order: Vec<_> = (0..21).flat_map(|_| queue.take(1)).collect();
    assert_eq!(order, (1..=20).chain([0]).collect::<Vec<_>>());
}
