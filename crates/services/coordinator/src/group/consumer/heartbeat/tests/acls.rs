//! Patterns find only the topics that a member may describe.

use std::{net::IpAddr, sync::Arc};

use quipu_model::{PartitionKey, acl::Principal};

use super::{harness::Harness, member};
use crate::{
    StateMachine, Subscriber, TopicAcls, TopicsView,
    group::{ConsumerHeartbeat, Join, MemberSpec, work},
};

/// Allows the user `ada` to describe some topics from her address.
#[derive(Debug)]
struct Allowed(&'static [&'static str]);

impl TopicAcls for Allowed {
    fn visible_to(&self, subscriber: &Subscriber) -> Box<dyn Fn(&str) -> bool> {
        let (is_ada, topics) = (*subscriber == ada(), self.0);
        Box::new(move |topic| is_ada && topics.contains(&topic))
    }

    fn names_address(&self, address: IpAddr) -> bool {
        address == ada().address
    }
}

fn ada() -> Subscriber {
    Subscriber {
        principal: Principal::user("ada").unwrap(),
        address: [10, 0, 0, 1].into(),
    }
}

fn set_topics(harness: &mut Harness, count: usize, allowed: &'static [&'static str]) {
    let topics = Arc::unwrap_or_clone(TopicsView::numbered(&vec![1; count]));
    let topics = Arc::new(topics.with_acls(Arc::new(Allowed(allowed))));
    harness.topics = Arc::clone(&topics);
    harness.event(|coordinator, _, now, effects| coordinator.topics_changed(now, topics, effects));
}

fn numbers(partitions: &[PartitionKey]) -> Vec<u8> {
    partitions.iter().map(|it| it.topic.as_bytes()[0]).collect()
}

/// `assigned` returns the numbers of the topics that a member of `ada` has.
fn check_pattern_follows_acls(
    mut harness: Harness,
    mut assigned: impl FnMut(&mut Harness) -> Vec<u8>,
) {
    set_topics(&mut harness, 2, &["t1", "t3"]);
    assert_eq!(assigned(&mut harness), [1]);
    harness.fail_over();
    set_topics(&mut harness, 4, &["t1", "t3"]);
    assert_eq!(assigned(&mut harness), [1, 3]);
    set_topics(&mut harness, 4, &["t2", "t3"]);
    assert_eq!(assigned(&mut harness), [2, 3]);
}

#[test]
fn pattern_of_a_heartbeat_follows_acls_topics_and_failover() {
    let (mut epoch, mut owned) = (0, Vec::new());
    check_pattern_follows_acls(Harness::new(&[]), |harness| {
        let heartbeat = ConsumerHeartbeat {
            subscriber: Some(ada()),
            ..Harness::full_heartbeat(&member("a"), epoch, &owned)
        };
        let response = harness.send(&heartbeat).unwrap();
        (epoch, owned) = (response.epoch, response.assignment.unwrap());
        numbers(&owned)
    });
}

#[test]
fn pattern_of_a_session_follows_acls_without_requests_of_the_member() {
    let mut harness = Harness::new(&[]);
    let spec = MemberSpec {
        pattern: Some("t.*".into()),
        subscriber: Some(ada()),
        ..MemberSpec::for_heartbeats()
    };
    let join = Join {
        member: member("a"),
        epoch: 0,
        spec,
    };
    harness
        .event(|coordinator, group, now, effects| coordinator.join(now, group, join, effects))
        .unwrap();
    check_pattern_follows_acls(harness, |harness| {
        let described = harness.coordinator.describe(&harness.group).unwrap();
        numbers(&described.members[0].assignment.owned)
    });
}

#[test]
fn members_share_a_pattern_unless_an_acl_names_their_address() {
    let mut harness = Harness::new(&[]);
    set_topics(&mut harness, 4, &["t1", "t3"]);
    let mut assigned = Vec::new();
    let work = work::of(|| {
        for host in (1..=10).rev() {
            let heartbeat = ConsumerHeartbeat {
                subscriber: Some(Subscriber {
                    address: [10, 0, 0, host].into(),
                    ..ada()
                }),
                ..Harness::full_heartbeat(&member(&format!("m{host}")), 0, &[])
            };
            let response = harness.send(&heartbeat).unwrap();
            assigned.push(response.assignment.unwrap().len());
        }
    });
    assert_eq!(assigned, [0, 0, 0, 0, 0, 0, 0, 0, 0, 2]);
    assert_eq!(work.matches, 2 * 4);
}
