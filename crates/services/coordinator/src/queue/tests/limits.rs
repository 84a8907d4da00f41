//! Limits on locks and memory.

use std::sync::Arc;

use quipu_model::Offset;

use super::harness::{Harness, group, member, range};
use crate::{
    group::GroupId,
    queue::{
        AcknowledgeKind::{Accept, Release},
        Acquire, AcquireMode, GroupSettings, QueueCoordinator, QueueError, QueueLimits, ReadRange,
    },
};

fn settings(max_locks: u32, max_member_locks: u32) -> GroupSettings {
    GroupSettings {
        max_locks,
        max_member_locks,
        ..GroupSettings::default()
    }
}

#[test]
fn one_slow_record_does_not_stop_a_partition() {
    let (slow, fast) = (member("slow"), member("fast"));
    let mut harness = Harness::with_group(settings(100, 100));
    harness.acquire(&slow, 1);
    for _ in 0..1_000 {
        let acquired = harness.acquire(&fast, 99);
        let [(first, end, 1)] = acquired[..] else {
            panic!("{acquired:?}");
        };
        assert_eq!(end - first, 99);
        harness.acknowledge(&fast, &[(first, end, Accept)]).unwrap();
    }
    assert_eq!(harness.start(), 0);
    assert_eq!(harness.view().next.get(), 99_001);
}

#[test]
fn locks_are_limited_for_each_member_and_group() {
    let (a, b, c) = (member("a"), member("b"), member("c"));
    let mut harness = Harness::with_group(settings(15, 10));
    assert_eq!(harness.acquire(&a, 100), [(0, 10, 1)]);
    assert_eq!(harness.acquire(&a, 100), []);
    // Whole batches exceed the requested number, but not the limits.
    let rest = harness.acquire_in(&b, 3, AcquireMode::WholeBatches);
    assert_eq!(rest, [(10, 15, 1)]);
    assert_eq!(harness.acquire(&c, 100), []);
    harness.woke();
    harness.acknowledge(&a, &[(3, 5, Accept)]).unwrap();
    assert!(harness.woke(), "members wait for locks");
    assert_eq!(harness.acquire(&c, 100), [(15, 17, 1)]);
}

#[test]
fn new_records_wait_while_too_many_were_returned() {
    let (a, b) = (member("a"), member("b"));
    let mut harness = Harness::with_group(settings(10, 10));
    harness.acquire(&a, 10);
    harness.acknowledge(&a, &[(0, 10, Release)]).unwrap();
    let new = [ReadRange {
        range: range(10, 20),
        batches: vec![range(10, 20)],
    }];
    assert_eq!(harness.acquire_read(&b, 1, AcquireMode::Strict, &new), []);
    assert_eq!(harness.acquire(&b, 1), [(0, 1, 2)]);
    assert_eq!(
        harness.acquire_read(&b, 1, AcquireMode::Strict, &new),
        [(10, 11, 1)]
    );
}

#[test]
fn no_records_are_locked_without_memory() {
    let limits = QueueLimits {
        groups: 1,
        ..QueueLimits::new(700)
    };
    let mut harness = Harness::new(GroupSettings::default());
    harness.queues = QueueCoordinator::new(limits, Arc::default());
    harness.create(&group(), 0);
    let another = harness.event(|queues, now, effects| {
        queues.create(now, &GroupId::new("g").unwrap(), Offset::ZERO, effects)
    });
    assert_eq!(another, Err(QueueError::TooManyGroups { max: 1 }));
    let a = member("a");
    assert_eq!(harness.acquire(&a, 5), [(0, 5, 1)]);
    let request = Acquire {
        retries: crate::queue::Retries::Separated,
        lock_duration: None,
        member: &a,
        max_records: 1,
        mode: AcquireMode::Strict,
        read: &[],
    };
    let refused = harness.event(|queues, now, fx| queues.acquire(now, &group(), &request, fx));
    assert_eq!(refused, Err(QueueError::OutOfMemory { max: 700 }));
    // Acknowledgements are never refused, and they release memory.
    harness.acknowledge(&a, &[(0, 5, Accept)]).unwrap();
    assert_eq!(harness.acquire(&a, 5), [(5, 10, 1)]);
}

#[test]
fn a_million_locks_fit_into_100_megabytes() {
    const LOCKS: u32 = 20_000;
    let mut harness = Harness::with_group(settings(LOCKS, LOCKS));
    let before = harness.queues.memory_bytes();
    let members = [member("a"), member("b")];
    for index in 0..LOCKS {
        harness.acquire(&members[index as usize % 2], 1);
    }
    let each = (harness.queues.memory_bytes() - before) / LOCKS as usize;
    assert!(each < 100, "{each} bytes");
}

#[test]
fn finished_records_behind_an_unfinished_one_need_no_memory() {
    let a = member("a");
    let mut harness = Harness::with_group(settings(2_000, 2_000));
    harness.acquire(&a, 1);
    let before = harness.queues.memory_bytes();
    for _ in 0..100 {
        let (first, end, _) = harness.acquire(&a, 1_000)[0];
        let singles: Vec<_> = (first..end)
            .map(|offset| (offset, offset + 1, Accept))
            .collect();
        harness.acknowledge(&a, &singles).unwrap();
    }
    assert_eq!(harness.queues.memory_bytes(), before);
}
