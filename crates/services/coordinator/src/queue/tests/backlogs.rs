//! Backlogs that exceed the memory for queues.

use std::time::Duration;

use quipu_model::Offset;

use super::{
    harness::{Harness, group},
    scanning::{Queue, retry, settings},
};
use crate::{
    group::GroupId,
    queue::{GroupSettings, Lack, MessageId, Overflow, QueueLimits, SettleAction},
};

const MEMORY_BYTES: usize = 256 << 10;
const SECOND: Duration = Duration::from_secs(1);

fn queue(settings: GroupSettings) -> Queue {
    let mut harness = Harness::adjusted(settings, |queues| {
        queues.limits = QueueLimits::new(MEMORY_BYTES);
        queues.snapshots.min_changed_bytes = 2000;
    });
    harness.create(&group(), 0);
    let log = Vec::new();
    Queue { harness, log }
}

/// Takes the memory of a queue for another group, as its message ids would.
fn crowd(queue: &Queue) -> impl Sized + use<> {
    let memory = &queue.harness.queues.limits.memory;
    let mut account = memory.account(&GroupId::new("other").unwrap());
    account.index.set(MEMORY_BYTES);
    account
}

fn finish(queue: &mut Queue, max_records: u32) -> Vec<u64> {
    let taken = queue.take(max_records);
    for offset in &taken {
        queue.settle(*offset, 1, SettleAction::Accept).unwrap();
    }
    // One scan can exceed the limit.
    assert!(queue.harness.queues.memory_bytes() <= MEMORY_BYTES + (64 << 10));
    taken
}

fn append_id(queue: &mut Queue, number: u64) {
    queue.append(0, 0).id = Some(MessageId {
        hash: u128::from(number).to_le_bytes(),
        timestamp: queue.harness.now().wall,
    });
}

fn is_refused(queue: &Queue) -> bool {
    let full_at = queue.harness.queues.full_at();
    full_at.is_some_and(|it| it.lack == Lack::Memory && it.offset.get() <= queue.log.len() as u64)
}

#[test]
fn priorities_hold_in_a_backlog_that_exceeds_the_memory() {
    let mut queue = queue(GroupSettings {
        has_strict_priorities: true,
        ..settings()
    });
    for number in 0..20_000_u32 {
        queue.append(0, (number * 7919 % 1000 / 250) as u8);
    }
    let mut expected: Vec<_> = (0..20_000).collect();
    expected.sort_by_key(|it| std::cmp::Reverse(queue.log[*it as usize].attributes.priority));
    let mut rest = &expected[..];
    for round in 1.. {
        let taken = finish(&mut queue, 300);
        let mut next = rest.split_off(..taken.len()).unwrap().to_vec();
        next.sort_unstable();
        assert!(!taken.is_empty() && taken == next, "round {round}");
        assert_eq!(queue.harness.view().waiting, rest.len() as u64);
        if rest.is_empty() {
            break;
        } else if round % 20 == 0 {
            queue.harness.restart();
        }
    }
}

#[test]
fn keys_keep_their_order_when_a_window_shrinks() {
    let mut queue = queue(settings());
    for number in 0..5000 {
        queue.append(1 + number * 7919 % 50, (number % 3) as u8);
    }
    let mut last = [None; 51];
    for round in 0.. {
        if round % 7 == 3 {
            let (_other, before) = (crowd(&queue), queue.harness.queues.memory_bytes());
            queue.free_memory();
            let after = queue.harness.queues.memory_bytes();
            assert!(round > 3 || after < before / 3, "{after} of {before} bytes");
        }
        let taken = finish(&mut queue, 30);
        for offset in &taken {
            let key = queue.log[*offset as usize].attributes.key.unwrap().get() as usize;
            assert!(last[key].replace(*offset) < Some(*offset), "{offset}");
        }
        if taken.is_empty() {
            break;
        }
    }
    assert_eq!(queue.harness.start(), 5000);
}

#[test]
fn a_queue_keeps_its_promises_while_another_has_all_memory() {
    let mut queue = queue(GroupSettings {
        max_length: Some(500),
        overflow: Overflow::DropOldest,
        ..settings()
    });
    let _other = crowd(&queue);
    for number in 0..2000 {
        queue.append(0, (number % 2) as u8);
    }
    (0..200).for_each(|number| append_id(&mut queue, number % 100));
    queue.append(0, 9);
    queue.scan(32);
    let end = Offset::new(queue.log.len() as u64);
    let dropping = queue
        .harness
        .event(|it, now, fx| it.drop_overflow(now, &group(), end, 0, fx));
    dropping.unwrap();
    let view = queue.harness.view();
    assert_eq!((view.waiting, view.start.get()), (500, 2000 - 399));
    assert_eq!(queue.take(1), [2200]);
    assert!(!is_refused(&queue));
}

#[test]
fn a_queue_without_memory_for_ids_refuses_records_and_forgets_none_early() {
    let (mut queue, mut count) = (queue(settings()), 0);
    while !is_refused(&queue) {
        (count..count + 100).for_each(|number| append_id(&mut queue, number));
        count += 100;
        assert_eq!(finish(&mut queue, 1000).len(), 100);
        queue.harness.advance(SECOND / 4);
    }
    queue.harness.restart();
    assert!(is_refused(&queue));
    // These records were under way.
    (0..count).for_each(|number| append_id(&mut queue, number));
    assert_eq!(finish(&mut queue, 1000), []);
    assert_eq!(queue.harness.start(), 2 * count);
    queue.harness.advance(11 * SECOND);
    queue.free_memory();
    assert!(!is_refused(&queue));
}

#[test]
fn a_queue_behind_too_many_ids_waits_instead_of_forgetting_them() {
    let mut queue = queue(settings());
    (0..20_000).for_each(|number| append_id(&mut queue, number % 10_000));
    while !finish(&mut queue, 1000).is_empty() {}
    queue.harness.advance(60 * SECOND);
    assert_eq!(finish(&mut queue, 1000), []);
    assert!(is_refused(&queue) && queue.harness.start() < 10_000);
}

#[test]
fn retries_take_about_twenty_bytes() {
    let mut queue = Queue::new(GroupSettings {
        backoff: [3600 * SECOND].into(),
        ..settings()
    });
    for _ in 0..10_240 {
        queue.append(0, 0);
    }
    for _ in 0..10 {
        for offset in queue.take(1024) {
            queue.settle(offset, 1, retry(None)).unwrap();
        }
    }
    assert_eq!(queue.harness.view().delayed, 10_240);
    assert!(queue.harness.queues.memory_bytes() < 20 * 10_240);
}
