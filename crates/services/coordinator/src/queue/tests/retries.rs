//! Records that have failed before.

use std::{collections::BTreeSet, time::Duration};

use quipu_model::Offset;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::harness::{Harness, group, member, range};
use crate::queue::{
    AcknowledgeKind, Acknowledgement, AcquireMode, GroupSettings, QueueNotification, ReadRange,
    Retries, SessionEnd, SettleAction, Settlement,
};
use crate::{Now, StateMachine};

fn with_limit(max_failures: Option<u16>) -> GroupSettings {
    GroupSettings {
        max_failures,
        ..GroupSettings::default()
    }
}

/// Returns a group whose first 20 records have failed once and have one attempt left.
fn before_last_attempts() -> Harness {
    let mut harness = Harness::with_group(with_limit(Some(2)));
    harness.acquire(&member("a"), 20);
    harness.end_session(&member("a"), SessionEnd::Lost);
    harness
}

#[test]
fn record_that_crashes_its_consumer_spares_all_others() {
    for seed in 0..200 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (limit, poison) = (random.random_range(2..8), random.random_range(0..40));
        let mode = [AcquireMode::Strict, AcquireMode::WholeBatches][random.random_range(0..2)];
        let (max_records, prefetched) = (random.random_range(1..50), random.random_range(1..4));
        let mut harness = Harness::with_group(with_limit(Some(limit)));
        let (worker, mut handled) = (member("a"), BTreeSet::new());
        while harness.start() < 40 {
            let responses = (0..prefetched).map(|_| harness.acquire_in(&worker, max_records, mode));
            let held: Vec<_> = responses.flatten().collect();
            if held.iter().any(|it| (it.0..it.1).contains(&poison)) {
                harness.end_session(&worker, SessionEnd::Lost);
                continue;
            }
            for (first, end, _) in held {
                handled.extend(first..end);
                let accepted = [(first, end, AcknowledgeKind::Accept)];
                harness.acknowledge(&worker, &accepted).unwrap();
            }
        }
        let missing: Vec<_> = (0..40).filter(|it| !handled.contains(it)).collect();
        assert_eq!(missing, [poison], "seed {seed}");
        let skipped = harness.notifications.iter().filter_map(|it| match it {
            QueueNotification::Skipped { range, .. } => Some(*range),
            _ => None,
        });
        let expected = [range(poison, poison + 1)];
        assert_eq!(skipped.collect::<Vec<_>>(), expected, "seed {seed}");
        assert_eq!(harness.queues.take_outcomes()[0].1.dropped, 1);
    }
}

#[test]
fn responses_shrink_from_half_of_the_limit_on() {
    for (limit, expected) in [
        (Some(5), &[40, 40, 40, 20, 1][..]),
        (Some(8), &[40, 40, 40, 40, 20, 10, 5, 1]),
        (None, &[40, 40, 40, 40, 40, 20, 10, 5, 2, 1, 1]),
    ] {
        let (mut harness, a) = (Harness::with_group(with_limit(limit)), member("a"));
        for size in expected {
            let (first, end, _) = harness.acquire(&a, 40)[0];
            assert_eq!((first, end), (0, *size), "{limit:?}");
            harness.end_session(&a, SessionEnd::Lost);
        }
    }
}

#[test]
fn member_with_a_last_attempt_receives_only_new_records() {
    let (mut harness, a, b) = (before_last_attempts(), member("a"), member("b"));
    assert_eq!(harness.acquire(&a, 10), [(0, 1, 2)]);
    assert_eq!(harness.acquire(&a, 10), [(20, 30, 1)]);
    assert_eq!(harness.acquire(&b, 10), [(1, 2, 2)]);
    harness.woke();
    let accepted = [(0, 1, AcknowledgeKind::Accept)];
    harness.acknowledge(&a, &accepted).unwrap();
    assert!(harness.woke());
    harness.retries = Retries::Withheld;
    assert_eq!(harness.acquire(&a, 5), [(30, 35, 1)]);
    harness.retries = Retries::NoLastAttempt;
    assert_eq!(harness.acquire(&a, 5), [(35, 40, 1)]);
    harness.retries = Retries::Together;
    assert_eq!(harness.acquire(&b, 10), [(2, 12, 2)]);
}

#[test]
fn gap_does_not_finish_the_records_that_a_last_attempt_displaces() {
    let mut harness = before_last_attempts();
    let read = [ReadRange {
        range: range(0, 40),
        batches: vec![range(0, 30)],
    }];
    let acquired = harness.acquire_read(&member("a"), 100, AcquireMode::Strict, &read);
    assert_eq!(acquired, [(0, 1, 2)]);
    assert_eq!(harness.view().next.get(), 20);
}

#[test]
fn deferred_dead_letter_can_be_accepted_until_a_member_asks_for_it() {
    let mut harness = Harness::with_group(GroupSettings {
        has_dead_letters: true,
        defers_dead_letters: true,
        ..with_limit(Some(1))
    });
    let a = member("a");
    harness.acquire(&a, 3);
    harness.advance(GroupSettings::default().lock_duration * 2);
    harness.restart();
    let late = [Settlement {
        receipt: crate::queue::Receipt {
            partition: quipu_model::PartitionId::default(),
            offset: Offset::new(1),
            delivery: 1,
            stamp: None,
        },
        action: SettleAction::Accept,
    }];
    let settled = harness.event(|it, now, fx| it.settle(now, &group(), &a, &late, fx));
    assert_eq!(settled, Ok(vec![Ok(())]));
    assert_eq!((harness.view().waiting, harness.view().dead), (2, 0));
    assert_eq!(harness.acquire(&a, 1), [(3, 4, 1)]);
    assert_eq!((harness.view().waiting, harness.view().dead), (0, 2));
}

#[test]
fn unconfirmed_clock_does_not_postpone_a_retry() {
    const BACKOFF: Duration = Duration::from_secs(5);
    for loses_connection in [false, true] {
        let mut harness = Harness::with_group(GroupSettings {
            backoff: [BACKOFF].into(),
            ..GroupSettings::default()
        });
        harness.acquire(&member("a"), 1);
        harness.event(|queues, now, effects| {
            let wrong = Now {
                wall: now.wall.plus(Duration::from_secs(300 * 86_400)),
                confirmed: false,
                ..now
            };
            if loses_connection {
                return queues.end_session(
                    wrong,
                    &group(),
                    &member("a"),
                    SessionEnd::Lost,
                    effects,
                );
            }
            let released = [Acknowledgement {
                range: range(0, 1),
                kind: AcknowledgeKind::Release,
            }];
            let result = queues.acknowledge(wrong, &group(), &member("a"), &released, effects);
            result.unwrap();
        });
        let is_first = |harness: &mut Harness| harness.deliverable(&member("b"), 1) == [(0, 1)];
        assert_eq!(is_first(&mut harness), loses_connection);
        harness.restart();
        // The lock lasts for a backoff, and its expiry with a confirmed clock starts another one.
        for _ in 0..12 {
            harness.advance(BACKOFF);
        }
        assert_eq!(harness.acquire(&member("b"), 1), [(0, 1, 2)]);
    }
}

const DELAY: Duration = Duration::from_secs(5);

/// Returns a group in which the member "a" has acquired the records 0 to 2, and has released the
/// record 1 while the clock was far ahead. With its jitter, the backoff is between 5 and 6 s.
fn released_with_unconfirmed_clock() -> Harness {
    let mut harness = Harness::with_group(GroupSettings {
        backoff: [DELAY].into(),
        ..GroupSettings::default()
    });
    harness.acquire(&member("a"), 3);
    let released = [Acknowledgement {
        range: range(1, 2),
        kind: AcknowledgeKind::Release,
    }];
    let result = harness.event(|queues, now, effects| {
        let wrong = Now {
            wall: now.wall.plus(Duration::from_secs(300 * 86_400)),
            confirmed: false,
            ..now
        };
        queues.acknowledge(wrong, &group(), &member("a"), &released, effects)
    });
    result.unwrap();
    harness
}

/// Lets time pass without a confirmation, and returns whether the record 1 is still locked.
fn stays_locked_for(harness: &mut Harness, time: Duration) -> bool {
    harness.elapsed += time;
    harness.event(|queues, now, effects| {
        let confirmed = false;
        queues.tick(Now { confirmed, ..now }, effects);
        let locks = &queues.find(&group()).unwrap().locks;
        locks.is_held_by(Offset::new(1), &member("a"))
    })
}

#[test]
fn delay_without_confirmed_time_follows_the_monotonic_clock() {
    for restarts in [false, true] {
        let mut harness = released_with_unconfirmed_clock();
        if restarts {
            harness.restart();
        }
        assert!(stays_locked_for(&mut harness, DELAY));
        assert!(!stays_locked_for(&mut harness, Duration::from_secs(1)));
        assert_eq!(harness.acquire(&member("b"), 1), [(1, 2, 2)]);
    }
}

#[test]
fn end_of_session_does_not_shorten_a_delay_without_confirmed_time() {
    for end in [SessionEnd::Closed, SessionEnd::Lost] {
        let mut harness = released_with_unconfirmed_clock();
        harness.end_session(&member("a"), end);
        assert_eq!(harness.view().locked, 1, "{end:?}");
        assert!(stays_locked_for(&mut harness, DELAY));
        assert!(!stays_locked_for(&mut harness, Duration::from_secs(1)));

        // The next delivery ends with its session as usual.
        harness.retries = Retries::Together;
        harness.advance(DELAY);
        assert_eq!(harness.acquire(&member("a"), 3).last().unwrap().1, 3);
        harness.end_session(&member("a"), end);
        assert_eq!(harness.view().locked, 0, "{end:?}");
    }
}
