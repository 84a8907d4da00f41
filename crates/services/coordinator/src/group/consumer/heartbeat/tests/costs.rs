//! An event in a large group costs what it changes.

use std::{sync::Arc, time::Duration};

use quipu_model::TopicId;

use super::{
    harness::{Harness, SESSION_TIMEOUT},
    member,
};
use crate::{
    StateMachine, TopicView, TopicsView,
    group::{
        ConsumerHeartbeat, GroupError, Join, MemberSpec,
        work::{self, Work},
    },
};

const TOPICS: usize = 5000;
const NOTHING: Work = Work {
    assignments: 0,
    matches: 0,
};

fn topic_id(number: usize) -> TopicId {
    TopicId::from_bytes((number as u128).to_be_bytes())
}

fn put(topics: &mut TopicsView, name: &str, number: usize) {
    let (id, racks) = (topic_id(number), vec![[].into()]);
    topics.put(name, TopicView { id, racks });
}

/// Returns a coordinator without members, whose topics all match the pattern of the harness.
fn with_many_topics() -> Harness {
    let mut harness = Harness::new(&[]);
    harness.change_topics(|topics| (0..TOPICS).for_each(|it| put(topics, &format!("t{it}"), it)));
    harness
}

/// Lets each member send a heartbeat at its interval, and act on the response.
fn run(harness: &mut Harness, rounds: usize) {
    for _ in 0..rounds {
        harness.advance_time(Duration::from_secs(3));
        for id in harness.ids() {
            harness.heartbeat(&id, false);
            harness.reconcile(&id);
        }
        harness.check_single_owners();
    }
}

fn settled(members: usize) -> Harness {
    let mut harness = with_many_topics();
    (0..members).for_each(|_| drop(harness.start(None)));
    run(&mut harness, 3);
    harness.check_balanced();
    harness
}

#[test]
fn a_burst_of_joins_shares_one_assignment_and_one_pattern() {
    // The first member is served at once.
    let expected = Work {
        assignments: 2,
        matches: TOPICS,
    };
    assert_eq!(work::of(|| drop(settled(2000))), expected);
}

#[test]
fn steady_joins_leave_time_for_other_groups() {
    let mut harness = with_many_topics();
    let work = work::of(|| {
        for _ in 0..2000 {
            harness.start(None);
            harness.advance_time(Duration::from_millis(5));
        }
        run(&mut harness, 3);
    });
    harness.check_balanced();
    assert!(work.assignments <= 100, "{work:?}");
}

#[test]
fn a_lone_event_in_a_large_group_waits_for_nothing() {
    let mut harness = settled(10);
    let left = harness.ids().remove(0);
    harness.consumer_leave(&left, false).unwrap();
    harness.settle();
    harness.check_balanced();
    // The next event has to wait, so its member is asked to return early.
    let join = Harness::full_heartbeat(&member("next"), 0, &[]);
    let response = harness.send(&join).unwrap();
    assert!(response.interval < Duration::from_secs(1), "{response:?}");
    let work = work::of(|| harness.advance_time(response.interval));
    assert_eq!(work.assignments, 1);
}

#[test]
fn a_change_of_the_topics_looks_only_at_the_changed_ones() {
    let mut harness = settled(50);
    let mut cost = |change: fn(&mut TopicsView)| {
        work::of(|| {
            harness.change_topics(change);
            run(&mut harness, 3);
        })
    };
    let tested = |assignments| Work {
        assignments,
        matches: 1,
    };
    assert_eq!(cost(|it| put(it, "unrelated", TOPICS)), tested(0));
    assert_eq!(cost(|it| _ = it.remove(topic_id(TOPICS))), NOTHING);
    assert_eq!(cost(|it| put(it, "t9999", 9999)), tested(1));
    let again = |it: &mut TopicsView| {
        it.remove(topic_id(7));
        put(it, "t7", 7777);
    };
    assert_eq!(cost(again), tested(1));
    harness.check_balanced();
    let mut held = harness.clients.values().flat_map(|it| &it.held);
    assert!(held.all(|it| it.topic != topic_id(7)));
}

#[test]
fn a_failover_resolves_and_assigns_once() {
    let mut harness = with_many_topics();
    let join_all = |harness: &mut Harness, epoch| {
        for number in 0..50 {
            let join = Join {
                member: member(&format!("m{number}")),
                epoch,
                spec: MemberSpec {
                    pattern: Some("t.*".into()),
                    ..MemberSpec::for_heartbeats()
                },
            };
            let joined =
                harness.event(|it, group, now, effects| it.join(now, group, join, effects));
            joined.unwrap();
        }
        harness.advance_time(Duration::from_secs(1));
    };
    join_all(&mut harness, 0);
    let work = work::of(|| {
        harness.fail_over();
        join_all(&mut harness, 1);
    });
    let expected = Work {
        assignments: 1,
        matches: TOPICS,
    };
    assert_eq!(work, expected);
}

#[test]
fn equal_lists_of_names_share_their_memory() {
    let mut harness = with_many_topics();
    let ids = ["a", "b"].map(member);
    for id in &ids {
        let join = ConsumerHeartbeat {
            pattern: None,
            topics: Some((0..1000).map(|it| format!("t{it}").into()).collect()),
            ..Harness::full_heartbeat(id, 0, &[])
        };
        harness.send(&join).unwrap();
    }
    for _ in 0..2 {
        let [first, second] = ids.each_ref().map(|id| harness.spec(id).topics);
        assert!(Arc::ptr_eq(&first, &second));
        harness.fail_over();
    }
}

#[test]
fn a_waiting_assignment_gives_no_member_a_topic_that_it_has_not_subscribed_to() {
    let mut harness = with_many_topics();
    let first = harness.start(Some("instance"));
    harness.consumer_leave(&first, true).unwrap();
    let successor = ConsumerHeartbeat {
        instance: Some("instance".into()),
        pattern: Some("t7".into()),
        ..Harness::full_heartbeat(&member("successor"), 0, &[])
    };
    let assigned = harness.send(&successor).unwrap().assignment.unwrap();
    assert_eq!(
        Vec::from_iter(assigned.iter().map(|it| it.topic)),
        [topic_id(7)]
    );
}

#[test]
fn a_member_whose_heartbeat_waits_does_not_time_out() {
    let mut harness = Harness::new(&[2]);
    let (waiting, silent) = (harness.start(None), harness.start(None));
    let heartbeats = [waiting, silent].map(|id| {
        let epoch = harness.clients[&id].epoch;
        Harness::minimal_heartbeat(&id, epoch)
    });
    harness.now = SESSION_TIMEOUT + Duration::from_secs(5);
    let arrived = SESSION_TIMEOUT - Duration::from_secs(1);
    harness.event(|it, _, now, effects| it.tick_with_backlog(now, arrived, effects));
    assert!(harness.send(&heartbeats[0]).is_ok());
    harness.advance_time(Duration::ZERO);
    let late = harness.send(&heartbeats[1]);
    assert!(
        matches!(late, Err(GroupError::UnknownMember(_))),
        "{late:?}"
    );
}
