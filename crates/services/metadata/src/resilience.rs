//! The one answer to "can this node stop now?", and to "what does the cluster survive?".
//!
//! A group *survives* a failure if a majority of its voters remains, each with all committed
//! entries. It then loses no record and accepts new ones, also if the failed disks never return.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
};

use quipu_model::{NodeId, PartitionKey};

use crate::{
    Assignment, METADATA_KEY, MetadataImage, Topic, node_state::NodeState,
    registration::REJOIN_STEP, target_voters,
};

/// With fewer zones or voters, one of them always has half of the votes.
const MIN_SPREAD: usize = 3;
const MAX_REASONS: usize = 5;

type Nodes = BTreeSet<NodeId>;

/// What the nodes have confirmed about their replicas.
#[derive(Clone, Debug, Default)]
pub struct Progress {
    /// The nodes that are known to run.
    pub running: Nodes,
    /// Those of them that cannot take over, for example because their disk is full.
    pub impaired: Nodes,
    /// The voters of the metadata, for the case that it has no leader.
    pub metadata_voters: Nodes,
    pub groups: HashMap<PartitionKey, GroupProgress>,
}

/// The state of the replicas of one partition.
#[derive(Clone, Debug, Default)]
pub struct GroupProgress {
    /// Whether a quorum follows a leader.
    pub is_led: bool,
    /// The voters according to the leader. Empty if it has not named them.
    pub voter_sets: Vec<Nodes>,
    /// The replicas that lack entries, or that no leader has checked since their start.
    pub behind: Nodes,
    /// The replicas that are corrupt or did not start.
    pub broken: Nodes,
}

/// The largest failure after which all partitions and the metadata continue without a loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Survives {
    NoFailure,
    AnyNode,
    AnyZone,
}

#[derive(Clone, Debug)]
pub struct Resilience {
    pub survives: Survives,
    /// Why the cluster does not survive more.
    pub reasons: Vec<String>,
    /// The number of partitions without a leader, including the metadata.
    pub leaderless: usize,
    /// The number of racks.
    pub zones: usize,
    pub nodes: BTreeMap<NodeId, NodeVerdict>,
}

#[derive(Clone, Debug)]
pub struct NodeVerdict {
    pub state: NodeState,
    /// Why the node cannot stop now. `None` if it can.
    pub must_run: Option<String>,
    /// What the node lacks so that others can stop. `None` if it carries its part.
    pub lacks: Option<String>,
    /// An election or a growth that should end soon. A starting node waits for a limited time.
    pub awaits: Option<String>,
}

/// Derives what the cluster survives, and which nodes can stop.
pub fn assess(image: &MetadataImage, progress: &Progress) -> Resilience {
    let unknown = GroupProgress::default();
    let metadata = image
        .topic_by_id(METADATA_KEY.topic)
        .map(|it| (it, METADATA_KEY, &it.assignments[0]));
    let groups = metadata
        .into_iter()
        .chain(image.partitions())
        .map(|(topic, key, assignment)| {
            Group::new(
                topic,
                key,
                assignment,
                progress,
                progress.groups.get(&key).unwrap_or(&unknown),
            )
        });
    let mut groups: Vec<_> = groups.collect();
    // A reason should name a topic that the operator knows.
    groups.sort_by_key(|it| it.topic.is_state_topic());
    let zones: BTreeSet<_> = image
        .nodes
        .keys()
        .filter_map(|it| image.rack(*it))
        .collect();
    let (survives, reasons) = survival(image, &groups, zones.len());
    let nodes = image
        .nodes
        .keys()
        .filter_map(|node| Some((*node, verdict(image, progress, &groups, *node)?)));
    Resilience {
        survives,
        reasons,
        leaderless: groups.iter().filter(|it| !it.known.is_led).count(),
        zones: zones.len(),
        nodes: nodes.collect(),
    }
}

fn survival(image: &MetadataImage, groups: &[Group<'_>], zones: usize) -> (Survives, Vec<String>) {
    let reasons = summarize(groups, |group| {
        let fails =
            !group.known.is_led || group.voters().any(|node| !group.survives(|it| it == node));
        fails.then(|| group.weakness(image))
    });
    if !reasons.is_empty() {
        return (Survives::NoFailure, reasons);
    }
    let reasons = match image
        .nodes
        .keys()
        .filter(|it| image.rack(**it).is_none())
        .min()
    {
        Some(node) => vec![format!("node {node} has no zone: give each node a --rack")],
        None if zones < MIN_SPREAD => vec![format!(
            "the nodes are in {zones} zone(s), and a quorum needs {MIN_SPREAD}"
        )],
        None => summarize(groups, |group| {
            let mut racks = group.voters().filter_map(|it| image.rack(it));
            let rack = racks.find(|rack| !group.survives(|it| image.rack(it) == Some(rack)))?;
            Some(format!(
                "has no quorum without zone {rack:?}{}",
                group.release_hint()
            ))
        }),
    };
    match reasons.is_empty() {
        true => (Survives::AnyZone, reasons),
        false => (Survives::AnyNode, reasons),
    }
}

/// Returns one line for each of the first faults, with the first group that has it.
fn summarize(groups: &[Group<'_>], fault: impl Fn(&Group<'_>) -> Option<String>) -> Vec<String> {
    let mut found: Vec<(&Group<'_>, String, usize)> = Vec::new();
    for (group, fault) in groups.iter().filter_map(|it| Some((it, fault(it)?))) {
        if let Some(same) = found.iter_mut().find(|it| it.1 == fault) {
            same.2 += 1;
        } else if found.len() < MAX_REASONS {
            found.push((group, fault, 0));
        }
    }
    let lines = found.into_iter().map(|(group, fault, more)| match more {
        0 => format!("{group} {fault}"),
        more => format!("{group}, like {more} other partition(s), {fault}"),
    });
    lines.collect()
}

fn verdict(
    image: &MetadataImage,
    progress: &Progress,
    groups: &[Group<'_>],
    node: NodeId,
) -> Option<NodeVerdict> {
    // A node in maintenance can stop at any moment.
    let may_stop = |it| it != node && image.nodes.get(&it).is_some_and(|it| it.maintenance);
    let mut own = groups.iter().filter(|it| it.voters().any(|it| it == node));
    let must_run = own.clone().find_map(|group| {
        if !group.survives(|it| it == node) {
            return Some(format!("{group} {}", group.weakness(image)));
        }
        let other = group.voters().find(|it| may_stop(*it))?;
        (!group.survives(|it| it == node || may_stop(it)))
            .then(|| format!("{group} also has a replica on node {other}, which is in maintenance"))
    });
    // Without a leader, a node that does not vote can have the last copy of the metadata.
    let must_run = must_run.or_else(|| {
        let group = groups
            .iter()
            .find(|it| it.key == METADATA_KEY && !it.known.is_led)?;
        Some(format!("{group} {}", group.weakness(image)))
    });
    let electing = own.find(|it| it.can_elect && !it.known.is_led);
    Some(NodeVerdict {
        state: image.node_state(node)?,
        must_run,
        lacks: lacks(image, progress, groups, node),
        awaits: electing
            .map(|group| format!("{group} has no leader yet"))
            .or_else(|| {
                let group = groups.iter().find(|it| it.is_about_to_grow(image))?;
                Some(format!("{group} is about to get {MIN_SPREAD} voters"))
            }),
    })
}

fn lacks(
    image: &MetadataImage,
    progress: &Progress,
    groups: &[Group<'_>],
    node: NodeId,
) -> Option<String> {
    if let Some(new) = image.successor(node) {
        return Some(format!("node {new} has taken the place of node {node}"));
    }
    let known = &image.nodes[&node];
    // The controller removes a replaced node as soon as no group needs it.
    if let Some(old) = known.replaces.filter(|it| image.nodes.contains_key(it)) {
        let stuck = groups
            .iter()
            .find(|it| !it.known.is_led && !it.can_elect && it.voters().any(|it| it == old));
        return Some(match (stuck, image.count_replicas(old)) {
            (Some(group), _) => format!(
                "node {node} replaces node {old}, but {group} has no quorum: start the nodes that are down or mount the old disk; if the data is lost, run `quipu cluster recover --lost {old}`"
            ),
            (None, _) if known.maintenance => format!(
                "node {node} replaces node {old}, but receives no replica and no vote during its maintenance: run `quipu cluster maintenance {node} --end`"
            ),
            (None, 0) => format!(
                "node {node} replaces node {old}, which has not left the cluster metadata yet"
            ),
            (None, count) => format!(
                "node {node} replaces node {old}, and {count} replica(s) are not rebuilt yet"
            ),
        });
    }
    // On bad links, the reports of the leaders are missing. Their silence confirms nothing.
    if groups
        .iter()
        .any(|it| it.key == METADATA_KEY && !it.known.is_led)
    {
        return Some(format!(
            "no leader of the cluster metadata has confirmed that node {node} is caught up"
        ));
    }
    if let Some((twin, gone)) = mistaken_id(image, progress, groups, node) {
        return Some(format!(
            "node {node} has the --node-id of node {twin}, but node {gone} is down: start node {gone}, or run `quipu cluster decommission {gone}` if this machine replaces it"
        ));
    }
    groups
        .iter()
        .filter(|it| it.known.is_led)
        .find_map(|group| {
            let lack = if group.known.behind.contains(&node) {
                "is catching up with the leader of"
            } else if group.is_short_without(image, progress, node) {
                "has yet to become a voter of"
            } else {
                return None;
            };
            Some(format!("node {node} {lack} {group}"))
        })
}

/// Returns the running or removed node whose id a new node was given, and the silent voter that it
/// was probably meant to replace. Its readiness would hide that this voter is missing.
fn mistaken_id(
    image: &MetadataImage,
    progress: &Progress,
    groups: &[Group<'_>],
    node: NodeId,
) -> Option<(NodeId, NodeId)> {
    let twin_in = |nodes: &Nodes| {
        nodes
            .range(..node)
            .copied()
            .find(|it| it.get() % REJOIN_STEP == node.get() % REJOIN_STEP)
    };
    let voters = || groups.iter().flat_map(Group::voters);
    let is_idle = || voters().all(|it| it != node);
    let twin = match twin_in(&progress.running) {
        Some(twin) if image.node_state(node) == Some(NodeState::Joining) || is_idle() => twin,
        _ => twin_in(&image.removed_nodes)
            .filter(|it| image.is_removed_for_good(*it) && is_idle())?,
    };
    let gone = voters().find(|it| !progress.running.contains(it) && image.stays(*it))?;
    Some((twin, gone))
}

/// The Raft group of a partition.
struct Group<'a> {
    topic: &'a Topic,
    key: PartitionKey,
    assignment: &'a Assignment,
    known: &'a GroupProgress,
    /// The present sets of voters, and the one that a move is about to make.
    sets: Vec<Nodes>,
    /// The voters on which the group can count.
    sound: Nodes,
    /// Whether enough replicas run to elect a leader.
    can_elect: bool,
}

impl<'a> Group<'a> {
    fn new(
        topic: &'a Topic,
        key: PartitionKey,
        assignment: &'a Assignment,
        progress: &Progress,
        known: &'a GroupProgress,
    ) -> Self {
        let mut sets = known.voter_sets.clone();
        if sets.is_empty() {
            sets.push(match key {
                METADATA_KEY => progress.metadata_voters.clone(),
                _ => assignment
                    .holders()
                    .filter(|it| !assignment.joining.contains(it))
                    .collect(),
            });
        }
        // A joining replica gets its vote only when it has caught up.
        sets.extend(
            assignment
                .is_moving()
                .then(|| assignment.replicas.iter().copied().collect()),
        );
        let runs = |it: NodeId| progress.running.contains(&it) && !known.broken.contains(&it);
        let is_sound = |it: &NodeId| {
            runs(*it) && !progress.impaired.contains(it) && !known.behind.contains(it)
        };
        Self {
            topic,
            key,
            assignment,
            known,
            sound: sets.iter().flatten().copied().filter(is_sound).collect(),
            can_elect: topic.restore.is_none() && has_quorum(&sets, runs),
            sets,
        }
    }

    fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.sets.iter().flatten().copied()
    }

    fn survives(&self, fails: impl Fn(NodeId) -> bool) -> bool {
        self.known.is_led && has_quorum(&self.sets, |it| self.sound.contains(&it) && !fails(it))
    }

    /// Returns whether the group has too few voters, and a node is about to become one.
    fn is_short_without(&self, image: &MetadataImage, progress: &Progress, node: NodeId) -> bool {
        if self.key == METADATA_KEY {
            let is_short = |set: &Nodes| set.len() < MIN_SPREAD && !set.contains(&node);
            return self.sets.iter().any(is_short)
                && target_voters(image, &self.sets, |it| progress.running.contains(&it))
                    .contains(&node);
        }
        let assignment = self.assignment;
        let wanted = image.wanted_replicas(self.key, assignment);
        let members = assignment
            .holders()
            .filter(|it| image.nodes.contains_key(it));
        let (joining, kept): (Vec<_>, Vec<_>) =
            members.partition(|it| assignment.joining.contains(it));
        let is_due = || {
            joining.len() + kept.len() < wanted
                && !assignment.holds(node)
                && image.node_state(node) == Some(NodeState::Joining)
        };
        kept.len() < wanted && (joining.contains(&node) || is_due())
    }

    /// Returns whether an internal group is about to get more voters. After an upgrade, only the
    /// last node can wait for that, because the others are ready. Its links may not be open yet.
    fn is_about_to_grow(&self, image: &MetadataImage) -> bool {
        let wanted = || match self.key {
            METADATA_KEY => target_voters(image, &self.sets, |_| true).len(),
            key if self.topic.name.is_internal() => image.wanted_replicas(key, self.assignment),
            _ => 0,
        };
        self.sets.iter().any(|set| set.len() < MIN_SPREAD) && wanted() >= MIN_SPREAD
    }

    /// Explains why the group does not survive the failure of some voter.
    fn weakness(&self, image: &MetadataImage) -> String {
        let fewest = self.sets.iter().map(Nodes::len).min().unwrap_or(0);
        match self.voters().find(|it| !self.sound.contains(it)) {
            _ if !self.known.is_led => "has no leader".to_owned(),
            Some(node) if fewest >= MIN_SPREAD => {
                format!("cannot count on node {node}, which is down, behind or has a problem")
            }
            _ if self.key == METADATA_KEY => {
                format!(
                    "has {fewest} voter(s): it gets {MIN_SPREAD} as soon as {MIN_SPREAD} nodes run"
                )
            }
            _ => format!(
                "has {fewest} replica(s), and needs {MIN_SPREAD}: {}",
                self.growth_advice(image)
            ),
        }
    }

    fn growth_advice(&self, image: &MetadataImage) -> String {
        let nodes = image.nodes.keys().filter(|it| image.stays(**it)).count();
        let grows = image.wanted_replicas(self.key, self.assignment) >= MIN_SPREAD;
        match MIN_SPREAD.saturating_sub(nodes) {
            0 if grows => "`quipu cluster status` shows what the missing ones wait for".to_owned(),
            0 => {
                format!("`quipu topic alter --all --replication-factor {MIN_SPREAD}` adds replicas")
            }
            missing => format!("first add {missing} node(s) with --join"),
        }
    }

    fn release_hint(&self) -> String {
        match self.assignment.is_pinned && !self.topic.is_hidden() {
            true => format!(
                ": it was placed by hand, and `quipu cluster release {}` lets it move",
                self.topic.name
            ),
            false => String::new(),
        }
    }
}

impl fmt::Display for Group<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.key {
            METADATA_KEY => f.write_str("the cluster metadata"),
            key => write!(f, "{}/{}", self.topic.name, key.partition),
        }
    }
}

fn has_quorum(sets: &[Nodes], counts: impl Fn(NodeId) -> bool) -> bool {
    sets.iter()
        .all(|set| 2 * set.iter().filter(|it| counts(**it)).count() > set.len())
}
