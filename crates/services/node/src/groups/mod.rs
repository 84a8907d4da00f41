//! Consumer groups.
//!
//! The hash of a group's name selects a partition of the internal topic `__consumer_offsets`. The
//! leader of that partition coordinates the group. [`GroupCoordinator`] is the state machine. A
//! [`Runtime`] drives it beside each replica. [`Groups`] finds the coordinator of each partition.

mod requests;
mod session;
mod standalone;

use std::{
    collections::{HashMap, HashSet},
    fmt,
    net::IpAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::join_all;
use parking_lot::RwLock;
use quipu_auth::{Policy, PrincipalRules};
use quipu_coordinator::{
    Subscriber, TopicAcls, TopicView, TopicsView,
    group::{CommittedPosition, GroupCoordinator, GroupId, GroupSummary, Limits, MemberId},
};
use quipu_metadata::{BrokerError, Metadata, MetadataImage, Reason};
use quipu_model::{
    NodeId, Offset, PartitionId, PartitionKey, TimestampMs,
    acl::{Operation, ResourceType},
    budget::BudgetUse,
};
use quipu_replication::Watchable;
use tokio::time::{Instant, timeout};

use self::session::Sessions;
use crate::{
    coordinators::{CoordinatorHandle, Runtime, not_coordinator_error},
    node::Node,
    partitions::RunningReplica,
};

pub use self::session::MemberSession;
pub use self::standalone::StandaloneCoordinator;

/// How long a measurement waits for the offsets of a coordinator.
const COMMITS_TIMEOUT: Duration = Duration::from_secs(2);

/// The position of a group in one partition.
#[derive(Debug)]
pub struct GroupPartitionPosition {
    pub group: GroupId,
    pub key: PartitionKey,
    pub position: Position,
}

#[derive(Debug)]
pub enum Position {
    /// The committed offset, and the time of its commit.
    Committed(Offset, TimestampMs),
    /// There is no commit. A member with this client id owns the partition.
    OwnedBy(Box<str>),
    /// There is no commit and no owner. The group uses other partitions of the topic.
    Unowned,
}

/// The groups that this node coordinates.
pub struct Groups {
    node: Arc<Node>,
    limits: Limits,
    partitions: RwLock<HashMap<PartitionId, GroupPartition>>,
    topics: Watchable<Arc<TopicsView>>,
    pub started: Instant,
}

/// The coordinator of the groups in one partition, and the sessions of their members.
#[derive(Clone)]
struct GroupPartition {
    coordinator: Arc<CoordinatorHandle<GroupCoordinator>>,
    sessions: Arc<Sessions>,
}

impl GroupPartition {
    fn new() -> Self {
        let sessions = Arc::<Sessions>::default();
        Self {
            coordinator: Arc::new(CoordinatorHandle::new(Arc::clone(&sessions) as _)),
            sessions,
        }
    }
}

impl fmt::Debug for Groups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Groups").finish_non_exhaustive()
    }
}

impl Groups {
    pub fn new(node: Arc<Node>, limits: Limits) -> Self {
        Self {
            node,
            limits,
            partitions: RwLock::default(),
            topics: Watchable::default(),
            started: Instant::now(),
        }
    }

    /// Called when a replica starts. If it belongs to the internal topic, this node coordinates its
    /// groups while the replica leads.
    pub fn on_replica_started(&self, running: &RunningReplica) {
        let key = running.partition.key();
        if key.topic != MetadataImage::OFFSETS_TOPIC_ID {
            return;
        }
        let partition = GroupPartition::new();
        self.partitions
            .write()
            .insert(key.partition, partition.clone());
        let limits = self.limits.clone();
        let create = move || GroupCoordinator::new(limits.clone());
        let (host, topic) = (self.node.id_and_clock(), MetadataImage::OFFSETS_TOPIC);
        Runtime::new(host, topic, running, &partition.coordinator, create)
            .with_topics(self.topics.subscribe())
            .spawn();
    }

    /// Informs the coordinators of changed topics and ACLs, until the node stops. `rules` is `None`
    /// if the node does not enforce ACLs.
    pub async fn follow_topics(
        self: Arc<Self>,
        metadata: Arc<Metadata>,
        rules: Option<PrincipalRules>,
    ) {
        let (mut applied, mut view) = (metadata.applied(), TopicsView::default());
        let mut before: Option<Arc<MetadataImage>> = None;
        loop {
            applied.mark_unchanged();
            let image = metadata.image();
            let mut is_changed = update_view(&mut view, &image, before.as_deref());
            let has_same_acls = before.is_some_and(|it| Arc::ptr_eq(&it.policy, &image.policy));
            if let Some(rules) = rules.as_ref().filter(|_| !has_same_acls) {
                let acls = PolicyAcls {
                    policy: Arc::clone(&image.policy),
                    rules: rules.clone(),
                    metadata: Arc::clone(&metadata),
                    hosts: OnceLock::new(),
                };
                (view, is_changed) = (view.with_acls(Arc::new(acls)), true);
            }
            if is_changed {
                self.topics.set(Arc::new(view.clone()));
            }
            before = Some(image);
            if applied.changed().await.is_err() {
                return;
            }
        }
    }

    fn partition(&self, partition: PartitionId) -> Option<GroupPartition> {
        self.partitions.read().get(&partition).cloned()
    }

    /// Returns all groups that this node coordinates, and whether it is still loading others.
    ///
    /// # Errors
    /// Returns an error if a coordinator is overloaded.
    pub async fn list(&self) -> Result<(Vec<GroupSummary>, bool), BrokerError> {
        let partitions: Vec<_> = self.partitions.read().values().cloned().collect();
        let (mut groups, mut loading) = (Vec::new(), false);
        for GroupPartition { coordinator, .. } in partitions {
            match coordinator.call(|groups, _, _| groups.list()).await {
                Ok(list) => groups.extend(list),
                Err(error) if error.reason == Reason::NotCoordinator => {}
                Err(_) if coordinator.is_loading() => loading = true,
                Err(error) => return Err(error),
            }
        }
        groups.sort_by(|a, b| a.group.cmp(&b.group));
        Ok((groups, loading))
    }

    /// Returns the highest [`GroupCoordinator::fill_ratio`] of the coordinators that respond.
    pub async fn fill_ratio(&self) -> f64 {
        let partitions: Vec<_> = self.partitions.read().values().cloned().collect();
        let reads = partitions.iter().map(|it| {
            let reading = it.coordinator.call_unstored(|it, _, _| it.fill_ratio());
            timeout(COMMITS_TIMEOUT, reading)
        });
        let ratios = join_all(reads).await.into_iter();
        ratios.flatten().flatten().fold(0.0, f64::max)
    }

    /// Returns the use of the memory for members.
    pub fn member_memory(&self) -> BudgetUse<GroupId> {
        self.limits.member_memory.usage()
    }

    /// Returns the positions of all coordinators that respond. Those of a group are consecutive and
    /// sorted by partition.
    pub async fn positions(&self) -> Vec<GroupPartitionPosition> {
        let partitions: Vec<_> = self.partitions.read().values().cloned().collect();
        let reads = partitions.iter().map(|partition| {
            let reading = partition.coordinator.call(|groups, _, _| {
                let commits = groups.offsets().filter_map(|(group, key, stored)| {
                    let CommittedPosition::At(offset) = stored.position else {
                        return None;
                    };
                    let position = Position::Committed(offset, stored.committed_at);
                    Some((group.clone(), key, position))
                });
                let owned = groups.uncommitted().into_iter();
                let owned = owned.map(|(group, key, client)| {
                    (
                        group,
                        key,
                        client.map_or(Position::Unowned, Position::OwnedBy),
                    )
                });
                let all = commits.chain(owned);
                let all = all.map(|(group, key, position)| GroupPartitionPosition {
                    group,
                    key,
                    position,
                });
                let mut all: Vec<_> = all.collect();
                all.sort_by(|a, b| (&a.group, a.key).cmp(&(&b.group, b.key)));
                all
            });
            timeout(COMMITS_TIMEOUT, reading)
        });
        let responses = join_all(reads).await.into_iter();
        responses.flatten().flatten().flatten().collect()
    }

    /// Opens the session of a member whose group is in `partition`.
    ///
    /// # Errors
    /// Returns an error if this node is not the coordinator.
    fn open_session_in(
        &self,
        partition: PartitionId,
        group: &GroupId,
        member: &MemberId,
    ) -> Result<MemberSession, BrokerError> {
        let partition = self
            .partition(partition)
            .ok_or_else(not_coordinator_error)?;
        MemberSession::open(partition.coordinator, partition.sessions, group, member)
    }

    pub fn coordinator(
        &self,
        partition: PartitionId,
    ) -> Option<Arc<CoordinatorHandle<GroupCoordinator>>> {
        Some(self.partition(partition)?.coordinator)
    }
}

/// One version of the ACLs, for the coordinators.
#[derive(Debug)]
struct PolicyAcls {
    policy: Arc<Policy>,
    rules: PrincipalRules,
    metadata: Arc<Metadata>,
    /// The addresses that the ACLs name. Only a member with a pattern needs them.
    hosts: OnceLock<HashSet<IpAddr>>,
}

impl TopicAcls for PolicyAcls {
    fn visible_to(&self, subscriber: &Subscriber) -> Box<dyn Fn(&str) -> bool> {
        let rights =
            self.policy
                .rights(&subscriber.principal, Some(subscriber.address), &self.rules);
        let metadata = Arc::clone(&self.metadata);
        Box::new(move |topic| {
            let names = metadata.acl_names(ResourceType::Topic, topic);
            rights.allows_resource(Operation::Describe, ResourceType::Topic, &names)
        })
    }

    fn names_address(&self, address: IpAddr) -> bool {
        let hosts = self.hosts.get_or_init(|| {
            let acls = self.policy.acls.list();
            acls.iter().filter_map(|acl| acl.host).collect()
        });
        hosts.contains(&address.to_canonical())
    }
}

/// Brings the coordinators' view from an earlier image to this one. Returns whether it has changed.
fn update_view(
    view: &mut TopicsView,
    image: &MetadataImage,
    before: Option<&MetadataImage>,
) -> bool {
    let racks_of = |image: &MetadataImage| -> HashMap<NodeId, Arc<str>> {
        let known = image.nodes.iter().filter(|(_, it)| !it.rack.is_empty());
        known
            .map(|(node, it)| (*node, it.rack.as_str().into()))
            .collect()
    };
    let racks = racks_of(image);
    let mut is_changed = view.set_offsets_retention(image.cluster_config.offsets_retention);
    is_changed |= view.set_group_limits(image.cluster_config.group_limits);
    let mut changed = before
        .map(|it| image.changed_topics(it))
        .unwrap_or_default();
    if before.is_none_or(|it| racks_of(it) != racks) {
        changed.extend(image.topics().map(|it| it.id));
    }
    // A new topic can have the name of a deleted one, so all removals come first.
    for id in changed
        .iter()
        .filter(|id| image.topic_by_id(**id).is_none())
    {
        is_changed |= view.remove(*id) | view.set_recovered(*id, Vec::new());
    }
    for topic in changed.iter().filter_map(|id| image.topic_by_id(*id)) {
        let partitions = (0..).map(PartitionId::new).zip(&*topic.assignments);
        let ends =
            partitions.filter_map(|(number, it)| Some((topic.key(number), it.recovered_end?)));
        is_changed |= view.set_recovered(topic.id, ends.collect());
        if !topic.name.is_internal() {
            let racks = topic.assignments.iter().map(|assignment| {
                let nodes = assignment.replicas.iter();
                nodes.filter_map(|node| racks.get(node).cloned()).collect()
            });
            let (id, racks) = (topic.id, racks.collect());
            is_changed |= view.put(topic.name.as_str(), TopicView { id, racks });
        }
    }
    is_changed
}
