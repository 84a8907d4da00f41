//! Plans the fewest changes that spread partitions evenly over the nodes.
//!
//! The criteria below are in order of priority. Each change must improve the highest-priority
//! criterion that it affects:
//!
//! 1. The replicas of a partition share as few racks as possible.
//! 2. All nodes have the same number of replicas.
//! 3. All nodes lead the same number of partitions.
//! 4. All nodes lead the same number of partitions of each topic.
//!
//! Therefore a second run does not change a balanced assignment.

use std::collections::{BTreeMap, VecDeque};

use quipu_model::{NodeId, PartitionId, PartitionKey};

use crate::MetadataImage;

/// A change of a partition's replicas. The first replica is the preferred leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub key: PartitionKey,
    pub from: Vec<NodeId>,
    pub to: Vec<NodeId>,
}

impl Move {
    /// Returns the number of replicas that must be copied to another node.
    pub fn copies(&self) -> usize {
        let new = self.to.iter().filter(|node| !self.from.contains(node));
        new.count()
    }

    /// Returns whether the preferred leader changes.
    pub fn changes_leader(&self) -> bool {
        self.from.first() != self.to.first()
    }
}

/// Plans the fewest changes that spread replicas and leaders evenly. With `leaders_only`, no
/// replica moves.
pub fn plan_moves(image: &MetadataImage, leaders_only: bool) -> Vec<Move> {
    let mut balancer = Balancer::new(image);
    if !leaders_only {
        balancer.balance_replicas();
    }
    balancer.balance_leaders();
    balancer.moves()
}

/// The resource to balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resource {
    Replicas,
    Leaders,
}

/// The load of each node, by the index of the node.
#[derive(Clone, Debug)]
struct Load {
    total: Vec<usize>,
    by_topic: Vec<Vec<usize>>,
}

impl Load {
    fn new(topics: usize, nodes: usize) -> Self {
        Self {
            total: vec![0; nodes],
            by_topic: vec![vec![0; nodes]; topics],
        }
    }

    fn add(&mut self, topic: usize, node: usize) {
        self.total[node] += 1;
        self.by_topic[topic][node] += 1;
    }

    fn transfer(&mut self, topic: usize, from: usize, to: usize) {
        self.total[from] -= 1;
        self.by_topic[topic][from] -= 1;
        self.add(topic, to);
    }
}

/// The transfer of a replica or a leadership between two nodes.
#[derive(Clone, Copy, Debug)]
struct Step {
    partition: usize,
    from: usize,
    to: usize,
}

#[derive(Clone, Debug)]
struct Node {
    id: NodeId,
    /// The index of the rack. Each node without a rack has one of its own.
    rack: usize,
    /// Whether the node may receive more load.
    accepts_replicas: bool,
}

#[derive(Clone, Debug)]
struct PlacedPartition {
    key: PartitionKey,
    topic: usize,
    /// The indexes of the nodes. The first is the preferred leader.
    replicas: Vec<usize>,
    before: Vec<usize>,
    /// Whether a reassignment is already in progress. The replicas are then not changed.
    moves: bool,
}

/// The partitions and nodes, with their current load.
#[derive(Clone, Debug)]
struct Balancer {
    nodes: Vec<Node>,
    partitions: Vec<PlacedPartition>,
    replicas: Load,
    leaders: Load,
}

impl Balancer {
    /// Creates the balancer from the assignments of an image.
    fn new(image: &MetadataImage) -> Self {
        let mut nodes: Vec<_> = image.nodes.iter().collect();
        nodes.sort_unstable_by_key(|(id, _)| **id);
        let index: BTreeMap<NodeId, usize> = nodes.iter().map(|(id, _)| **id).zip(0..).collect();
        let nodes: Vec<_> = nodes
            .iter()
            .enumerate()
            .map(|(own, (id, known))| {
                let mut same = nodes.iter().map(|(_, other)| &other.rack);
                let first = same.position(|rack| *rack == known.rack && !rack.is_empty());
                Node {
                    id: **id,
                    rack: first.unwrap_or(own),
                    accepts_replicas: image.takes_work(**id),
                }
            })
            .collect();
        let mut topics: Vec<_> = image.topics().filter(|topic| !topic.is_hidden()).collect();
        topics.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let mut balancer = Self {
            replicas: Load::new(topics.len(), nodes.len()),
            leaders: Load::new(topics.len(), nodes.len()),
            partitions: Vec::new(),
            nodes,
        };
        for (topic, known) in topics.into_iter().enumerate() {
            for (number, assignment) in (0..).zip(known.assignments.iter()) {
                let replicas = assignment.replicas.iter();
                let replicas: Vec<_> = replicas.filter_map(|id| index.get(id).copied()).collect();
                for node in &replicas {
                    balancer.replicas.add(topic, *node);
                }
                if let Some(leader) = replicas.first() {
                    balancer.leaders.add(topic, *leader);
                }
                balancer.partitions.push(PlacedPartition {
                    key: PartitionKey {
                        topic: known.id,
                        partition: PartitionId::new(number),
                    },
                    topic,
                    before: replicas.clone(),
                    replicas,
                    moves: assignment.is_moving(),
                });
            }
        }
        balancer
    }

    /// Returns the planned changes, ordered by topic and partition. The order of followers does not
    /// count as a change.
    fn moves(&self) -> Vec<Move> {
        let ids = |nodes: &[usize]| nodes.iter().map(|node| self.nodes[*node].id).collect();
        let partitions = self.partitions.iter();
        partitions
            .map(|partition| Move {
                key: partition.key,
                from: ids(&partition.before),
                to: ids(&partition.replicas),
            })
            .filter(|planned| planned.copies() > 0 || planned.changes_leader())
            .collect()
    }

    /// Moves as few replicas as possible to spread them over racks and nodes.
    fn balance_replicas(&mut self) {
        for number in 0..self.partitions.len() {
            while let Some((from, to)) = self.better_rack(number) {
                self.transfer(Resource::Replicas, number, from, to);
            }
        }
        self.balance(Resource::Replicas);
    }

    /// Changes as few preferred leaders as possible to spread them over the nodes. No replica
    /// moves.
    fn balance_leaders(&mut self) {
        self.balance(Resource::Leaders);
        while self.balance_leaders_within_topics() {}
    }

    fn load(&self, resource: Resource) -> &Load {
        match resource {
            Resource::Replicas => &self.replicas,
            Resource::Leaders => &self.leaders,
        }
    }

    /// Transfers a replica or the preferred leadership of a partition between two nodes.
    fn transfer(&mut self, resource: Resource, number: usize, from: usize, to: usize) {
        let PlacedPartition {
            topic, replicas, ..
        } = &mut self.partitions[number];
        let place = |node| replicas.iter().position(|replica| *replica == node);
        match (resource, place(from), place(to)) {
            (Resource::Replicas, Some(old), None) => {
                replicas[old] = to;
                self.replicas.transfer(*topic, from, to);
                if old == 0 {
                    self.leaders.transfer(*topic, from, to);
                }
            }
            (Resource::Leaders, Some(0), Some(new)) => {
                replicas.swap(0, new);
                self.leaders.transfer(*topic, from, to);
            }
            _ => {}
        }
    }

    /// Returns how many replicas of a partition are in a rack.
    fn replicas_in_rack(&self, number: usize, rack: usize) -> usize {
        let replicas = self.partitions[number].replicas.iter();
        replicas
            .filter(|node| self.nodes[**node].rack == rack)
            .count()
    }

    /// Returns a replica that should move to a less crowded rack, and the least loaded node there.
    fn better_rack(&self, number: usize) -> Option<(usize, usize)> {
        let partition = &self.partitions[number];
        if partition.moves {
            return None;
        }
        let crowd = |node: usize| self.replicas_in_rack(number, self.nodes[node].rack);
        let load = |node: usize| self.replicas.total[node];
        let replicas = partition.replicas.iter().copied();
        let from = replicas.max_by_key(|node| (crowd(*node), load(*node)))?;
        let free = (0..self.nodes.len()).filter(|node| {
            self.nodes[*node].accepts_replicas && !partition.replicas.contains(node)
        });
        let to = free.min_by_key(|node| (crowd(*node), load(*node)))?;
        (crowd(to) + 1 < crowd(from)).then_some((from, to))
    }

    /// Returns whether a partition's replica or leadership may be transferred between two nodes.
    fn can_transfer(&self, resource: Resource, number: usize, from: usize, to: usize) -> bool {
        let partition = &self.partitions[number];
        let holds = partition.replicas.contains(&to);
        match resource {
            Resource::Leaders => partition.replicas.first() == Some(&from) && holds,
            Resource::Replicas => {
                let (old, new) = (self.nodes[from].rack, self.nodes[to].rack);
                let can_move = partition.replicas.contains(&from) && !holds && !partition.moves;
                can_move
                    && (old == new
                        || self.replicas_in_rack(number, new) < self.replicas_in_rack(number, old))
            }
        }
    }

    /// Returns the best partition to transfer between two nodes. Prefers the topic that is spread
    /// least evenly over these nodes. Ignores the partitions in `used`.
    fn find(&self, resource: Resource, from: usize, to: usize, used: &[Step]) -> Option<usize> {
        let by_topic = &self.load(resource).by_topic;
        let is_used = |number: usize| used.iter().any(|step| step.partition == number);
        let numbers = 0..self.partitions.len();
        let able = numbers
            .filter(|number| self.can_transfer(resource, *number, from, to) && !is_used(*number));
        able.max_by_key(|number| {
            let of_topic = &by_topic[self.partitions[*number].topic];
            (
                of_topic[from] as isize - of_topic[to] as isize,
                usize::MAX - number,
            )
        })
    }

    /// Transfers load, directly or through other nodes, as long as a node's load exceeds the load
    /// of a possible receiver by two or more.
    fn balance(&mut self, resource: Resource) {
        while let Some(path) = self.path(resource) {
            for Step {
                partition,
                from,
                to,
            } in path
            {
                self.transfer(resource, partition, from, to);
            }
        }
    }

    /// Returns the shortest path from a heavily loaded node to a node whose load is lower by two or
    /// more. Starts with the most loaded node.
    fn path(&self, resource: Resource) -> Option<Vec<Step>> {
        let load = &self.load(resource).total;
        let mut nodes: Vec<_> = (0..self.nodes.len())
            .filter(|node| self.nodes[*node].accepts_replicas)
            .collect();
        nodes.sort_by_key(|node| load[*node]);
        let least = load[*nodes.first()?];
        let sources = nodes.iter().rev().copied();
        let mut sources = sources.take_while(|node| load[*node] >= least + 2);
        sources.find_map(|source| self.path_from(resource, source, &nodes))
    }

    /// Searches for a path from `source`. `nodes` are the nodes that may receive load, the least
    /// loaded first.
    fn path_from(&self, resource: Resource, source: usize, nodes: &[usize]) -> Option<Vec<Step>> {
        let load = &self.load(resource).total;
        // The path to each visited node.
        let mut ways = BTreeMap::from([(source, Vec::new())]);
        let mut next = VecDeque::from([source]);
        while let Some(from) = next.pop_front() {
            let way = ways.get(&from).cloned().unwrap_or_default();
            for to in nodes.iter().copied() {
                if ways.contains_key(&to) {
                    continue;
                }
                // Use each partition only once per path, because `find` checks it against the state
                // before the path.
                let Some(partition) = self.find(resource, from, to, &way) else {
                    continue;
                };
                let step = Step {
                    partition,
                    from,
                    to,
                };
                let longer = [&way[..], &[step]].concat();
                if load[to] + 2 <= load[source] {
                    return Some(longer);
                }
                ways.insert(to, longer);
                next.push_back(to);
            }
        }
        None
    }

    /// Spreads the leaders of single topics without changing how many partitions each node leads.
    /// Returns whether anything changed.
    fn balance_leaders_within_topics(&mut self) -> bool {
        let mut changed = false;
        for number in 0..self.partitions.len() {
            let PlacedPartition {
                topic, replicas, ..
            } = &self.partitions[number];
            let Some(from) = replicas.first().copied() else {
                continue;
            };
            let of_topic = &self.leaders.by_topic[*topic];
            let others = replicas.iter().copied();
            let able = others.filter(|to| {
                self.nodes[*to].accepts_replicas && of_topic[*to] + 2 <= of_topic[from]
            });
            let Some(to) = able.min_by_key(|to| of_topic[*to]) else {
                continue;
            };
            if self.leaders.total[from] > self.leaders.total[to] {
                self.transfer(Resource::Leaders, number, from, to);
                changed = true;
            } else if let Some(other) = self.find_swap(*topic, to, from) {
                self.transfer(Resource::Leaders, number, from, to);
                self.transfer(Resource::Leaders, other, to, from);
                changed = true;
            }
        }
        changed
    }

    /// Returns a partition of another topic whose leadership can move in exchange, without making
    /// that topic less balanced.
    fn find_swap(&self, topic: usize, from: usize, to: usize) -> Option<usize> {
        let mut numbers = 0..self.partitions.len();
        numbers.find(|number| {
            let other = self.partitions[*number].topic;
            let of_topic = &self.leaders.by_topic[other];
            other != topic
                && of_topic[from] > of_topic[to]
                && self.can_transfer(Resource::Leaders, *number, from, to)
        })
    }
}

#[cfg(test)]
mod tests;
