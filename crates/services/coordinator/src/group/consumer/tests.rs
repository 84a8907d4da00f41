//! Tests consumer groups with correct and faulty members and a coordinator that may fail over at
//! any time.

use std::{collections::BTreeMap, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{Join, MemberSpec};
use crate::{
    Now,
    group::{
        coordinator::{GroupCoordinator, Limits},
        event::{Effects, MemberNotification},
        member_memory::MemberMemory,
        names::{GroupError, GroupId, MemberId},
    },
};

pub(super) mod harness;

use self::harness::{Client, Harness, REBALANCE_TIMEOUT};

#[test]
fn membership_change_notifies_only_affected_members() {
    let mut harness = Harness::new(&[300]);
    for _ in 0..100 {
        harness.start(None);
        harness.settle();
    }
    harness.check_balanced();
    let before: BTreeMap<_, _> = harness
        .ids()
        .into_iter()
        .map(|id| (id.clone(), harness.clients[&id].held.clone()))
        .collect();
    let new = harness.start(None);
    let notified = harness
        .clients
        .values()
        .filter(|c| c.inbox.is_some())
        .count();
    // The new member, and the two members that give up a partition.
    assert_eq!(notified, 3);
    harness.settle();
    harness.check_balanced();
    assert_eq!(harness.clients[&new].held.len(), 2);
    for (id, held) in &before {
        let now = &harness.clients[id].held;
        assert!(now.is_subset(held), "{id} was given something");
    }
    harness.leave(&new);
    let notified = harness
        .clients
        .values()
        .filter(|c| c.inbox.is_some())
        .count();
    assert_eq!(notified, 2);
    harness.settle();
    harness.check_balanced();
}

#[test]
fn members_need_memory_for_their_subscriptions() {
    let memory = MemberMemory::new(3000);
    let mut coordinator = GroupCoordinator::new(Limits {
        member_memory: memory.clone(),
        ..Limits::default()
    });
    let (group, mut effects) = (GroupId::new("g").unwrap(), Effects::default());
    let now = Now::at(Duration::ZERO);
    let [a, b, c] = ["a", "b", "c"].map(|name| MemberId::new(name).unwrap());
    let mut join = |member: &MemberId| {
        let join = Join {
            member: member.clone(),
            epoch: 0,
            spec: Harness::spec(None),
        };
        coordinator.join(now, &group, join, &mut effects)
    };
    join(&a).unwrap();
    join(&b).unwrap();
    assert_eq!(join(&c), Err(GroupError::OutOfMemory { max: 3000 }));
    // A member can join again.
    join(&a).unwrap();
    let places = coordinator.places_for_new(&GroupId::new("other").unwrap());
    assert!(places.unwrap().ratio() > 0.6, "the members take places");
    for member in [a, b] {
        let left = coordinator.leave(now, &group, &member, &mut effects);
        left.unwrap();
    }
    assert_eq!(memory.used(), 0);
}

#[test]
fn empty_subscription_is_rejected() {
    let mut harness = Harness::new(&[2]);
    let join = Join {
        member: MemberId::new("m").unwrap(),
        epoch: 0,
        spec: MemberSpec {
            pattern: None,
            ..Harness::spec(None)
        },
    };
    let joined = harness.event(
        |coordinator, group, now, effects| coordinator.join(now, group, join, effects),
        |_| None,
    );
    assert!(matches!(joined, Err(GroupError::Invalid(_))));
}

#[test]
fn partition_moves_after_release_or_session_timeout() {
    let mut harness = Harness::new(&[2]);
    let first = harness.start(None);
    harness.settle();
    let held: Vec<_> = harness.clients[&first].held.iter().copied().collect();
    let second = harness.start(None);
    harness.handle_notification(&second);
    assert!(harness.clients[&second].held.is_empty());
    harness.handle_notification(&first);
    let gone = *held
        .iter()
        .find(|p| !harness.clients[&first].held.contains(p))
        .unwrap();
    let epoch = harness.clients[&first].epoch;
    // A member may commit its progress while it releases a partition.
    assert!(harness.accepts_commit(&first, epoch, gone));
    assert!(!harness.accepts_commit(&second, epoch, gone));
    harness.release_revoked(&first);
    harness.handle_notification(&second);
    assert!(harness.clients[&second].held.contains(&gone));
    assert!(!harness.accepts_commit(&first, epoch, gone));
    let epoch = harness.clients[&second].epoch;
    assert!(harness.accepts_commit(&second, epoch, gone));
    // The first member stops sending heartbeats.
    while harness.clients.contains_key(&first) {
        harness.heartbeat(&second);
        harness.advance_time(Duration::from_secs(1));
        harness.check_single_owners();
    }
    harness.settle();
    assert_eq!(harness.clients[&second].held.len(), 2);
}

#[test]
fn member_is_fenced_after_the_rebalance_timeout() {
    let mut harness = Harness::new(&[2]);
    let first = harness.start(None);
    harness.settle();
    let second = harness.start(None);
    for _ in 0..REBALANCE_TIMEOUT.as_secs() {
        harness.handle_notification(&second);
        for id in [&first, &second] {
            harness.heartbeat(id);
        }
        assert!(harness.clients[&second].held.is_empty());
        harness.advance_time(Duration::from_secs(1));
    }
    assert!(matches!(
        harness.clients[&first].inbox,
        Some(MemberNotification::Fenced(_))
    ));
    // The first member may not know that it is fenced, so its partitions are not reassigned before
    // its session expires.
    while harness.clients.contains_key(&first) {
        assert!(harness.clients[&second].held.is_empty());
        harness.heartbeat(&second);
        harness.advance_time(Duration::from_secs(1));
        harness.handle_notification(&second);
        harness.check_single_owners();
    }
    assert_eq!(harness.clients[&second].held.len(), 2);
}

#[test]
fn commit_from_a_previous_ownership_is_rejected() {
    let mut harness = Harness::new(&[2]);
    let first = harness.start(None);
    harness.settle();
    let old = harness.clients[&first].epoch;
    let held = harness.clients[&first].held.clone();
    let second = harness.start(None);
    harness.settle();
    let moved = *harness.clients[&second].held.first().unwrap();
    harness.leave(&second);
    harness.settle();
    assert_eq!(harness.clients[&first].held, held);
    assert!(!harness.accepts_commit(&first, old, moved));
    let kept = *held.iter().find(|p| **p != moved).unwrap();
    assert!(harness.accepts_commit(&first, old, kept));
    let new = harness.clients[&first].epoch;
    assert!(harness.accepts_commit(&first, new, moved));
}

#[test]
fn restarted_static_member_keeps_its_partitions() {
    let mut harness = Harness::new(&[8]);
    let old = harness.start(Some("a"));
    let others = [
        harness.start(None),
        harness.start(None),
        harness.start(None),
    ];
    harness.settle();
    let held = harness.clients[&old].held.clone();
    let before: Vec<_> = others.iter().map(|id| harness.clients[id].epoch).collect();
    let new = harness.start(Some("a"));
    assert!(matches!(
        harness.clients[&old].inbox,
        Some(MemberNotification::Fenced(GroupError::Replaced(_)))
    ));
    harness.settle();
    assert_eq!(harness.clients[&new].held, held);
    let after: Vec<_> = others.iter().map(|id| harness.clients[id].epoch).collect();
    assert_eq!(before, after);
}

#[test]
fn new_topics_and_partitions_are_assigned() {
    let mut harness = Harness::new(&[2]);
    let (first, second) = (harness.start(None), harness.start(None));
    harness.settle();
    for partitions in [&[4][..], &[4, 6]] {
        harness.change_topics(partitions);
        harness.settle();
        harness.check_balanced();
    }
    assert_eq!(harness.clients[&first].held.len(), 5);
    assert_eq!(harness.clients[&second].held.len(), 5);
}

#[test]
fn failover_moves_no_partitions() {
    let mut harness = Harness::new(&[20, 7]);
    for _ in 0..6 {
        harness.start(None);
        harness.settle();
    }
    let held = |harness: &Harness| {
        let clients = harness.clients.iter();
        let held: Vec<_> = clients
            .map(|(id, c)| (id.clone(), c.held.clone()))
            .collect();
        held
    };
    let before = held(&harness);
    for _ in 0..3 {
        harness.fail_over(false);
        harness.settle();
        assert_eq!(held(&harness), before);
    }
    let members = harness.ids();
    for id in &members {
        let partition = *harness.clients[id].held.first().unwrap();
        let epoch = harness.clients[id].epoch;
        assert!(harness.accepts_commit(id, epoch, partition));
    }
}

/// Performs a random action.
fn step(harness: &mut Harness, random: &mut SmallRng) {
    let ids = harness.ids();
    let chosen = (!ids.is_empty()).then(|| ids[random.random_range(0..ids.len())].clone());
    match (random.random_range(0..30), chosen) {
        (0, _) if ids.len() < 6 => drop(harness.start(None)),
        (1, _) if ids.len() < 6 => drop(harness.start(Some("static"))),
        (2, Some(id)) => harness.leave(&id),
        // The client crashes.
        (3, Some(id)) => drop(harness.clients.remove(&id)),
        (4, Some(id)) => drop(harness.join(&id)),
        (5, _) => harness.fail_over(random.random()),
        (6, _) => {
            harness.change_topics(&[random.random_range(3..8), random.random_range(0..5)]);
        }
        (7..10, Some(id)) => harness.heartbeat(&id),
        (10..14, Some(id)) => harness.handle_notification(&id),
        (14..18, Some(id)) => harness.release_revoked(&id),
        (18..22, Some(id)) => harness.process_records(&id, random.random_range(1..4)),
        (22..24, _) if !harness.sent.is_empty() => {
            harness.deliver_commit(random.random_range(0..harness.sent.len()));
        }
        (24..27, _) => harness.store(random.random_range(1..4)),
        _ => harness.advance_time(Duration::from_millis(random.random_range(0..1000))),
    }
    // A member that replaces another one knows that the other one has stopped.
    let replaced = |c: &Client| {
        matches!(
            c.inbox,
            Some(MemberNotification::Fenced(GroupError::Replaced(_)))
        )
    };
    harness.clients.retain(|_, client| !replaced(client));
    harness.check_single_owners();
}

#[test]
fn random_churn_keeps_single_owners_and_offsets() {
    for seed in 0..400 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut harness = Harness::new(&[5, 3]);
        harness.is_slow = seed % 2 == 1;
        harness.names_topics = seed >= 20;
        for _ in 0..400 {
            step(&mut harness, &mut random);
        }
        for _ in 0..60 {
            for id in harness.ids() {
                harness.heartbeat(&id);
            }
            harness.settle();
            harness.advance_time(Duration::from_secs(1));
            harness.check_single_owners();
        }
        if harness.clients.is_empty() {
            harness.start(None);
            harness.settle();
        }
        harness.check_balanced();
    }
}
