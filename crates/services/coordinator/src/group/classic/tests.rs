//! Tests classic groups in each phase, with members that behave like Kafka's clients and a
//! coordinator that may fail over.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use quipu_model::{PartitionId, PartitionKey, TimestampMs, TopicId};
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{ClassicJoin, ClassicMember, ClassicSync, Protocol};
use crate::{
    GroupLimits, Now, RequestId, StateMachine, StoredRecord, TopicsView,
    group::{
        coordinator::{Commit, Committer, GroupCoordinator, Limits},
        event::{Effects, Joined, Reply, Synced},
        member_memory::MemberMemory,
        names::{GroupError, GroupId, MemberId},
        offsets::{CommittedOffset, CommittedPosition},
        records::GroupRecord,
    },
};

mod harness;
mod sizes;

use self::harness::{Harness, Stage};

const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(30);
const STEP: Duration = Duration::from_millis(100);

#[test]
fn simultaneous_joins_form_one_generation() {
    let harness = Harness::with_three();
    let described = harness.coordinator.describe(&harness.group).unwrap();
    assert_eq!(described.members.len(), 3);
    assert_eq!((described.epoch, &*described.assignor), (1, "range"));
    assert_eq!(
        harness
            .clients
            .values()
            .filter(|client| client.leads)
            .count(),
        1
    );
}

/// Brings a stable group of three members into a state. The clients are passive afterwards.
fn in_state(state: &str) -> Harness {
    let mut harness = Harness::with_three();
    match state {
        "Stable" => {}
        "PreparingRebalance" => {
            harness.start("d", None);
            harness.run_to(state);
        }
        "CompletingRebalance" => {
            // The leader rejoins and does not sync.
            let leader = harness.leader();
            harness.client(leader).metadata = Bytes::from_static(b"m2");
            harness.join(leader);
            while harness.state() != state {
                harness.now += STEP;
                for name in ["a", "b", "c"] {
                    if name != leader {
                        harness.step_client(name);
                    }
                }
            }
        }
        other => panic!("{other}"),
    }
    harness
}

#[test]
fn group_stabilizes_after_any_event_in_any_state() {
    for state in ["PreparingRebalance", "CompletingRebalance", "Stable"] {
        for event in 0..9 {
            let mut harness = in_state(state);
            assert_eq!(harness.state(), state);
            let (leader, follower) = (harness.leader(), harness.follower());
            match event {
                0 => harness.start("e", None),
                1 => assert_eq!(harness.leave(follower), Ok(())),
                2 => assert_eq!(harness.leave(leader), Ok(())),
                3 => harness.client(follower).silent = true,
                4 => harness.client(leader).silent = true,
                5 => {
                    harness.client(follower).metadata = Bytes::from_static(b"m3");
                    harness.join(follower);
                }
                6 => harness.start("e", Some("i")),
                7 => harness.fail_over(false),
                _ => {
                    // The response is lost, and the client repeats its request.
                    harness.client(follower).stage = Stage::NotJoined;
                }
            }
            harness.run(Duration::from_secs(60));
            harness.assert_settled();
            let left = harness
                .clients
                .values()
                .filter(|client| !client.silent)
                .count();
            let described = harness
                .coordinator
                .describe_classic(&harness.group)
                .unwrap();
            assert_eq!(described.members.len(), left, "{state}, {event}");
        }
    }
}

#[test]
fn empty_group_is_deleted() {
    for state in ["PreparingRebalance", "CompletingRebalance", "Stable"] {
        for silent in [false, true] {
            let mut harness = in_state(state);
            for name in harness.clients.keys().copied().collect::<Vec<_>>() {
                match silent {
                    true => harness.client(name).silent = true,
                    // The client may have received only a member id, or not even that.
                    false => drop(harness.leave(name)),
                }
            }
            harness.run(Duration::from_secs(60));
            assert_eq!(harness.coordinator.list(), []);
            harness.fail_over(true);
            assert_eq!(harness.coordinator.list(), []);
        }
    }
}

#[test]
fn stale_generations_and_unknown_members_are_rejected() {
    let mut harness = Harness::with_three();
    let old = harness.member("a");
    harness.start("d", None);
    harness.run(Duration::from_secs(5));
    harness.assert_settled();
    let stale = Err(GroupError::StaleGeneration { given: 1 });
    assert_eq!(harness.commit(old.clone()), stale);
    let beat = harness.event(|c, group, now, _| c.heartbeat_classic(now, group, &old));
    assert_eq!(beat, stale);
    let newest = harness.member("a");
    assert_eq!(harness.commit(newest.clone()), Ok(()));
    let absent = ClassicMember {
        id: MemberId::new("absent").unwrap(),
        ..newest
    };
    let unknown = Err(GroupError::UnknownMember(absent.id.clone()));
    assert_eq!(harness.commit(absent), unknown);
}

#[test]
fn commits_are_rejected_while_completing_a_rebalance() {
    let mut harness = in_state("PreparingRebalance");
    let member = harness.member("a");
    assert_eq!(harness.commit(member), Ok(()));
    let mut harness = in_state("CompletingRebalance");
    let follower = harness.follower();
    harness.step_client(follower);
    let member = harness.member(follower);
    assert_eq!(harness.commit(member), Err(GroupError::RebalanceInProgress));
}

#[test]
fn assigned_member_id_expires_if_unused() {
    let mut harness = Harness::new();
    harness.start("a", None);
    harness.join("a");
    let Stage::Joining(request_id) = harness.clients["a"].stage else {
        panic!("it does not join")
    };
    let reply = harness.replies[&request_id].clone();
    assert!(matches!(
        reply,
        Reply::Refused(GroupError::MemberIdRequired(_))
    ));
    // The client never joins with its member id.
    harness.client("a").silent = true;
    harness.run(SESSION_TIMEOUT + STEP);
    assert_eq!(harness.coordinator.list(), []);
    // The member id has expired.
    harness.client("a").silent = false;
    harness.run(Duration::from_secs(3));
    harness.assert_settled();
}

#[test]
fn unused_member_id_does_not_keep_a_stored_group() {
    let mut harness = Harness::with_three();
    harness.start("d", None);
    harness.join("d");
    harness.client("d").silent = true;
    for name in ["a", "b", "c"] {
        harness.leave(name).unwrap();
    }
    harness.run(2 * SESSION_TIMEOUT);
    harness.fail_over(true);
    assert_eq!(harness.coordinator.list(), []);
}

#[test]
fn member_without_a_common_protocol_is_rejected() {
    let mut harness = Harness::with_three();
    harness.start("d", None);
    harness.client("d").protocols = vec!["other"];
    let (request_id, join) = (harness.request_id(), harness.join_request("d"));
    harness.event(|c, group, now, effects| c.join_classic(now, group, (request_id, join), effects));
    assert_eq!(
        harness.replies[&request_id],
        Reply::Refused(GroupError::InconsistentProtocol)
    );
    // A member with another protocol type, and a member without protocols.
    for (kind, count) in [("connect", 2), ("consumer", 0)] {
        harness.client("d").protocols = vec!["range", "sticky"];
        let (request_id, mut join) = (harness.request_id(), harness.join_request("d"));
        join.protocol_type = kind.into();
        join.protocols.truncate(count);
        harness.event(|c, group, now, effects| {
            c.join_classic(now, group, (request_id, join), effects)
        });
        assert_eq!(
            harness.replies[&request_id],
            Reply::Refused(GroupError::InconsistentProtocol)
        );
    }
    harness.clients.remove("d");
    harness.run(Duration::from_secs(5));
    harness.assert_settled();
    assert_eq!(harness.clients["a"].generation, 1);
    // If a new member supports only the second protocol, the group switches to it.
    harness.start("d", None);
    harness.client("d").protocols = vec!["sticky"];
    harness.run(Duration::from_secs(5));
    harness.assert_settled();
    let described = harness
        .coordinator
        .describe_classic(&harness.group)
        .unwrap();
    assert_eq!(&*described.protocol, "sticky");
}

#[test]
fn restarted_static_member_causes_no_rebalance() {
    let mut harness = Harness::new();
    for (name, instance) in [("a", "i"), ("b", "j"), ("c", "k")] {
        harness.start(name, Some(instance));
    }
    harness.run(Duration::from_secs(3));
    harness.assert_settled();
    for name in ["a", "b", "c"] {
        let (old, had) = (harness.member(name), harness.clients[name].assigned.clone());
        let instance = old.instance.clone();
        harness.run(Duration::from_secs(2));
        harness.start(name, instance.as_deref());
        harness.run(Duration::from_secs(5));
        harness.assert_settled();
        assert_eq!(harness.clients[name].assigned, had);
        assert_ne!(Some(&old.id), harness.clients[name].id.as_ref());
        // The replaced member is fenced.
        let fenced = Err(GroupError::FencedInstance(instance.clone().unwrap()));
        assert_eq!(harness.commit(old.clone()), fenced);
        let left = harness.event(|c, group, now, effects| {
            c.leave_classic(now, group, (Some(&old.id), instance.as_deref()), effects)
        });
        assert_eq!(left, fenced);
        harness.fail_over(true);
    }
    assert!(
        harness
            .clients
            .values()
            .all(|client| client.generation == 1)
    );
    // A static member can be removed by its instance id alone.
    let left = harness
        .event(|c, group, now, effects| c.leave_classic(now, group, (None, Some("i")), effects));
    assert_eq!(left, Ok(()));
    let unknown = harness
        .event(|c, group, now, effects| c.leave_classic(now, group, (None, Some("i")), effects));
    assert_eq!(unknown, Err(GroupError::UnknownInstance("i".into())));
}

#[test]
fn static_member_stays_until_its_session_timeout() {
    let mut harness = Harness::new();
    harness.start("a", Some("i"));
    harness.start("b", Some("j"));
    harness.run(Duration::from_secs(3));
    harness.client("b").silent = true;
    harness.run(SESSION_TIMEOUT / 2);
    let count = |harness: &Harness| {
        let described = harness.coordinator.describe_classic(&harness.group);
        described.unwrap().members.len()
    };
    assert_eq!(count(&harness), 2);
    harness.run(SESSION_TIMEOUT);
    assert_eq!(count(&harness), 1);
    harness.assert_settled();
}

#[test]
fn member_that_never_syncs_is_removed() {
    let mut harness = Harness::with_three();
    harness.start("d", None);
    while !matches!(harness.clients["b"].stage, Stage::Joining(_)) {
        harness.step();
    }
    // From now on, the client only sends heartbeats.
    harness.client("b").silent = true;
    harness.client("b").generation = 2;
    harness.run_to("Stable");
    let mut beats = 0;
    while harness.heartbeat("b") != Err(GroupError::UnknownMember(harness.member("b").id)) {
        harness.run(Duration::from_secs(2));
        beats += 1;
        assert!(beats < 20, "it is still a member");
    }
    harness.run(Duration::from_secs(10));
    harness.assert_settled();
}

#[test]
fn members_and_their_metadata_are_limited() {
    let limits = GroupLimits {
        members: 1000,
        stored_bytes: 8 << 20,
    };
    let mut harness = Harness::with_limits(limits);
    harness.start("a", None);
    let mut refused = 0;
    for _ in 0..1100 {
        let (request_id, mut join) = (harness.request_id(), harness.join_request("a"));
        join.requires_known_member_id = false;
        harness.event(|c, group, now, effects| {
            c.join_classic(now, group, (request_id, join), effects)
        });
        let reply = harness.replies.get(&request_id);
        refused += usize::from(matches!(
            reply,
            Some(Reply::Refused(GroupError::LimitReached { .. }))
        ));
    }
    assert_eq!(refused, 100);
    let mut harness = Harness::with_limits(limits);
    harness.start("a", None);
    for number in 0.. {
        let (request_id, mut join) = (harness.request_id(), harness.join_request("a"));
        join.requires_known_member_id = false;
        join.protocols[0].metadata = Bytes::from(vec![0; 1 << 20]);
        harness.event(|c, group, now, effects| {
            c.join_classic(now, group, (request_id, join), effects)
        });
        if let Some(Reply::Refused(GroupError::LimitReached { .. })) =
            harness.replies.get(&request_id)
        {
            break;
        }
        assert!(number < 10, "the metadata of a group should be limited");
    }
    for timeout in [0, 999, 1_800_001] {
        let (request_id, mut join) = (harness.request_id(), harness.join_request("a"));
        join.session_timeout = Duration::from_millis(timeout);
        harness.event(|c, group, now, effects| {
            c.join_classic(now, group, (request_id, join), effects)
        });
        let reply = &harness.replies[&request_id];
        assert!(
            matches!(reply, Reply::Refused(GroupError::SessionTimeout { .. })),
            "{reply:?}"
        );
    }
}

#[test]
fn members_of_all_groups_share_a_memory_limit() {
    const MIB: usize = 1 << 20;
    let limits = Limits {
        member_memory: MemberMemory::new(3 * MIB),
        ..Limits::default()
    };
    let memory = limits.member_memory.clone();
    let on_this_node = || {
        let mut harness = Harness::new();
        harness.coordinator = GroupCoordinator::new(limits.clone());
        harness.start("a", None);
        harness
    };
    let join = |harness: &mut Harness, member: Option<&MemberId>, bytes| {
        let (request_id, mut join) = (harness.request_id(), harness.join_request("a"));
        join.requires_known_member_id = false;
        join.member = member.cloned();
        join.protocols[0].metadata = Bytes::from(vec![0; bytes]);
        let id = join.new_member_id.clone();
        harness.event(|c, group, now, effects| {
            c.join_classic(now, group, (request_id, join), effects)
        });
        match harness.replies.remove(&request_id) {
            Some(Reply::Refused(error)) => Err(error),
            _ => Ok(id),
        }
    };
    let refused = Err(GroupError::OutOfMemory { max: 3 * MIB });
    let (mut first, mut second) = (on_this_node(), on_this_node());
    let too_large = join(&mut first, None, MIB + 1);
    assert!(matches!(too_large, Err(GroupError::LimitReached { .. })));
    join(&mut first, None, MIB).unwrap();
    let member = join(&mut second, None, MIB).unwrap();
    assert_eq!(join(&mut second, None, MIB), refused);
    let small = join(&mut second, None, 1000).unwrap();
    // A member can rejoin with as much metadata as before, but not with more.
    join(&mut second, Some(&member), MIB).unwrap();
    assert_eq!(join(&mut second, Some(&small), MIB), refused);

    // Another node takes over the first group.
    drop(first);
    let other = join(&mut second, None, MIB).unwrap();
    for id in [member, small, other] {
        let left = second.event(|c, group, now, effects| {
            c.leave_classic(now, group, (Some(&id), None), effects)
        });
        left.unwrap();
    }
    assert_eq!(memory.used(), 0);
}

#[test]
fn group_stabilizes_after_random_churn() {
    const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
    for seed in 0..40 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut harness = Harness::new();
        for _ in 0..60 {
            let name = NAMES[random.random_range(0..NAMES.len())];
            let known = harness.clients.contains_key(name);
            match random.random_range(0..10) {
                0 => harness.fail_over(random.random()),
                1 | 2 if known => drop(harness.leave(name)),
                3 if known => {
                    let client = harness.client(name);
                    client.silent = !client.silent;
                }
                // The client crashes, and may restart.
                4 if known => drop(harness.clients.remove(name)),
                5 if known && harness.clients[name].stage != Stage::Fenced => {
                    harness.client(name).metadata = vec![random.random()].into();
                    harness.client(name).stage = Stage::NotJoined;
                }
                _ if !known => {
                    let instance = (name < "c").then_some(name);
                    harness.start(name, instance);
                }
                _ => {}
            }
            harness.run(Duration::from_millis(random.random_range(100..5000)));
        }
        harness.start("last", None);
        harness.run(Duration::from_secs(90));
        harness.assert_settled();
    }
}
