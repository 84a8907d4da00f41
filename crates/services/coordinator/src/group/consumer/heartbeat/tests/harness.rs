//! Simulates members that use heartbeats, from the point of view of their clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use quipu_model::{PartitionId, PartitionKey, TimestampMs, TopicId};

use crate::{
    Now, StateMachine, StoredRecord,
    group::{
        classic::ClassicMember,
        consumer::{
            ConsumerHeartbeat, ConsumerHeartbeatResponse,
            tests::harness::{check_balanced, check_single_owners},
        },
        coordinator::{Commit, Committer, GroupCoordinator, Limits},
        event::Effects,
        names::{GroupError, GroupId, MemberId},
        offsets::{CommittedOffset, CommittedPosition},
        records::GroupRecord,
        spec::MemberSpec,
    },
    topics::TopicsView,
};

pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(45);
pub(super) const REBALANCE_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a partition of the first topic.
pub(super) fn partition(number: u32) -> PartitionKey {
    PartitionKey {
        topic: TopicId::from_bytes([1; 16]),
        partition: PartitionId::new(number),
    }
}

#[derive(Default)]
pub(super) struct Client {
    pub(super) epoch: u64,
    /// The partitions that the client processes.
    pub(super) held: BTreeSet<PartitionKey>,
    /// The partitions that are assigned to the client.
    pub(super) target: BTreeSet<PartitionKey>,
    /// Whether the next heartbeat must report the owned partitions.
    changed: bool,
    /// Whether a response may have been lost.
    answer_lost: bool,
    pub(super) instance: Option<Box<str>>,
    last_heartbeat: Duration,
}

pub(super) struct Harness {
    pub(super) coordinator: GroupCoordinator,
    pub(super) group: GroupId,
    pub(super) topics: Arc<TopicsView>,
    pub(super) clients: BTreeMap<MemberId, Client>,
    log: Vec<GroupRecord>,
    pub(super) now: Duration,
    started: usize,
}

impl Harness {
    pub(super) fn new(partitions: &[usize]) -> Self {
        let mut harness = Self {
            coordinator: GroupCoordinator::new(Limits::default()),
            group: GroupId::new("g").unwrap(),
            topics: TopicsView::numbered(partitions),
            clients: BTreeMap::new(),
            log: Vec::new(),
            now: Duration::ZERO,
            started: 0,
        };
        let topics = Arc::clone(&harness.topics);
        harness.event(|coordinator, _, now, effects| coordinator.on_loaded(now, topics, effects));
        harness
    }

    pub(super) fn event<T>(
        &mut self,
        event: impl FnOnce(&mut GroupCoordinator, &GroupId, Now, &mut Effects) -> T,
    ) -> T {
        let mut effects = Effects::default();
        let (group, now) = (self.group.clone(), Now::at(self.now));
        let answer = event(&mut self.coordinator, &group, now, &mut effects);
        self.log.extend(effects.records);
        answer
    }

    pub(super) fn change_topics(&mut self, change: impl FnOnce(&mut TopicsView)) {
        change(Arc::make_mut(&mut self.topics));
        let topics = Arc::clone(&self.topics);
        self.event(|it, _, now, effects| it.topics_changed(now, topics, effects));
    }

    /// Returns a heartbeat without any changes.
    pub(super) fn minimal_heartbeat(id: &MemberId, epoch: u64) -> ConsumerHeartbeat {
        ConsumerHeartbeat {
            member: id.clone(),
            epoch,
            instance: None,
            client: "test".into(),
            subscriber: None,
            client_host: "/127.0.0.1".into(),
            rack: None,
            session_timeout: None,
            rebalance_timeout: None,
            topics: None,
            pattern: None,
            assignor: None,
            owned: None,
        }
    }

    /// Returns a heartbeat with all fields.
    pub(super) fn full_heartbeat(
        id: &MemberId,
        epoch: u64,
        owned: &[PartitionKey],
    ) -> ConsumerHeartbeat {
        ConsumerHeartbeat {
            rebalance_timeout: Some(REBALANCE_TIMEOUT),
            pattern: Some("t[0-9]+".into()),
            owned: Some(owned.iter().copied().collect()),
            ..Self::minimal_heartbeat(id, epoch)
        }
    }

    pub(super) fn send(
        &mut self,
        heartbeat: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatResponse, GroupError> {
        self.event(|coordinator, group, now, effects| {
            coordinator.consumer_heartbeat(now, group, heartbeat, effects)
        })
    }

    pub(super) fn start(&mut self, instance: Option<&str>) -> MemberId {
        self.started += 1;
        let number = match self.started % 2 {
            0 => self.started,
            _ => 9999 - self.started,
        };
        let id = MemberId::new(&format!("m{number:04}")).unwrap();
        let client = Client {
            instance: instance.map(Box::from),
            last_heartbeat: self.now,
            ..Client::default()
        };
        self.clients.insert(id.clone(), client);
        self.heartbeat(&id, false);
        id
    }

    /// Sends the heartbeat of a member. If `is_lost` is set, the member does not receive the
    /// response.
    pub(super) fn heartbeat(&mut self, id: &MemberId, is_lost: bool) {
        let client = &self.clients[id];
        let held: Vec<_> = client.held.iter().copied().collect();
        let mut heartbeat = match client.epoch == 0 || client.answer_lost {
            true => Self::full_heartbeat(id, client.epoch, &held),
            false => Self::minimal_heartbeat(id, client.epoch),
        };
        heartbeat.instance = client.instance.clone();
        if client.changed {
            heartbeat.owned = Some(client.held.clone());
        }
        let answer = self.send(&heartbeat);
        let now = self.now;
        let client = self.clients.get_mut(id).unwrap();
        match answer {
            _ if is_lost => client.answer_lost = true,
            Ok(answer) => {
                client.last_heartbeat = now;
                client.epoch = answer.epoch;
                client.changed = false;
                client.answer_lost = false;
                if let Some(assignment) = answer.assignment {
                    client.take(assignment);
                }
            }
            // The client loses its partitions and joins again.
            Err(GroupError::UnknownMember(_) | GroupError::EpochMismatch { .. }) => {
                *client = Client {
                    instance: client.instance.take(),
                    last_heartbeat: now,
                    ..Client::default()
                };
            }
            Err(_) => drop(self.clients.remove(id)),
        }
    }

    pub(super) fn reconcile(&mut self, id: &MemberId) {
        let client = self.clients.get_mut(id).unwrap();
        client.held = client.target.clone();
    }

    pub(super) fn consumer_leave(
        &mut self,
        id: &MemberId,
        is_temporary: bool,
    ) -> Result<(), GroupError> {
        let client = self.clients.remove(id).unwrap_or_default();
        let instance = client.instance.as_deref();
        self.event(|coordinator, group, now, effects| {
            coordinator.consumer_leave(now, group, (id, instance), is_temporary, effects)
        })
    }

    /// Commits an offset of a partition of the first topic, as a Kafka client does.
    pub(super) fn commit(&mut self, id: &MemberId, epoch: u64, number: u32) -> Option<GroupError> {
        let value = CommittedOffset {
            position: CommittedPosition::from_kafka(1),
            leader_epoch: None,
            metadata: "".into(),
            committed_at: TimestampMs::NONE,
        };
        let commit = Commit {
            committer: Committer::Classic(ClassicMember {
                id: id.clone(),
                instance: None,
                generation: epoch as i32,
            }),
            offsets: vec![(partition(number), value)],
        };
        let refused = self.event(|coordinator, group, now, effects| {
            coordinator.commit(now, group, commit, effects)
        });
        match refused {
            Ok(refused) => refused.into_iter().next().map(|(_, error)| error),
            Err(error) => Some(error),
        }
    }

    /// Advances the time. Clients without a response within the session timeout stop processing.
    pub(super) fn advance_time(&mut self, time: Duration) {
        self.now += time;
        let now = self.now;
        self.clients
            .retain(|_, client| client.last_heartbeat + SESSION_TIMEOUT > now);
        while self
            .coordinator
            .next_deadline()
            .is_some_and(|due| due <= now)
        {
            self.event(|coordinator, _, now, effects| coordinator.tick(now, effects));
        }
    }

    /// Replaces the coordinator with that of another node. Clients do not know whether their last
    /// heartbeats were received.
    pub(super) fn fail_over(&mut self) {
        self.coordinator = GroupCoordinator::new(Limits::default());
        for stored in &self.log {
            let (key, value) = stored.encode();
            let decoded = GroupRecord::decode(Some(&key), value.as_deref()).unwrap();
            self.coordinator.replay(decoded.unwrap());
        }
        let topics = Arc::clone(&self.topics);
        self.event(|coordinator, _, now, effects| coordinator.on_loaded(now, topics, effects));
        for client in self.clients.values_mut() {
            client.answer_lost = true;
        }
    }

    pub(super) fn ids(&self) -> Vec<MemberId> {
        self.clients.keys().cloned().collect()
    }

    pub(super) fn settle(&mut self) {
        for _ in 0..8 {
            for id in self.ids() {
                self.heartbeat(&id, false);
                if self.clients.contains_key(&id) {
                    self.reconcile(&id);
                }
            }
            self.check_single_owners();
        }
    }

    pub(super) fn check_single_owners(&self) {
        check_single_owners(self.clients.iter().map(|(id, client)| (id, &client.held)));
    }

    pub(super) fn check_balanced(&self) {
        let held: Vec<_> = self.clients.values().map(|c| c.held.len()).collect();
        check_balanced(&self.topics, &held);
    }

    pub(super) fn spec(&self, id: &MemberId) -> MemberSpec {
        let described = self.coordinator.describe(&self.group).unwrap();
        let mut members = described.members.into_iter();
        members.find(|member| member.id == *id).unwrap().spec
    }
}

impl Client {
    /// Applies an assignment. If it differs from the previous one, the next heartbeat reports the
    /// owned partitions.
    fn take(&mut self, assignment: Vec<PartitionKey>) {
        let target = assignment.into_iter().collect();
        self.changed |= self.target != target;
        self.target = target;
    }
}
