//! Simulates the clients of a classic group and their coordinator.

use super::*;

/// The progress of a client in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    NotJoined,
    Joining(RequestId),
    Syncing(RequestId),
    Member,
    Fenced,
}

/// A member from the point of view of its client.
pub(super) struct Client {
    pub(super) instance: Option<Box<str>>,
    pub(super) metadata: Bytes,
    pub(super) protocols: Vec<&'static str>,
    pub(super) id: Option<MemberId>,
    pub(super) generation: i32,
    pub(super) stage: Stage,
    pub(super) assigned: Bytes,
    pub(super) last_heartbeat: Duration,
    /// Whether the client neither sends nor receives anything.
    pub(super) silent: bool,
    pub(super) leads: bool,
}

pub(super) struct Harness {
    pub(super) coordinator: GroupCoordinator,
    pub(super) group: GroupId,
    pub(super) now: Duration,
    pub(super) log: Vec<GroupRecord>,
    pub(super) replies: HashMap<RequestId, Reply>,
    pub(super) last_request_id: u64,
    pub(super) clients: BTreeMap<&'static str, Client>,
    pub(super) new_member_id: u64,
    /// The assignment in each generation. It contains the id of the leader that sent it.
    pub(super) leaders: HashMap<i32, Bytes>,
}

impl Harness {
    pub(super) fn new() -> Self {
        let mut harness = Self {
            coordinator: GroupCoordinator::new(Limits::default()),
            group: GroupId::new("g").unwrap(),
            now: Duration::ZERO,
            log: Vec::new(),
            replies: HashMap::new(),
            last_request_id: 0,
            clients: BTreeMap::new(),
            new_member_id: 0,
            leaders: HashMap::new(),
        };
        harness.event(|coordinator, _, now, effects| {
            coordinator.on_loaded(now, Arc::default(), effects);
        });
        harness
    }

    pub(super) fn with_limits(limits: GroupLimits) -> Self {
        let (mut harness, mut topics) = (Self::new(), TopicsView::default());
        topics.set_group_limits(limits);
        harness.event(|it, _, now, effects| it.topics_changed(now, Arc::new(topics), effects));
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
        for (request_id, reply) in effects.replies {
            assert!(
                self.replies.insert(request_id, reply).is_none(),
                "two answers"
            );
        }
        answer
    }

    /// Replaces the coordinator with that of another node, which loads the stored records. If
    /// `compacted` is set, only the newest record of each key remains.
    pub(super) fn fail_over(&mut self, compacted: bool) {
        if compacted {
            let mut newest = HashMap::new();
            for (at, record) in self.log.iter().enumerate() {
                newest.insert(record.encode().0, at);
            }
            let mut at = 0..;
            let log = self.log.iter();
            let kept = log.filter(|record| Some(newest[&record.encode().0]) == at.next());
            self.log = kept.cloned().collect();
        }
        self.coordinator = GroupCoordinator::new(Limits::default());
        for record in &self.log {
            let (key, value) = record.encode();
            let read = GroupRecord::decode(Some(&key), value.as_deref()).unwrap();
            assert_eq!(read.as_ref(), Some(record));
            self.coordinator.replay(read.unwrap());
        }
        self.event(|coordinator, _, now, effects| {
            coordinator.on_loaded(now, Arc::default(), effects);
        });
        // Waiting requests fail during a failover, so their clients join again at the new
        // coordinator.
        for client in self.clients.values_mut() {
            let waits = matches!(client.stage, Stage::Joining(request_id) | Stage::Syncing(request_id) if !self.replies.contains_key(&request_id));
            if waits {
                client.stage = Stage::NotJoined;
            }
        }
    }

    pub(super) fn request_id(&mut self) -> RequestId {
        self.last_request_id += 1;
        RequestId(self.last_request_id)
    }

    pub(super) fn start(&mut self, name: &'static str, instance: Option<&str>) {
        let client = Client {
            instance: instance.map(Box::from),
            metadata: Bytes::from_static(b"m1"),
            protocols: vec!["range", "sticky"],
            id: None,
            generation: -1,
            stage: Stage::NotJoined,
            assigned: Bytes::new(),
            last_heartbeat: self.now,
            silent: false,
            leads: false,
        };
        self.clients.insert(name, client);
    }

    pub(super) fn client(&mut self, name: &str) -> &mut Client {
        self.clients.get_mut(name).unwrap()
    }

    pub(super) fn member(&self, name: &str) -> ClassicMember {
        let client = &self.clients[name];
        ClassicMember {
            id: client.id.clone().unwrap(),
            instance: client.instance.clone(),
            generation: client.generation,
        }
    }

    pub(super) fn join_request(&mut self, name: &str) -> ClassicJoin {
        self.new_member_id += 1;
        let client = &self.clients[name];
        let protocols = client.protocols.iter().map(|protocol| Protocol {
            name: (*protocol).into(),
            metadata: client.metadata.clone(),
        });
        ClassicJoin {
            member: client.id.clone(),
            new_member_id: MemberId::new(&format!("{name}-{}", self.new_member_id)).unwrap(),
            instance: client.instance.clone(),
            requires_known_member_id: true,
            supports_skip_assignment: true,
            client: name.into(),
            client_host: "/127.0.0.1".into(),
            session_timeout: SESSION_TIMEOUT,
            rebalance_timeout: REBALANCE_TIMEOUT,
            protocol_type: "consumer".into(),
            protocols: protocols.collect(),
        }
    }

    pub(super) fn join(&mut self, name: &'static str) {
        let (request_id, join) = (self.request_id(), self.join_request(name));
        self.event(|coordinator, group, now, effects| {
            coordinator.join_classic(now, group, (request_id, join), effects);
        });
        self.client(name).stage = Stage::Joining(request_id);
    }

    pub(super) fn sync(&mut self, name: &'static str, joined: &Joined) {
        let request_id = self.request_id();
        let assignment = format!("{} of {}", joined.generation, joined.leader);
        let members = joined.members.iter();
        let members = members.map(|member| (member.id.as_str().into(), assignment.clone().into()));
        let sync = ClassicSync {
            member: self.member(name),
            protocol_type: Some(joined.protocol_type.clone()),
            protocol: Some(joined.protocol.clone()),
            assignments: match joined.skip_assignment {
                true => Vec::new(),
                false => members.collect(),
            },
        };
        self.event(|coordinator, group, now, effects| {
            coordinator.sync_classic(now, group, (request_id, sync), effects);
        });
        self.client(name).stage = Stage::Syncing(request_id);
    }

    pub(super) fn heartbeat(&mut self, name: &str) -> Result<(), GroupError> {
        let member = self.member(name);
        self.event(|coordinator, group, now, _| coordinator.heartbeat_classic(now, group, &member))
    }

    pub(super) fn leave(&mut self, name: &str) -> Result<(), GroupError> {
        let client = self.clients.remove(name).unwrap();
        self.event(|coordinator, group, now, effects| {
            let member = (client.id.as_ref(), client.instance.as_deref());
            coordinator.leave_classic(now, group, member, effects)
        })
    }

    pub(super) fn commit(&mut self, member: ClassicMember) -> Result<(), GroupError> {
        let key = PartitionKey {
            topic: TopicId::from_bytes([7; 16]),
            partition: PartitionId::new(0),
        };
        let committed = CommittedOffset {
            position: CommittedPosition::from_kafka(1),
            leader_epoch: None,
            metadata: "".into(),
            committed_at: TimestampMs::NONE,
        };
        let commit = Commit {
            committer: Committer::Classic(member),
            offsets: vec![(key, committed)],
        };
        let committed = self.event(|coordinator, group, now, effects| {
            coordinator.commit(now, group, commit, effects)
        });
        committed.map(|refused| assert_eq!(refused, []))
    }

    /// Performs the next action of a client.
    pub(super) fn step_client(&mut self, name: &'static str) {
        let client = &self.clients[name];
        if client.silent {
            return;
        }
        match client.stage {
            Stage::NotJoined => self.join(name),
            Stage::Joining(request_id) | Stage::Syncing(request_id) => {
                if let Some(reply) = self.replies.remove(&request_id) {
                    self.handle_reply(name, reply);
                }
            }
            Stage::Member if self.now >= client.last_heartbeat + SESSION_TIMEOUT / 4 => {
                self.client(name).last_heartbeat = self.now;
                if let Err(error) = self.heartbeat(name) {
                    self.handle_reply(name, Reply::Refused(error));
                }
            }
            Stage::Member | Stage::Fenced => {}
        }
    }

    pub(super) fn handle_reply(&mut self, name: &'static str, reply: Reply) {
        match reply {
            Reply::Joined(joined) => {
                let client = self.client(name);
                client.id = Some(joined.member.clone());
                client.generation = joined.generation;
                client.leads = joined.leader == joined.member;
                assert_eq!(client.leads, !joined.members.is_empty());
                self.sync(name, &joined);
            }
            Reply::Synced(Synced { assignment, .. }) => {
                let now = self.now;
                let client = self.client(name);
                client.stage = Stage::Member;
                client.last_heartbeat = now;
                client.assigned = assignment.clone();
                let generation = client.generation;
                if !assignment.is_empty() {
                    let recorded = self.leaders.entry(generation).or_insert(assignment.clone());
                    assert_eq!(
                        *recorded, assignment,
                        "two leaders in generation {generation}"
                    );
                }
            }
            Reply::Refused(GroupError::MemberIdRequired(id)) => {
                self.client(name).id = Some(id);
                self.join(name);
            }
            Reply::Refused(GroupError::UnknownMember(_)) => {
                self.client(name).id = None;
                self.join(name);
            }
            Reply::Refused(GroupError::FencedInstance(_)) => {
                self.client(name).stage = Stage::Fenced;
            }
            Reply::Refused(
                GroupError::RebalanceInProgress | GroupError::StaleGeneration { .. },
            ) => {
                self.join(name);
            }
            Reply::Refused(other) => panic!("{name}: {other}"),
        }
    }

    pub(super) fn step(&mut self) {
        self.now += STEP;
        let due = self.coordinator.next_deadline();
        if due.is_some_and(|due| due <= self.now) {
            self.event(|coordinator, _, now, effects| coordinator.tick(now, effects));
            let next = self.coordinator.next_deadline();
            assert!(
                next.is_none_or(|next| next > self.now),
                "the deadline does not advance"
            );
        }
        if self.state() == "Dead" {
            // The group is deleted. A new group with the same name starts again at generation 1.
            self.leaders.clear();
        }
        for name in self.clients.keys().copied().collect::<Vec<_>>() {
            self.step_client(name);
        }
    }

    pub(super) fn run(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.step();
        }
    }

    pub(super) fn state(&self) -> &'static str {
        let described = self.coordinator.describe_classic(&self.group);
        described.map_or("Dead", |described| described.state)
    }

    /// Runs until the group reaches a state. Panics if that takes too long.
    pub(super) fn run_to(&mut self, state: &str) {
        for _ in 0..600 {
            if self.state() == state {
                return;
            }
            self.step();
        }
        panic!("it is {}, not {state}", self.state());
    }

    /// Checks that all clients that are not silent belong to one generation and have an assignment.
    pub(super) fn assert_settled(&self) {
        assert_eq!(self.state(), "Stable");
        let described = self.coordinator.describe_classic(&self.group).unwrap();
        let mut generations = Vec::new();
        for (name, client) in &self.clients {
            if client.silent || client.stage == Stage::Fenced {
                continue;
            }
            assert_eq!(client.stage, Stage::Member, "{name}");
            assert!(!client.assigned.is_empty(), "{name} is assigned nothing");
            let id = client.id.as_ref().unwrap();
            assert!(
                described.members.iter().any(|member| member.id == *id),
                "{name}"
            );
            generations.push(client.generation);
        }
        generations.dedup();
        assert_eq!(generations.len(), 1, "{generations:?}");
    }

    /// Creates a stable group with three members.
    pub(super) fn with_three() -> Self {
        let mut harness = Self::new();
        for name in ["a", "b", "c"] {
            harness.start(name, None);
        }
        harness.run(Duration::from_secs(3));
        harness.assert_settled();
        assert_eq!(harness.clients["a"].generation, 1);
        harness
    }

    pub(super) fn leader(&self) -> &'static str {
        let mut clients = self.clients.iter();
        clients.find(|(_, client)| client.leads).unwrap().0
    }

    pub(super) fn follower(&self) -> &'static str {
        let mut clients = self.clients.iter();
        clients.find(|(_, client)| !client.leads).unwrap().0
    }
}
