//! Pending offsets in the group coordinator.

use std::{sync::Arc, time::Duration};

use quipu_coordinator::{
    Now, RequestId, StateMachine, TopicView, TopicsView,
    group::{
        self, Assignor, ClassicJoin, ClassicMember, CommittedOffset, CommittedPosition, Committer,
        Effects, GroupCoordinator, GroupError, GroupId, Join, Limits, MemberId, MemberSpec,
        Protocol, VoidTicket,
    },
};
use quipu_model::{
    Decision::{self, *},
    PartitionKey, ProducerId, TimestampMs, TransactionNumber,
    batch::Marker,
};

use crate::harness::{CompactedLog, TIMEOUT, at, identity, key};

/// A producer id and the number of its transaction.
type Transaction = (i64, u64);
const A: Transaction = (1, 1);
const NEXT_OF_A: Transaction = (1, 2);
const B: Transaction = (2, 1);

/// A coordinator with one group.
const RETENTION: Duration = Duration::from_hours(7 * 24);

struct Group {
    coordinator: GroupCoordinator,
    id: GroupId,
    log: CompactedLog,
    now: Now,
}

/// Returns a commit for partition 0.
fn commit(committer: Committer, offset: i64) -> group::Commit {
    let offset = CommittedOffset {
        position: CommittedPosition::from_kafka(offset),
        leader_epoch: None,
        metadata: "m".into(),
        committed_at: TimestampMs::NONE,
    };
    group::Commit {
        committer,
        offsets: vec![(key(0), offset)],
    }
}

fn member(id: &str) -> MemberId {
    MemberId::new(id).unwrap()
}

impl Group {
    fn new() -> Self {
        let mut group = Self {
            coordinator: GroupCoordinator::new(Limits::default()),
            id: GroupId::new("g").unwrap(),
            log: CompactedLog::default(),
            now: at(Duration::ZERO),
        };
        group.reload();
        group
    }

    fn reload(&mut self) {
        self.coordinator = self.log.replay(GroupCoordinator::new(Limits::default()));
        let topic = TopicView {
            id: key(0).topic,
            racks: vec![[].into()],
        };
        let mut topics = TopicsView::new([("t".into(), topic)]);
        topics.set_offsets_retention(Some(RETENTION));
        self.event(|it, now, _, effects| it.on_loaded(now, Arc::new(topics), effects));
    }

    fn event<T>(
        &mut self,
        event: impl FnOnce(&mut GroupCoordinator, Now, &GroupId, &mut Effects) -> T,
    ) -> T {
        let mut effects = Effects::default();
        let result = event(&mut self.coordinator, self.now, &self.id, &mut effects);
        self.log.append(&effects.records);
        result
    }

    fn advance(&mut self, time: Duration) {
        self.now = at(self.now.elapsed + time);
        self.event(|it, now, _, effects| it.tick(now, effects));
    }

    fn commit(&mut self, offset: i64) {
        let commit = commit(Committer::NonMember, offset);
        let refused = self.event(|it, now, id, effects| it.commit(now, id, commit, effects));
        assert_eq!(refused, Ok(vec![]));
    }

    fn try_send(
        &mut self,
        (producer, number): Transaction,
        commit: group::Commit,
    ) -> Result<Vec<(PartitionKey, GroupError)>, GroupError> {
        self.event(|it, now, id, effects| {
            let ticket = it.issue_ticket(ProducerId::new(producer));
            let registration = it.redeem(ticket, TransactionNumber::new(number)).unwrap();
            it.commit_pending(now, id, registration, commit, effects)
        })
    }

    fn send(&mut self, transaction: Transaction, offset: i64) {
        let commit = commit(Committer::NonMember, offset);
        assert_eq!(self.try_send(transaction, commit), Ok(vec![]));
    }

    fn end(&mut self, (producer, number): Transaction, decision: Decision) {
        let marker = Marker {
            producer: identity(producer, 0),
            number: TransactionNumber::new(number),
            decision,
        };
        self.event(|it, now, _, effects| {
            it.end_transaction(now, marker, effects);
            assert!(!effects.records.is_empty(), "a marker needs a write");
        });
    }

    /// Returns the offset of partition 0 and its stability. The records must give the same result.
    #[track_caller]
    fn fetch(&self) -> (Option<i64>, &'static str) {
        let read =
            |it: &GroupCoordinator, keys| (it.fetch(&self.id, keys), it.unstable(&self.id, keys));
        let keys = [key(0), key(1)];
        let found = read(&self.coordinator, None);
        let loaded = self.log.replay(GroupCoordinator::new(Limits::default()));
        assert_eq!(read(&loaded, Some(&keys[..])), found);
        let offset = found.0.first().map(|(_, it)| it.position.to_kafka());
        (
            offset,
            if found.1.is_empty() {
                "stable"
            } else {
                "unstable"
            },
        )
    }
}

#[test]
fn offsets_take_effect_only_with_a_commit_marker() {
    for (decision, offset) in [(Commit, Some(7)), (Abort, None)] {
        let mut group = Group::new();
        group.send(A, 6);
        group.send(A, 7);
        assert_eq!(group.fetch(), (None, "unstable"));
        group.reload();
        group.end(A, decision);
        assert_eq!(group.fetch(), (offset, "stable"));
        assert_eq!(group.coordinator.list().is_empty(), decision == Abort);
    }
}

#[test]
fn one_marker_ends_the_offsets_of_all_groups() {
    let mut group = Group::new();
    let ids = ["g", "h"].map(|id| GroupId::new(id).unwrap());
    for id in ids.clone() {
        group.id = id;
        group.send(A, 7);
    }
    group.end(A, Commit);
    for id in ids {
        group.id = id;
        assert_eq!(group.fetch(), (Some(7), "stable"));
    }
}

#[test]
fn markers_of_other_transactions_change_nothing() {
    let mut group = Group::new();
    group.send(NEXT_OF_A, 7);
    group.reload();
    for (transaction, decision) in [(A, Commit), (A, Abort), ((2, 9), Commit)] {
        group.end(transaction, decision);
        assert_eq!(group.fetch(), (None, "unstable"));
    }
}

#[test]
fn later_of_a_plain_and_a_pending_offset_wins() {
    let mut group = Group::new();
    group.commit(9);
    group.send(A, 7);
    assert_eq!(group.fetch(), (Some(9), "unstable"));
    group.end(A, Commit);
    assert_eq!(group.fetch(), (Some(7), "stable"));
    group.send(NEXT_OF_A, 8);
    group.commit(3);
    group.end(NEXT_OF_A, Commit);
    assert_eq!(group.fetch(), (Some(3), "stable"));
}

#[test]
fn later_of_two_pending_offsets_wins_if_it_commits() {
    for (markers, offset) in [
        ([(A, Commit), (B, Commit)], 2),
        ([(B, Commit), (A, Commit)], 2),
        ([(A, Abort), (B, Commit)], 1),
    ] {
        let mut group = Group::new();
        group.send(A, 0);
        group.send(B, 1);
        group.send(A, 2);
        for (transaction, decision) in markers {
            group.reload();
            group.end(transaction, decision);
        }
        assert_eq!(group.fetch(), (Some(offset), "stable"));
    }
}

#[test]
fn ticket_is_void_after_its_own_marker_or_a_reload() {
    let mut group = Group::new();
    let producer = ProducerId::new(1);
    let [first, second, third] = [(); 3].map(|()| group.coordinator.issue_ticket(producer));
    let number = TransactionNumber::new(2);
    let void = |group: &Group, ticket| group.coordinator.redeem(ticket, number).err();
    group.end(A, Commit);
    group.end((2, 9), Commit);
    assert_eq!(void(&group, first), None);
    group.end(NEXT_OF_A, Abort);
    group.end(A, Commit);
    assert_eq!(void(&group, second), Some(VoidTicket::Ended));
    group.reload();
    let _newer = group.coordinator.issue_ticket(producer);
    assert_eq!(void(&group, third), Some(VoidTicket::Reloaded));
}

#[test]
fn offsets_of_an_unstable_partition_do_not_expire() {
    let mut group = Group::new();
    group.commit(3);
    group.send(A, 7);
    group.advance(2 * RETENTION);
    assert_eq!(group.fetch(), (Some(3), "unstable"));
    group.end(A, Commit);
    group.advance(Duration::from_hours(1));
    assert_eq!(group.fetch(), (Some(7), "stable"));
}

#[test]
fn deletions_include_pending_offsets() {
    for deleted in ["group", "offset", "topic"] {
        let mut group = Group::new();
        group.commit(3);
        group.send(A, 7);
        group.event(|it, now, id, effects| match deleted {
            "group" => it.delete(id, effects).unwrap(),
            "offset" => it.delete_offsets(id, &[key(0)], effects).unwrap(),
            _ => it.topics_changed(now, Arc::default(), effects),
        });
        group.end(A, Commit);
        assert_eq!(group.fetch(), (None, "stable"), "{deleted}");
        assert!(group.coordinator.list().is_empty(), "{deleted}");
    }
}

#[test]
fn offsets_of_a_transaction_are_limited_until_it_ends() {
    let mut group = Group::new();
    group.coordinator = GroupCoordinator::new(Limits {
        bytes: 8 << 20,
        ..Limits::default()
    });
    let mut large = commit(Committer::NonMember, 7);
    let (_, mut offset) = large.offsets.remove(0);
    offset.metadata = "€".repeat(4096).into();
    large
        .offsets
        .extend((0..700).map(|it| (key(it), offset.clone())));
    let refused = group.try_send(A, large.clone()).unwrap();
    assert!(matches!(refused[0].1, GroupError::LimitReached { .. }));
    let other = group.try_send(B, large);
    assert!(matches!(other, Err(GroupError::CoordinatorFull { .. })));
    group.end(A, Abort);
    group.send(NEXT_OF_A, 7);
}

#[test]
fn classic_member_needs_the_current_generation() {
    let mut group = Group::new();
    let join = ClassicJoin {
        member: None,
        new_member_id: member("m"),
        instance: None,
        requires_known_member_id: false,
        supports_skip_assignment: false,
        client: "".into(),
        client_host: "".into(),
        session_timeout: TIMEOUT,
        rebalance_timeout: TIMEOUT,
        protocol_type: "consumer".into(),
        protocols: vec![Protocol {
            name: "range".into(),
            metadata: "".into(),
        }],
    };
    group.event(|it, now, id, effects| it.join_classic(now, id, (RequestId(0), join), effects));
    group.advance(Duration::from_secs(1));
    group.advance(Duration::from_secs(1));
    for (id, generation, expected) in [
        // The member has no assignment yet.
        ("m", 1, Ok(vec![])),
        ("m", 0, Err(GroupError::StaleGeneration { given: 0 })),
        ("x", 1, Err(GroupError::UnknownMember(member("x")))),
    ] {
        let sender = Committer::Classic(ClassicMember {
            id: member(id),
            instance: None,
            generation,
        });
        assert_eq!(group.try_send(A, commit(sender, 7)), expected);
    }
    // A producer need not name a member.
    group.send(B, 8);
}

#[test]
fn only_the_owner_sends_offsets_and_they_outlast_it() {
    let mut group = Group::new();
    let spec = MemberSpec {
        instance: None,
        client: "".into(),
        client_host: "".into(),
        rack: "".into(),
        topics: Arc::new(["t".into()].into()),
        pattern: None,
        subscriber: None,
        assignor: Assignor::Uniform,
        session_timeout: TIMEOUT,
        rebalance_timeout: TIMEOUT,
    };
    for id in ["owner", "other"] {
        let join = Join {
            member: member(id),
            epoch: 0,
            spec: spec.clone(),
        };
        group.event(|it, now, id, effects| it.join(now, id, join, effects).unwrap());
    }
    let epoch = group.coordinator.describe(&group.id).unwrap().epoch;
    let from = |id, offset| {
        commit(
            Committer::Member {
                id: member(id),
                epoch,
            },
            offset,
        )
    };
    // A producer need not name a member (KAFKA-18060).
    group.send(A, 6);
    assert_eq!(group.try_send(A, from("owner", 7)), Ok(vec![]));
    let not_owned = vec![(key(0), GroupError::NotOwned(key(0)))];
    assert_eq!(group.try_send(A, from("other", 8)), Ok(not_owned));
    group.advance(2 * TIMEOUT);
    let unknown = GroupError::UnknownMember(member("owner"));
    assert_eq!(group.try_send(A, from("owner", 9)), Err(unknown));
    assert_eq!(group.fetch(), (None, "unstable"));
    group.end(A, Commit);
    assert_eq!(group.fetch(), (Some(7), "stable"));
}
