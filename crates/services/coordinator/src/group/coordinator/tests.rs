use std::{sync::Arc, time::Duration};

use quipu_model::{Offset, PartitionId, PartitionKey, TimestampMs, TopicId};

use super::{Commit, Committer, Effects, GroupCoordinator, Limits};
use crate::{
    Now, StateMachine, TopicsView,
    group::{
        classic::ClassicMember,
        names::{GroupError, GroupId, MemberId},
        offsets::{CommittedOffset, CommittedPosition},
    },
};

fn at(seconds: u64) -> Now {
    Now {
        elapsed: Duration::from_secs(seconds),
        wall: TimestampMs::new(1_000_000 + seconds as i64 * 1000),
        confirmed: true,
    }
}

fn group(name: &str) -> GroupId {
    GroupId::new(name).unwrap()
}

fn partition(number: u32) -> PartitionKey {
    PartitionKey {
        topic: TopicId::from_bytes([7; 16]),
        partition: PartitionId::new(number),
    }
}

fn offset(offset: u64) -> CommittedOffset {
    CommittedOffset {
        position: CommittedPosition::At(Offset::new(offset)),
        leader_epoch: None,
        metadata: "".into(),
        committed_at: TimestampMs::NONE,
    }
}

fn offsets(offsets: &[(u32, u64)]) -> Commit {
    let offsets = offsets.iter();
    let offsets = offsets.map(|(number, at)| (partition(*number), offset(*at)));
    Commit {
        committer: Committer::NonMember,
        offsets: offsets.collect(),
    }
}

fn commit(
    coordinator: &mut GroupCoordinator,
    second: u64,
    name: &str,
    of: &[(u32, u64)],
    effects: &mut Effects,
) -> Result<usize, GroupError> {
    let refused = coordinator.commit(at(second), &group(name), offsets(of), effects)?;
    Ok(refused.len())
}

fn stored(coordinator: &GroupCoordinator, name: &str) -> Vec<(u32, u64)> {
    let offsets = coordinator.fetch(&group(name), None).into_iter();
    offsets
        .map(|(key, value)| (key.partition.get(), value.position.to_kafka() as u64))
        .collect()
}

fn coordinator_with_low_limits() -> GroupCoordinator {
    let mut coordinator = GroupCoordinator::new(Limits {
        groups: 2,
        bytes: 1 << 20,
        ..Limits::default()
    });
    coordinator.on_loaded(at(0), expiring_after_an_hour(), &mut Effects::default());
    coordinator
}

fn expiring_after_an_hour() -> Arc<TopicsView> {
    let mut topics = TopicsView::default();
    topics.set_offsets_retention(Some(Duration::from_hours(1)));
    Arc::new(topics)
}

/// librdkafka's new consumer sends its member id even if the application assigned the partitions
/// manually.
#[test]
fn commit_without_generation_requires_an_empty_group() {
    let (mut coordinator, mut effects) =
        (GroupCoordinator::new(Limits::default()), Effects::default());
    let named = |generation| Commit {
        committer: Committer::Classic(ClassicMember {
            id: MemberId::new("me").unwrap(),
            instance: None,
            generation,
        }),
        ..offsets(&[(0, 7)])
    };
    let error = coordinator.commit(at(1), &group("g"), named(1), &mut effects);
    assert!(matches!(
        error,
        Err(GroupError::StaleGeneration { given: 1 })
    ));
    let refused = coordinator.commit(at(2), &group("g"), named(-1), &mut effects);
    assert_eq!(refused.unwrap(), []);
    assert_eq!(stored(&coordinator, "g"), [(0, 7)]);
}

#[test]
fn committed_offsets_survive_failover() {
    let mut coordinator = coordinator_with_low_limits();
    let mut effects = Effects::default();
    let at_first = commit(&mut coordinator, 1, "g", &[(0, 5), (1, 7)], &mut effects);
    assert_eq!(at_first, Ok(0));
    let later = commit(&mut coordinator, 2, "g", &[(0, 6)], &mut effects);
    assert_eq!(later, Ok(0));
    assert_eq!(stored(&coordinator, "g"), [(0, 6), (1, 7)]);
    assert_eq!(stored(&coordinator, "other"), []);
    let some = coordinator.fetch(&group("g"), Some(&[partition(1), partition(9)]));
    assert_eq!(some.len(), 1);

    let mut next = coordinator_with_low_limits();
    for record in effects.records {
        next.replay(record);
    }
    assert_eq!(stored(&next, "g"), [(0, 6), (1, 7)]);
    assert_eq!(next.bytes, coordinator.bytes);
}

#[test]
fn invalid_offsets_are_rejected_individually() {
    let mut coordinator = coordinator_with_low_limits();
    let mut mixed = offsets(&[(0, 5), (1, u64::MAX), (2, 5)]);
    // Each character has two bytes but counts as one UTF-16 code unit.
    mixed.offsets[0].1.metadata = "ä".repeat(4096).into();
    mixed.offsets[2].1.metadata = "ä".repeat(4097).into();
    let refused = coordinator.commit(at(1), &group("g"), mixed, &mut Effects::default());
    let refused = refused.unwrap().into_iter();
    let refused: Vec<_> = refused.map(|(key, _)| key.partition.get()).collect();
    assert_eq!(refused, [1, 2]);
    assert_eq!(stored(&coordinator, "g"), [(0, 5)]);
}

#[test]
fn number_of_groups_is_limited() {
    let mut coordinator = coordinator_with_low_limits();
    let mut effects = Effects::default();
    let store = |coordinator: &mut _, name: &str| {
        commit(coordinator, 1, name, &[(0, 1)], &mut Effects::default())
    };
    assert_eq!(store(&mut coordinator, "a"), Ok(0));
    assert_eq!(store(&mut coordinator, "b"), Ok(0));
    let refused = store(&mut coordinator, "c");
    let message = refused.unwrap_err().to_string();
    assert!(message.contains("`quipu group delete`"), "{message}");
    assert_eq!(coordinator.fill_ratio(), 1.0);
    // Existing groups are not affected, and deleting one makes room for another.
    assert_eq!(store(&mut coordinator, "a"), Ok(0));
    coordinator.delete(&group("b"), &mut effects).unwrap();
    let gone = coordinator.describe(&group("b")).unwrap_err();
    assert_eq!(gone, GroupError::UnknownGroup(group("b")));
    assert_eq!(store(&mut coordinator, "c"), Ok(0));
    for name in ["a", "c"] {
        coordinator
            .delete_offsets(&group(name), &[partition(0), partition(1)], &mut effects)
            .unwrap();
    }
    assert_eq!(coordinator.list(), []);
    assert_eq!(coordinator.bytes, 0);
}

#[test]
fn memory_of_groups_is_limited() {
    let mut coordinator = coordinator_with_low_limits();
    for number in 0.. {
        let mut large = offsets(&[(number, 1)]);
        large.offsets[0].1.metadata = "x".repeat(4096).into();
        let mut effects = Effects::default();
        if coordinator
            .commit(at(1), &group("g"), large, &mut effects)
            .is_err()
        {
            break;
        }
        assert!(number < 1000, "the limit was not enforced");
    }
}

#[test]
fn wrong_clock_expires_no_offsets() {
    let mut coordinator = coordinator_with_low_limits();
    let mut effects = Effects::default();
    commit(&mut coordinator, 1, "g", &[(0, 5)], &mut effects).unwrap();
    let years_off = |seconds, years: i64| Now {
        wall: TimestampMs::new(years * 365 * 24 * 3600 * 1000),
        ..at(seconds)
    };
    for (seconds, years) in [(61, 10), (122, -10)] {
        coordinator.tick(years_off(seconds, years), &mut effects);
        assert_eq!(stored(&coordinator, "g"), [(0, 5)]);
    }
    // A new coordinator with a wrong clock expires no offsets either.
    let mut next = GroupCoordinator::new(coordinator.limits.clone());
    for record in effects.records.drain(..) {
        next.replay(record);
    }
    next.on_loaded(years_off(200, 10), expiring_after_an_hour(), &mut effects);
    next.tick(years_off(261, 10), &mut effects);
    assert_eq!(stored(&next, "g"), [(0, 5)]);
    // The offsets expire after the retention time has passed since the failover.
    next.tick(years_off(200 + 3662, 10), &mut effects);
    assert_eq!(next.list(), []);
}

#[test]
fn the_handled_dead_letters_never_expire() {
    let (mut coordinator, mut effects) = (coordinator_with_low_limits(), Effects::default());
    commit(&mut coordinator, 0, "t.redrive", &[(0, 5)], &mut effects).unwrap();
    coordinator.tick(at(7000), &mut effects);
    assert_eq!(stored(&coordinator, "t.redrive"), [(0, 5)]);
}

#[test]
fn offsets_stay_until_the_cluster_sets_their_retention() {
    let (mut coordinator, mut effects) =
        (GroupCoordinator::new(Limits::default()), Effects::default());
    coordinator.on_loaded(at(0), Arc::default(), &mut effects);
    commit(&mut coordinator, 0, "g", &[(0, 5)], &mut effects).unwrap();
    let year = 365 * 24 * 3600;
    coordinator.tick(at(year), &mut effects);
    assert_eq!(stored(&coordinator, "g"), [(0, 5)]);
    coordinator.topics_changed(at(year), expiring_after_an_hour(), &mut effects);
    coordinator.tick(at(year + 60), &mut effects);
    assert_eq!(coordinator.list(), []);
}

#[test]
fn unused_offsets_expire() {
    let mut coordinator = coordinator_with_low_limits();
    let mut effects = Effects::default();
    commit(&mut coordinator, 0, "g", &[(0, 5), (1, 5)], &mut effects).unwrap();
    commit(&mut coordinator, 3000, "g", &[(1, 6)], &mut effects).unwrap();
    assert_eq!(coordinator.next_deadline(), Some(Duration::from_secs(60)));
    coordinator.tick(at(3600), &mut effects);
    assert_eq!(stored(&coordinator, "g"), [(0, 5), (1, 6)]);
    coordinator.tick(at(3661), &mut effects);
    assert_eq!(stored(&coordinator, "g"), [(1, 6)]);
    coordinator.tick(at(7000), &mut effects);
    assert_eq!(coordinator.list(), []);
    assert_eq!(coordinator.next_deadline(), None);
}
