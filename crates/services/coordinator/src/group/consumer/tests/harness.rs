//! Simulates members and their successive coordinators. The records of an event are stored with a
//! delay. Responses and notifications wait for that, and a new coordinator does not know records
//! that were not stored.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use quipu_model::{Offset, PartitionKey, TimestampMs};

use crate::{
    Now, StateMachine, StoredRecord,
    group::{
        assign::Assignor,
        consumer::Join,
        coordinator::{Commit, Committer, GroupCoordinator, Limits},
        event::{Assignment, Effects, MemberNotification},
        names::{GroupError, GroupId, MemberId},
        offsets::{CommittedOffset, CommittedPosition},
        records::GroupRecord,
        spec::MemberSpec,
    },
    topics::TopicsView,
};

pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const REBALANCE_TIMEOUT: Duration = Duration::from_secs(20);

/// Checks that no partition is processed by two members.
pub(in crate::group::consumer) fn check_single_owners<'a>(
    members: impl Iterator<Item = (&'a MemberId, &'a BTreeSet<PartitionKey>)>,
) {
    let mut owners = BTreeMap::new();
    for (id, held) in members {
        for partition in held {
            let other = owners.insert(*partition, id);
            assert_eq!(other, None, "{partition} is processed by {id} too");
        }
    }
}

/// Checks that every partition is processed and that the numbers of partitions per member, `held`,
/// differ by at most one.
pub(in crate::group::consumer) fn check_balanced(topics: &TopicsView, held: &[usize]) {
    let all: usize = topics.iter().map(|(_, topic)| topic.racks.len()).sum();
    assert_eq!(held.iter().sum::<usize>(), all, "{held:?}");
    let (max, min) = (held.iter().max().unwrap(), held.iter().min().unwrap());
    assert!(max - min <= 1, "{held:?}");
}

/// A member from the point of view of its client.
#[derive(Default)]
pub(super) struct Client {
    pub(super) epoch: u64,
    /// The partitions that the client processes.
    pub(super) held: BTreeSet<PartitionKey>,
    /// The partitions that the client has stopped processing but not released yet.
    revoked: Vec<PartitionKey>,
    /// The time at which the client sent its latest accepted join or heartbeat.
    last_heartbeat: Duration,
    /// The latest notification that the client has not handled yet.
    pub(super) inbox: Option<MemberNotification>,
    instance: Option<Box<str>>,
    /// Whether the client waits for the response to its join. It sends and handles nothing until
    /// then.
    join_pending: bool,
    /// The next offset of each partition that the client processes.
    positions: BTreeMap<PartitionKey, u64>,
    /// Whether the client waits for the response to a commit. It sends only one at a time.
    commit_pending: bool,
}

/// A commit that has not arrived at the coordinator yet.
pub(super) struct SentCommit {
    member: MemberId,
    epoch: u64,
    partition: PartitionKey,
    offset: u64,
}

/// A message that clients receive after the records of its event are stored.
pub(super) enum Delivery {
    Notified(MemberId, MemberNotification),
    /// A join or heartbeat that was sent at this time was accepted.
    Accepted(MemberId, Duration),
    /// The client is not a member.
    Removed(MemberId),
    /// A commit was answered. Contains the partition and offset if the commit was accepted.
    CommitAnswered(MemberId, Option<(PartitionKey, u64)>),
}

pub(super) struct Harness {
    coordinator: GroupCoordinator,
    group: GroupId,
    pub(super) topics: Arc<TopicsView>,
    log: Vec<GroupRecord>,
    /// The events whose records are not stored yet, in order.
    waiting: VecDeque<(Vec<GroupRecord>, Vec<Delivery>)>,
    /// Whether records are stored only by explicit calls of [`Harness::store`].
    pub(super) is_slow: bool,
    /// Whether members name the first two topics instead of a pattern, which is slow to compile.
    pub(super) names_topics: bool,
    now: Duration,
    pub(super) clients: BTreeMap<MemberId, Client>,
    started: usize,
    pub(super) sent: Vec<SentCommit>,
    /// The latest stored offset of each partition.
    offsets: BTreeMap<PartitionKey, u64>,
}

impl Harness {
    pub(super) fn new(partitions: &[usize]) -> Self {
        let topics = TopicsView::numbered(partitions);
        let mut coordinator = GroupCoordinator::new(Limits::default());
        let mut effects = Effects::default();
        let now = Now::at(Duration::ZERO);
        coordinator.on_loaded(now, Arc::clone(&topics), &mut effects);
        Self {
            coordinator,
            group: GroupId::new("g").unwrap(),
            topics,
            log: Vec::new(),
            waiting: VecDeque::new(),
            is_slow: false,
            names_topics: false,
            now: Duration::ZERO,
            clients: BTreeMap::new(),
            started: 0,
            sent: Vec::new(),
            offsets: BTreeMap::new(),
        }
    }

    pub(super) fn spec(instance: Option<Box<str>>) -> MemberSpec {
        MemberSpec {
            instance,
            client: "test".into(),
            subscriber: None,
            client_host: "".into(),
            rack: "".into(),
            topics: Arc::default(),
            pattern: Some("t[0-9]+".into()),
            assignor: Assignor::Uniform,
            session_timeout: SESSION_TIMEOUT,
            rebalance_timeout: REBALANCE_TIMEOUT,
        }
    }

    pub(super) fn event<T>(
        &mut self,
        event: impl FnOnce(&mut GroupCoordinator, &GroupId, Now, &mut Effects) -> T,
        delivery: impl FnOnce(&T) -> Option<Delivery>,
    ) -> T {
        let mut effects = Effects::default();
        let (group, now) = (self.group.clone(), Now::at(self.now));
        let answer = event(&mut self.coordinator, &group, now, &mut effects);
        let notified = effects.notifications.into_iter();
        let notified =
            notified.map(|(_, member, notification)| Delivery::Notified(member, notification));
        let delivery = delivery(&answer).into_iter().chain(notified).collect();
        self.waiting.push_back((effects.records, delivery));
        if !self.is_slow {
            self.store(usize::MAX);
        }
        answer
    }

    /// Stores the records of the next `events` events and delivers their messages.
    pub(super) fn store(&mut self, events: usize) {
        for _ in 0..events.min(self.waiting.len()) {
            let (records, delivery) = self.waiting.pop_front().unwrap();
            for record in &records {
                self.check_offset_increases(record);
            }
            self.log.extend(records);
            for delivery in delivery {
                self.deliver(delivery);
            }
        }
    }

    /// Checks that a committed offset does not decrease.
    fn check_offset_increases(&mut self, record: &GroupRecord) {
        let GroupRecord::Offset {
            partition, value, ..
        } = record
        else {
            return;
        };
        let offset = value.as_ref().unwrap().position.to_kafka() as u64;
        let before = self.offsets.insert(*partition, offset).unwrap_or_default();
        assert!(
            before <= offset,
            "{partition} goes back from {before} to {offset}"
        );
    }

    fn deliver(&mut self, delivery: Delivery) {
        match delivery {
            Delivery::Notified(id, notification) => {
                if let Some(client) = self.clients.get_mut(&id) {
                    client.inbox = Some(notification);
                }
            }
            Delivery::Accepted(id, at) => {
                if let Some(client) = self.clients.get_mut(&id) {
                    client.last_heartbeat = client.last_heartbeat.max(at);
                    client.join_pending = false;
                }
            }
            Delivery::Removed(id) => drop(self.clients.remove(&id)),
            Delivery::CommitAnswered(id, stored) => {
                if let Some(client) = self.clients.get_mut(&id) {
                    client.commit_pending = false;
                }
                if let Some((partition, offset)) = stored {
                    assert!(self.offsets[&partition] >= offset);
                }
            }
        }
    }

    pub(super) fn start(&mut self, instance: Option<&str>) -> MemberId {
        self.started += 1;
        // Choose ids so that member records are not stored in the order in which the members were
        // created.
        let number = match self.started % 2 {
            0 => self.started,
            _ => 9999 - self.started,
        };
        let id = MemberId::new(&format!("m{number:04}")).unwrap();
        let client = Client {
            last_heartbeat: self.now,
            instance: instance.map(Box::from),
            ..Client::default()
        };
        self.clients.insert(id.clone(), client);
        self.join(&id).unwrap();
        id
    }

    /// Joins the group, or rejoins it after the connection broke.
    pub(super) fn join(&mut self, id: &MemberId) -> Result<(), GroupError> {
        let client = self.clients.get_mut(id).unwrap();
        // Responses to the old connection are lost.
        (client.inbox, client.join_pending) = (None, true);
        for (_, delivery) in &mut self.waiting {
            delivery.retain(|delivery| !matches!(delivery, Delivery::Accepted(of, _) | Delivery::Removed(of) if of == id));
        }
        let mut spec = Self::spec(client.instance.clone());
        if self.names_topics {
            (spec.topics, spec.pattern) = (Arc::new(["t1".into(), "t2".into()].into()), None);
        }
        let join = Join {
            member: id.clone(),
            epoch: client.epoch,
            spec,
        };
        let (id, now) = (id.clone(), self.now);
        self.event(
            |coordinator, group, now, effects| coordinator.join(now, group, join, effects),
            |joined| {
                Some(match joined {
                    Ok(()) => Delivery::Accepted(id, now),
                    // The client loses its partitions.
                    Err(_) => Delivery::Removed(id),
                })
            },
        )
    }

    /// Handles the latest notification.
    pub(super) fn handle_notification(&mut self, id: &MemberId) {
        let client = self.clients.get_mut(id).unwrap();
        if client.join_pending {
            return;
        }
        match client.inbox.take() {
            Some(MemberNotification::Assigned(Assignment {
                epoch,
                owned,
                revoking,
            })) => {
                let stays = |partition: &PartitionKey| !revoking.contains(partition);
                client.epoch = epoch;
                client.held = owned.into_iter().filter(stays).collect();
                client.revoked = revoking;
                let held = &client.held;
                client
                    .positions
                    .retain(|partition, _| held.contains(partition));
                self.begin(id);
            }
            Some(MemberNotification::Fenced(_)) => drop(self.clients.remove(id)),
            None => {}
        }
    }

    /// Starts to process newly assigned partitions at their committed offsets.
    fn begin(&mut self, id: &MemberId) {
        // The coordinator answers a fetch of offsets only after earlier records are stored.
        self.store(usize::MAX);
        let Some(client) = self.clients.get_mut(id) else {
            return;
        };
        for partition in &client.held {
            let stored = self.coordinator.fetch(&self.group, Some(&[*partition]));
            let stored = stored
                .first()
                .map(|(_, value)| value.position.to_kafka() as u64);
            let begin = stored.unwrap_or_default();
            client.positions.entry(*partition).or_insert(begin);
        }
    }

    pub(super) fn heartbeat(&mut self, id: &MemberId) {
        if self.clients[id].join_pending {
            return;
        }
        let (id, now) = (id.clone(), self.now);
        let _ = self.event(
            |coordinator, group, now, _| coordinator.heartbeat(now, group, &id),
            |result| {
                Some(match result {
                    Ok(()) => Delivery::Accepted(id.clone(), now),
                    Err(_) => Delivery::Removed(id.clone()),
                })
            },
        );
    }

    pub(super) fn release_revoked(&mut self, id: &MemberId) {
        let client = self.clients.get_mut(id).unwrap();
        if client.join_pending {
            return;
        }
        let (epoch, partitions) = (client.epoch, std::mem::take(&mut client.revoked));
        let _ = self.event(
            |coordinator, group, now, effects| {
                coordinator.release(now, group, (id, epoch), &partitions, effects)
            },
            |_| None,
        );
    }

    pub(super) fn leave(&mut self, id: &MemberId) {
        self.clients.remove(id);
        let _ = self.event(
            |coordinator, group, now, effects| coordinator.leave(now, group, id, effects),
            |_| None,
        );
    }

    /// Processes `records` records of each partition of a client, and commits the offset of one
    /// partition unless a commit is pending.
    pub(super) fn process_records(&mut self, id: &MemberId, records: u64) {
        let client = self.clients.get_mut(id).unwrap();
        for position in client.positions.values_mut() {
            *position += records;
        }
        let positions: Vec<_> = client.positions.iter().collect();
        if let Some((partition, offset)) = positions.get(records as usize % positions.len().max(1))
            && !client.commit_pending
        {
            let sent = SentCommit {
                member: id.clone(),
                epoch: client.epoch,
                partition: **partition,
                offset: **offset,
            };
            client.commit_pending = true;
            self.sent.push(sent);
        }
    }

    /// Delivers a commit to the coordinator, even if the partition has another owner by then.
    /// Returns whether it was accepted.
    pub(super) fn deliver_commit(&mut self, sent: usize) -> bool {
        let SentCommit {
            member,
            epoch,
            partition,
            offset,
        } = self.sent.swap_remove(sent);
        let stored = Some((partition, offset));
        self.commit(&member, epoch, partition, offset, |taken| {
            Some(Delivery::CommitAnswered(
                member.clone(),
                stored.filter(|_| taken),
            ))
        })
    }

    fn commit(
        &mut self,
        id: &MemberId,
        epoch: u64,
        partition: PartitionKey,
        offset: u64,
        delivery: impl FnOnce(bool) -> Option<Delivery>,
    ) -> bool {
        let value = CommittedOffset {
            position: CommittedPosition::At(Offset::new(offset)),
            leader_epoch: None,
            metadata: "".into(),
            committed_at: TimestampMs::NONE,
        };
        let commit = Commit {
            committer: Committer::Member {
                id: id.clone(),
                epoch,
            },
            offsets: vec![(partition, value)],
        };
        self.event(
            |coordinator, group, now, effects| {
                let refused = coordinator.commit(now, group, commit, effects);
                refused.is_ok_and(|refused| refused.is_empty())
            },
            |taken| delivery(*taken),
        )
    }

    /// Whether the coordinator accepts a commit with this epoch.
    pub(super) fn accepts_commit(
        &mut self,
        id: &MemberId,
        epoch: u64,
        partition: PartitionKey,
    ) -> bool {
        self.commit(id, epoch, partition, 1, |_| None)
    }

    /// Advances the time, by at most one second per call. Clients without a response within the
    /// session timeout stop processing.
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
            self.event(
                |coordinator, _, now, effects| coordinator.tick(now, effects),
                |()| None,
            );
        }
    }

    /// Replaces the coordinator with that of another node, which loads the stored records. If
    /// `is_compacted` is set, only the newest record of each key remains.
    pub(super) fn fail_over(&mut self, is_compacted: bool) {
        for (_, delivery) in std::mem::take(&mut self.waiting) {
            for delivery in delivery {
                if let Delivery::CommitAnswered(id, _) = delivery
                    && let Some(client) = self.clients.get_mut(&id)
                {
                    client.commit_pending = false;
                }
            }
        }
        if is_compacted {
            let log = self.log.iter().enumerate();
            let newest: HashMap<_, _> = log.map(|(at, record)| (record.encode().0, at)).collect();
            let mut at = 0..;
            self.log
                .retain(|record| at.next() == Some(newest[&record.encode().0]));
        }
        self.coordinator = GroupCoordinator::new(Limits::default());
        for stored in self.log.clone() {
            self.coordinator.replay(stored);
        }
        for client in self.clients.values_mut() {
            // Notifications that were not delivered are lost.
            client.inbox = None;
        }
        let topics = Arc::clone(&self.topics);
        self.event(
            |coordinator, _, now, effects| coordinator.on_loaded(now, topics, effects),
            |()| None,
        );
        for id in self.ids() {
            let _ = self.join(&id);
        }
        self.check_offsets_survived();
    }

    pub(super) fn change_topics(&mut self, partitions: &[usize]) {
        self.topics = TopicsView::numbered(partitions);
        let topics = Arc::clone(&self.topics);
        self.event(
            |coordinator, _, now, effects| coordinator.topics_changed(now, topics, effects),
            |()| None,
        );
    }

    pub(super) fn ids(&self) -> Vec<MemberId> {
        self.clients.keys().cloned().collect()
    }

    /// Delivers all messages and lets the clients respond, until the group is stable.
    pub(super) fn settle(&mut self) {
        for _ in 0..20 {
            self.store(usize::MAX);
            for id in self.ids() {
                if self.clients.contains_key(&id) {
                    self.handle_notification(&id);
                }
                if self.clients.contains_key(&id) {
                    self.release_revoked(&id);
                }
            }
        }
    }

    pub(super) fn check_single_owners(&self) {
        check_single_owners(self.clients.iter().map(|(id, client)| (id, &client.held)));
    }

    /// Checks that the coordinator knows all stored offsets.
    fn check_offsets_survived(&self) {
        for (partition, offset) in &self.offsets {
            let found = self.coordinator.fetch(&self.group, Some(&[*partition]));
            let found = found
                .first()
                .map(|(_, value)| value.position.to_kafka() as u64);
            assert_eq!(found, Some(*offset), "{partition}");
        }
    }

    pub(super) fn check_balanced(&self) {
        let held: Vec<_> = self.clients.values().map(|c| c.held.len()).collect();
        check_balanced(&self.topics, &held);
    }
}
