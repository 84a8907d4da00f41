use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quipu_model::{PartitionKey, TopicId};

use super::{ShareHeartbeat, ShareHeartbeatResponse};
use crate::{
    Now, StateMachine, StoredRecord,
    group::{
        coordinator::{Commit, Committer, GroupCoordinator, Limits},
        event::Effects,
        names::{GroupError, GroupId, MemberId},
        records::{GroupKind, GroupRecord},
    },
    topics::TopicsView,
};

const SESSION_TIMEOUT: Duration = Duration::from_secs(45);

fn group() -> GroupId {
    GroupId::new("g").unwrap()
}

fn member(name: &str) -> MemberId {
    MemberId::new(name).unwrap()
}

fn heartbeat(name: &str, epoch: u64, topics: Option<&[&str]>) -> ShareHeartbeat {
    ShareHeartbeat {
        member: member(name),
        epoch,
        client: "client".into(),
        client_host: "/127.0.0.1".into(),
        rack: None,
        topics: topics.map(|topics| topics.iter().map(|topic| Box::from(*topic)).collect()),
        session_timeout: SESSION_TIMEOUT,
    }
}

struct Harness {
    coordinator: GroupCoordinator,
    topics: Arc<TopicsView>,
    stored: Vec<GroupRecord>,
    second: u64,
}

impl Harness {
    fn new(partitions: &[usize]) -> Self {
        let mut harness = Self {
            coordinator: GroupCoordinator::new(Limits::default()),
            topics: TopicsView::numbered(partitions),
            stored: Vec::new(),
            second: 0,
        };
        harness.fail_over();
        harness
    }

    fn now(&self) -> Now {
        Now::at(Duration::from_secs(self.second))
    }

    /// Replaces the coordinator by one that loads the stored records.
    fn fail_over(&mut self) {
        self.coordinator = GroupCoordinator::new(Limits::default());
        for record in &self.stored {
            let (key, value) = record.encode();
            let record = GroupRecord::decode(Some(&key), value.as_deref()).unwrap();
            self.coordinator.replay(record.unwrap());
        }
        let (now, topics) = (self.now(), Arc::clone(&self.topics));
        self.event(|coordinator, effects| coordinator.on_loaded(now, topics, effects));
    }

    fn event<T>(&mut self, event: impl FnOnce(&mut GroupCoordinator, &mut Effects) -> T) -> T {
        let mut effects = Effects::default();
        let answer = event(&mut self.coordinator, &mut effects);
        self.stored.extend(effects.records);
        answer
    }

    fn heartbeat(
        &mut self,
        heartbeat: &ShareHeartbeat,
    ) -> Result<ShareHeartbeatResponse, GroupError> {
        let now = self.now();
        self.event(|coordinator, effects| {
            coordinator.share_heartbeat(now, &group(), heartbeat, effects)
        })
    }

    fn join(&mut self, name: &str, topics: &[&str]) -> ShareHeartbeatResponse {
        self.heartbeat(&heartbeat(name, 0, Some(topics))).unwrap()
    }

    /// Returns the members of each partition of a topic.
    fn members_by_partition(&self, topic: u8) -> BTreeMap<PartitionKey, Vec<MemberId>> {
        let mut members = BTreeMap::<_, Vec<_>>::new();
        for member in self.coordinator.describe(&group()).unwrap().members {
            let owned = member.assignment.owned.into_iter();
            for partition in owned.filter(|key| key.topic == TopicId::from_bytes([topic; 16])) {
                members
                    .entry(partition)
                    .or_default()
                    .push(member.id.clone());
            }
        }
        members
    }
}

#[test]
fn every_partition_and_every_member_take_part() {
    for (partitions, members) in [(1, 1), (1, 5), (6, 4), (4, 6), (3, 3)] {
        let mut harness = Harness::new(&[partitions, 2]);
        for number in 0..members {
            harness.join(&format!("m{number}"), &["t1"]);
        }
        harness.join("other", &["t2"]);
        let by_partition = harness.members_by_partition(1);
        assert_eq!(by_partition.len(), partitions);
        let counts = by_partition.values().map(Vec::len);
        let (least, most) = (counts.clone().min().unwrap(), counts.max().unwrap());
        assert!(most - least <= 1, "{by_partition:?}");
        let mut all: Vec<_> = by_partition.into_values().flatten().collect();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), members);
        assert_eq!(harness.members_by_partition(2).len(), 2);
    }
}

#[test]
fn assignment_is_sent_only_if_the_member_needs_it() {
    let mut harness = Harness::new(&[2]);
    let first = harness.join("a", &["t1"]);
    assert_eq!(first.assignment.unwrap().len(), 2);
    let same = harness
        .heartbeat(&heartbeat("a", first.epoch, None))
        .unwrap();
    assert_eq!((same.epoch, same.assignment), (first.epoch, None));

    let second = harness.join("b", &["t1"]);
    assert_eq!(second.assignment.unwrap().len(), 1);
    let updated = harness
        .heartbeat(&heartbeat("a", first.epoch, None))
        .unwrap();
    assert_eq!(updated.epoch, second.epoch);
    assert_eq!(updated.assignment.unwrap().len(), 1);
    // The response was lost, so the member sends the older epoch again.
    let again = harness
        .heartbeat(&heartbeat("a", first.epoch, None))
        .unwrap();
    assert_eq!(again.assignment.unwrap().len(), 1);
    let asks = heartbeat("a", second.epoch, Some(&["t1"]));
    assert!(harness.heartbeat(&asks).unwrap().assignment.is_some());

    let future = harness.heartbeat(&heartbeat("a", second.epoch + 1, None));
    assert!(matches!(future, Err(GroupError::EpochMismatch { .. })));
    let unknown = harness.heartbeat(&heartbeat("c", 1, None));
    assert_eq!(unknown, Err(GroupError::UnknownMember(member("c"))));
}

#[test]
fn members_survive_failover_and_learn_of_new_topics() {
    let mut harness = Harness::new(&[2]);
    let joined = harness.join("a", &["t1", "t2"]);
    harness.topics = TopicsView::numbered(&[2, 3]);
    harness.fail_over();
    let updated = harness
        .heartbeat(&heartbeat("a", joined.epoch, None))
        .unwrap();
    assert_eq!(updated.assignment.unwrap().len(), 5);
    let (now, more) = (harness.now(), TopicsView::numbered(&[2, 4]));
    harness.event(|coordinator, effects| coordinator.topics_changed(now, more, effects));
    let updated = harness
        .heartbeat(&heartbeat("a", updated.epoch, None))
        .unwrap();
    assert_eq!(updated.assignment.unwrap().len(), 6);
}

#[test]
fn silent_members_are_removed() {
    let mut harness = Harness::new(&[2]);
    harness.join("a", &["t1"]);
    harness.second = 30;
    harness.join("b", &["t1"]);
    harness.second = 45;
    let now = harness.now();
    assert!(harness.coordinator.next_deadline() <= Some(now.elapsed));
    harness.event(|coordinator, effects| coordinator.tick(now, effects));
    let mut members = harness.members_by_partition(1).into_values().flatten();
    assert!(members.all(|id| id == member("b")));
    harness.fail_over();
    assert_eq!(harness.members_by_partition(1).len(), 2);
}

#[test]
fn empty_share_group_keeps_its_kind_until_it_is_deleted() {
    let mut harness = Harness::new(&[2]);
    harness.join("a", &["t1"]);
    let now = harness.now();
    let deletion = harness.event(|coordinator, effects| coordinator.delete(&group(), effects));
    assert_eq!(deletion, Err(GroupError::NotEmpty(group())));
    let leave = |coordinator: &mut GroupCoordinator, effects: &mut Effects| {
        coordinator.share_leave(now, &group(), &member("a"), effects)
    };
    harness.event(leave).unwrap();
    assert!(harness.event(leave).is_err());
    harness.fail_over();
    let listed = harness.coordinator.list();
    assert_eq!(
        (listed[0].kind, listed[0].state),
        (GroupKind::Share, "EMPTY")
    );
    let commit = Commit {
        committer: Committer::NonMember,
        offsets: Vec::new(),
    };
    let refused = harness.event(|it, effects| it.commit(now, &group(), commit, effects));
    assert_eq!(refused, Err(GroupError::KindMismatch(group())));

    let deletion = harness.event(|coordinator, effects| coordinator.delete(&group(), effects));
    assert_eq!(deletion, Ok(()));
    assert_eq!(harness.coordinator.list(), []);
    harness.fail_over();
    assert_eq!(harness.coordinator.list(), []);
}

#[test]
fn share_group_can_be_created_without_members() {
    let mut harness = Harness::new(&[2]);
    let now = harness.now();
    let create = |it: &mut GroupCoordinator, effects: &mut Effects| {
        it.create_share_group(now, &group(), effects)
    };
    harness.event(create).unwrap();
    harness.event(create).unwrap();
    harness.fail_over();
    assert_eq!(harness.coordinator.list()[0].kind, GroupKind::Share);
    harness.join("a", &["t1"]);
    assert_eq!(harness.event(create), Err(GroupError::NotEmpty(group())));
}

#[test]
fn invalid_join_leaves_no_group() {
    let mut harness = Harness::new(&[2]);
    for topics in [None, Some(&[][..]), Some(&["__consumer_offsets"][..])] {
        let refused = harness.heartbeat(&heartbeat("a", 0, topics));
        assert!(matches!(refused, Err(GroupError::Invalid(_))), "{topics:?}");
        assert_eq!(harness.coordinator.list(), []);
    }
    assert!(harness.stored.is_empty());
}

#[test]
fn members_with_different_subscriptions_divide_their_common_topic() {
    let mut harness = Harness::new(&[6, 2]);
    for (name, topics) in [("a", &["t1"][..]), ("b", &["t1", "t2"]), ("c", &["t1"])] {
        harness.join(name, topics);
    }
    let members = Vec::from_iter(harness.members_by_partition(1).into_values());
    assert_eq!(
        members,
        ["a", "b", "c", "a", "b", "c"].map(|it| vec![member(it)])
    );
}

#[test]
fn an_unrelated_topic_stores_nothing() {
    let mut harness = Harness::new(&[2]);
    let joined = harness.join("a", &["t1"]);
    let (now, stored) = (harness.now(), harness.stored.len());
    for partitions in [&[2, 3][..], &[2]] {
        let topics = TopicsView::numbered(partitions);
        harness.event(|coordinator, effects| coordinator.topics_changed(now, topics, effects));
    }
    let response = harness.heartbeat(&heartbeat("a", joined.epoch, None));
    assert_eq!(response.unwrap().assignment, None);
    assert_eq!(harness.stored.len(), stored);
}
