use std::{collections::BTreeSet, sync::Arc, time::Duration};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use self::harness::{Harness, REBALANCE_TIMEOUT, SESSION_TIMEOUT, partition};
use crate::{
    GroupLimits, StateMachine,
    group::{
        assign::Assignor,
        consumer::{ConsumerHeartbeat, Join},
        event::MemberNotification,
        names::{GroupError, MemberId},
        spec::MemberSpec,
    },
    topics::TopicsView,
};

mod acls;
mod costs;
mod harness;

fn member(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

#[test]
fn partition_moves_after_its_owner_reports_release() {
    let mut harness = Harness::new(&[2]);
    let first = harness.start(None);
    harness.reconcile(&first);
    assert_eq!(harness.clients[&first].held.len(), 2);
    let second = harness.start(None);
    assert!(harness.clients[&second].target.is_empty());
    // The member commits its offsets when the other one joins, and learns that it must release
    // partitions.
    harness.heartbeat(&first, false);
    assert_eq!(harness.clients[&first].target.len(), 1);
    for _ in 0..3 {
        harness.heartbeat(&second, false);
        assert!(harness.clients[&second].target.is_empty());
    }
    harness.reconcile(&first);
    harness.heartbeat(&first, false);
    harness.heartbeat(&second, false);
    harness.reconcile(&second);
    harness.check_single_owners();
    harness.check_balanced();
}

#[test]
fn previous_epoch_is_accepted_only_after_a_lost_response() {
    let mut harness = Harness::new(&[4]);
    let id = harness.start(None);
    let other = harness.start(None);
    harness.settle();
    harness.consumer_leave(&other, false).unwrap();
    harness.settle();
    let before = harness.clients[&id].epoch;
    let second = harness.start(None);
    // The response that revokes partitions is lost.
    harness.heartbeat(&id, true);
    let held: Vec<_> = harness.clients[&id].held.iter().copied().collect();
    let plain = harness.send(&Harness::minimal_heartbeat(&id, before));
    assert!(
        matches!(plain, Err(GroupError::EpochMismatch { .. })),
        "{plain:?}"
    );
    let answer = harness
        .send(&Harness::full_heartbeat(&id, before, &held))
        .unwrap();
    assert!(answer.epoch > before);
    assert_eq!(answer.assignment.map(|kept| kept.len()), Some(2));
    let foreign = [partition(99)];
    for heartbeat in [
        Harness::full_heartbeat(&id, before - 1, &[]),
        Harness::full_heartbeat(&id, answer.epoch + 1, &held),
        Harness::full_heartbeat(&id, u64::MAX, &held),
        Harness::full_heartbeat(&id, before, &foreign),
    ] {
        let refused = harness.send(&heartbeat);
        assert!(
            matches!(refused, Err(GroupError::EpochMismatch { .. })),
            "{refused:?}"
        );
    }
    let non_member = harness.send(&Harness::minimal_heartbeat(&member("x"), 1));
    assert!(matches!(non_member, Err(GroupError::UnknownMember(_))));
    harness.settle();
    assert_eq!(harness.clients[&second].held.len(), 2);
}

#[test]
fn temporarily_absent_static_member_keeps_its_partitions() {
    let mut harness = Harness::new(&[8]);
    let old = harness.start(Some("a"));
    let others = [harness.start(None), harness.start(None)];
    harness.settle();
    let held = harness.clients[&old].held.clone();
    let epochs = others.clone().map(|id| harness.clients[&id].epoch);
    let second = ConsumerHeartbeat {
        instance: Some("a".into()),
        ..Harness::full_heartbeat(&member("other"), 0, &[])
    };
    let refused = harness.send(&second);
    assert_eq!(refused, Err(GroupError::UnreleasedInstance("a".into())));
    harness.consumer_leave(&old, true).unwrap();
    harness.settle();
    let new = harness.start(Some("a"));
    harness.settle();
    assert_eq!(harness.clients[&new].held, held);
    assert_eq!(epochs, others.map(|id| harness.clients[&id].epoch));
    // The replaced member is fenced.
    let late = ConsumerHeartbeat {
        instance: Some("a".into()),
        ..Harness::minimal_heartbeat(&old, 1)
    };
    assert_eq!(
        harness.send(&late),
        Err(GroupError::FencedInstance("a".into()))
    );
    // If a member that left temporarily does not return, its session expires.
    harness.consumer_leave(&new, true).unwrap();
    for _ in 0..SESSION_TIMEOUT.as_secs() {
        harness.settle();
        harness.advance_time(Duration::from_secs(1));
    }
    harness.settle();
    harness.check_balanced();
}

#[test]
fn member_is_removed_after_rebalance_timeout_or_leave() {
    let mut harness = Harness::new(&[2]);
    let first = harness.start(None);
    harness.reconcile(&first);
    harness.heartbeat(&first, false);
    let second = harness.start(None);
    for _ in 0..REBALANCE_TIMEOUT.as_secs() {
        assert!(harness.clients.contains_key(&first));
        harness.heartbeat(&first, false);
        harness.heartbeat(&second, false);
        assert!(harness.clients[&second].target.is_empty());
        harness.advance_time(Duration::from_secs(1));
    }
    // The member learns that it is fenced and rejoins.
    harness.heartbeat(&first, false);
    assert_eq!(harness.clients[&first].epoch, 0);
    harness.settle();
    harness.check_balanced();
    let group = harness.group.clone();
    let paused = harness.event(|coordinator, _, now, effects| {
        coordinator.consumer_leave(now, &group, (&first, None), true, effects)
    });
    assert!(matches!(paused, Err(GroupError::Invalid(_))));
    harness.consumer_leave(&first, false).unwrap();
    assert!(harness.consumer_leave(&first, false).is_err());
    harness.settle();
    harness.check_balanced();
}

#[test]
fn rebalance_timeout_starts_with_the_heartbeat_response() {
    let mut harness = Harness::new(&[2]);
    let first = harness.start(None);
    harness.reconcile(&first);
    harness.heartbeat(&first, false);
    let second = harness.start(None);
    harness.advance_time(Duration::from_secs(2));
    harness.fail_over();
    harness.advance_time(Duration::from_secs(4));
    harness.heartbeat(&first, false);
    harness.advance_time(REBALANCE_TIMEOUT - Duration::from_secs(1));
    assert_ne!(harness.clients[&first].epoch, 0);
    harness.reconcile(&first);
    let notified = harness.clients[&first].epoch;
    harness.heartbeat(&first, false);
    assert!(harness.clients[&first].epoch >= notified);
    harness.heartbeat(&second, false);
    assert_eq!(harness.clients[&second].target.len(), 1);
}

#[test]
fn invalid_topic_names_are_ignored() {
    let mut harness = Harness::new(&[2]);
    let id = member("m");
    let both = ConsumerHeartbeat {
        pattern: None,
        topics: Some(["t1".into(), "not/a#name".into()].into()),
        ..Harness::full_heartbeat(&id, 0, &[])
    };
    let assignment = harness.send(&both).unwrap().assignment;
    assert_eq!(assignment.unwrap().len(), 2);
}

#[test]
fn failover_preserves_epochs_and_revocations() {
    let mut harness = Harness::new(&[6]);
    let first = harness.start(None);
    harness.settle();
    let second = harness.start(None);
    harness.heartbeat(&first, false);
    harness.reconcile(&first);
    // The member has released its partitions, but the failover loses that report.
    harness.fail_over();
    let epoch = harness.clients[&first].epoch;
    harness.heartbeat(&first, false);
    assert!(harness.clients[&first].epoch >= epoch);
    harness.heartbeat(&second, false);
    harness.reconcile(&second);
    harness.check_single_owners();
    harness.check_balanced();
    harness.settle();
    let held = |harness: &Harness| [&first, &second].map(|id| harness.clients[id].held.clone());
    let before = held(&harness);
    for _ in 0..3 {
        harness.fail_over();
        harness.settle();
        assert_eq!(held(&harness), before);
    }
}

#[test]
fn commits_require_the_member_epoch() {
    let mut harness = Harness::new(&[2]);
    let first = harness.start(None);
    harness.settle();
    let epoch = harness.clients[&first].epoch;
    assert_eq!(harness.commit(&first, epoch, 0), None);
    // Partition 7 has no owner.
    assert_eq!(harness.commit(&first, epoch, 7), None);
    let ahead = harness.commit(&first, epoch + 1, 0);
    assert!(matches!(ahead, Some(GroupError::EpochMismatch { .. })));
    let non_member = harness.commit(&member("x"), epoch, 0);
    assert!(matches!(non_member, Some(GroupError::UnknownMember(_))));
    let second = harness.start(None);
    harness.settle();
    let moved = harness.clients[&second]
        .held
        .first()
        .unwrap()
        .partition
        .get();
    let late = harness.commit(&first, epoch, moved);
    assert!(matches!(late, Some(GroupError::NotOwned(_))));
    for (epoch, fits) in [(epoch, false), (harness.clients[&first].epoch, true)] {
        let group = harness.group.clone();
        let checked = harness
            .coordinator
            .check_reader(&group, first.as_str(), Some(epoch));
        assert_eq!(checked.is_ok(), fits);
    }
}

#[test]
fn session_and_heartbeat_members_share_a_group() {
    let mut harness = Harness::new(&[6]);
    let beats = harness.start(None);
    harness.settle();
    let streams = member("streams");
    let spec = MemberSpec {
        topics: Arc::new(["t1".into()].into()),
        ..harness.spec(&beats)
    };
    let join = Join {
        member: streams.clone(),
        epoch: 0,
        spec,
    };
    let again = join.clone();
    harness
        .event(|coordinator, group, now, effects| coordinator.join(now, group, join, effects))
        .unwrap();
    harness.settle();
    assert_eq!(harness.clients[&beats].held.len(), 3);
    let notified = harness.event(|coordinator, group, now, effects| {
        coordinator.join(now, group, again, effects).unwrap();
        effects.notifications.clone()
    });
    let [(_, _, MemberNotification::Assigned(assignment))] = &notified[..] else {
        panic!("{notified:?}");
    };
    assert_eq!(assignment.owned.len(), 3);
    let taken = harness.send(&Harness::full_heartbeat(&streams, 0, &[]));
    assert!(matches!(taken, Err(GroupError::Invalid(_))));
    harness
        .event(|coordinator, group, now, effects| coordinator.leave(now, group, &streams, effects))
        .unwrap();
    harness.settle();
    harness.check_balanced();
}

#[test]
fn excessive_heartbeats_are_rejected_or_limited() {
    let mut harness = Harness::new(&[2]);
    let full_heartbeat = || Harness::full_heartbeat(&member("m"), 0, &[]);
    let names = (0..10_000).map(|number| format!("t{number}").into());
    let many = ConsumerHeartbeat {
        topics: Some(names.collect()),
        ..full_heartbeat()
    };
    assert!(matches!(harness.send(&many), Err(GroupError::Invalid(_))));
    let pattern = ConsumerHeartbeat {
        pattern: Some("(a{200}){200}".into()),
        ..full_heartbeat()
    };
    assert!(matches!(
        harness.send(&pattern),
        Err(GroupError::InvalidPattern(_))
    ));
    let assignor = ConsumerHeartbeat {
        assignor: Some("magic".into()),
        ..full_heartbeat()
    };
    let refused = harness.send(&assignor);
    assert!(matches!(refused, Err(GroupError::UnknownAssignor(_))));
    // The rejected requests did not create a group.
    assert!(harness.coordinator.list().is_empty());
    let slow = ConsumerHeartbeat {
        rebalance_timeout: Some(Duration::from_millis(i32::MAX as u64)),
        assignor: Some("range".into()),
        pattern: Some("".into()),
        topics: Some(BTreeSet::new()),
        ..full_heartbeat()
    };
    assert_eq!(harness.send(&slow).unwrap().assignment, Some(Vec::new()));
    let spec = harness.spec(&member("m"));
    assert_eq!(spec.rebalance_timeout, Duration::from_secs(3600));
    assert_eq!(spec.assignor, Assignor::Range);
    // A member does not become the owner of partitions by claiming them.
    let greedy = ConsumerHeartbeat {
        epoch: 1,
        owned: Some((0..2).map(partition).collect()),
        ..slow
    };
    assert_eq!(harness.send(&greedy).unwrap().assignment, Some(Vec::new()));
}

#[test]
fn member_limit_does_not_affect_existing_members() {
    let mut harness = Harness::new(&[1]);
    harness.change_topics(|it| {
        it.set_group_limits(GroupLimits {
            members: 1000,
            ..GroupLimits::default()
        });
    });
    let mut newest = 0;
    for number in 0..1000 {
        let id = member(&format!("m{number}"));
        newest = harness
            .send(&Harness::full_heartbeat(&id, 0, &[]))
            .unwrap()
            .epoch;
    }
    let one_more = harness.send(&Harness::full_heartbeat(&member("m"), 0, &[]));
    assert!(matches!(one_more, Err(GroupError::LimitReached { .. })));
    let goes_on = harness.send(&Harness::minimal_heartbeat(&member("m999"), newest));
    assert!(goes_on.is_ok());
    let message = one_more.unwrap_err().to_string();
    assert!(message.contains("group.max.size"), "{message}");
}

#[test]
fn the_stored_subscriptions_of_a_group_are_limited() {
    let mut harness = Harness::new(&[1]);
    let join = |name: &str| ConsumerHeartbeat {
        topics: Some((0..1000).map(|it| format!("{it:097}").into()).collect()),
        ..Harness::full_heartbeat(&member(name), 0, &[])
    };
    let limit = |harness: &mut Harness, stored_bytes| {
        let limits = GroupLimits {
            stored_bytes,
            ..GroupLimits::default()
        };
        harness.change_topics(|it| _ = it.set_group_limits(limits));
    };
    limit(&mut harness, 250_000);
    for name in ["a", "b"] {
        harness.send(&join(name)).unwrap();
    }
    let message = harness.send(&join("c")).unwrap_err().to_string();
    assert!(message.contains("quipu.group.max.bytes"), "{message}");
    limit(&mut harness, 1000);
    harness.send(&join("a")).unwrap();
    limit(&mut harness, 350_000);
    harness.send(&join("c")).unwrap();
}

#[test]
fn random_churn_keeps_single_owners() {
    for seed in 0..40 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut harness = Harness::new(&[5, 3]);
        for _ in 0..400 {
            let ids = harness.ids();
            let chosen = (!ids.is_empty()).then(|| ids[random.random_range(0..ids.len())].clone());
            match (random.random_range(0..24), chosen) {
                (0, _) if ids.len() < 6 => drop(harness.start(None)),
                (1, _) if ids.len() < 6 => drop(harness.start(Some("static"))),
                (2, Some(id)) => {
                    let is_temporary = harness.clients[&id].instance.is_some() && random.random();
                    drop(harness.consumer_leave(&id, is_temporary));
                }
                // The client crashes.
                (3, Some(id)) => drop(harness.clients.remove(&id)),
                (4, _) => harness.fail_over(),
                (5, _) => {
                    harness.topics = TopicsView::numbered(&[
                        random.random_range(3..8),
                        random.random_range(0..5),
                    ]);
                    let topics = Arc::clone(&harness.topics);
                    harness.event(|coordinator, _, now, effects| {
                        coordinator.topics_changed(now, topics, effects);
                    });
                }
                (6..8, Some(id)) => harness.heartbeat(&id, true),
                (8..16, Some(id)) => harness.heartbeat(&id, false),
                (16..22, Some(id)) => harness.reconcile(&id),
                _ => harness.advance_time(Duration::from_millis(random.random_range(0..3000))),
            }
            harness.check_single_owners();
        }
        for _ in 0..60 {
            harness.settle();
            harness.advance_time(Duration::from_secs(1));
        }
        if harness.clients.is_empty() {
            harness.start(None);
        }
        harness.settle();
        harness.check_balanced();
    }
}
