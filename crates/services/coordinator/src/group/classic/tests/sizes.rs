//! Large classic groups, and what their events store.

use super::*;

/// Joins a member whose two protocols each have the metadata of 5,000 topics.
fn join_large(harness: &mut Harness) -> RequestId {
    let (request_id, mut join) = (harness.request_id(), harness.join_request("a"));
    join.requires_known_member_id = false;
    for protocol in &mut join.protocols {
        protocol.metadata = Bytes::from(vec![0; 5000 * 25]);
    }
    harness.event(|it, group, now, effects| {
        it.join_classic(now, group, (request_id, join), effects);
    });
    request_id
}

#[test]
fn a_group_that_is_full_of_members_finishes_its_rebalance() {
    let mut harness = Harness::new();
    harness.start("a", None);
    let joins = Vec::from_iter((0..200).map(|_| join_large(&mut harness)));
    let refused = Vec::from_iter(harness.replies.values());
    let [Reply::Refused(GroupError::LimitReached { .. })] = refused[..] else {
        panic!("{refused:?}");
    };
    for _ in 0..2 {
        harness.now += Duration::from_secs(1);
        harness.event(|it, _, now, effects| it.tick(now, effects));
    }
    let leader = joins.iter().find_map(|it| match &harness.replies[it] {
        Reply::Joined(joined) if joined.leader == joined.member => Some(joined.clone()),
        _ => None,
    });
    let leader = leader.unwrap();
    let assignments = leader.members.iter();
    let assignments = assignments.map(|it| (it.id.as_str().into(), vec![0; 10_000].into()));
    let sync = ClassicSync {
        member: ClassicMember {
            id: leader.member.clone(),
            instance: None,
            generation: leader.generation,
        },
        protocol_type: None,
        protocol: None,
        assignments: assignments.collect(),
    };
    let request_id = harness.request_id();
    harness.event(|it, group, now, effects| {
        it.sync_classic(now, group, (request_id, sync), effects);
    });
    assert_eq!(harness.state(), "Stable");
}

#[test]
fn large_members_do_not_refuse_the_commits_of_another_group() {
    let mut harness = Harness::new();
    harness.coordinator = GroupCoordinator::new(Limits {
        bytes: 100_000,
        ..Limits::default()
    });
    harness.start("a", None);
    join_large(&mut harness);
    let commit = Commit {
        committer: Committer::NonMember,
        offsets: Vec::new(),
    };
    let other = GroupId::new("other").unwrap();
    let refused = harness.event(|it, _, now, effects| it.commit(now, &other, commit, effects));
    assert_eq!(refused, Ok(Vec::new()));
}

#[test]
fn a_restarted_static_member_stores_no_other_member() {
    let mut harness = Harness::new();
    for name in ["a", "b", "c"] {
        harness.start(name, Some(name));
    }
    harness.run(Duration::from_secs(3));
    harness.log.clear();
    harness.start("b", Some("b"));
    harness.run(Duration::from_secs(3));
    harness.assert_settled();
    let stored = harness.log.iter().filter_map(|record| match record {
        GroupRecord::ClassicMember { member, .. } => Some(member),
        _ => None,
    });
    assert_eq!(Vec::from_iter(stored), [&harness.member("b").id]);
}
