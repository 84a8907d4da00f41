//! A list of problems. Partitions with the same problem share an entry.

use std::collections::{BTreeMap, BTreeSet};

use quipu_model::{NodeId, PartitionId};

use super::report::{HealthProblem, ProblemKind};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Problem {
    kind: ProblemKind,
    /// `None` if the problem does not belong to a node.
    node: Option<NodeId>,
    /// Empty if the problem affects the node itself.
    topic: String,
    message: String,
    waits_for: Vec<NodeId>,
}

/// Problems with the affected partitions. The problems of nodes come first.
#[derive(Clone, Debug, Default)]
pub struct Problems(BTreeMap<Problem, BTreeSet<PartitionId>>);

impl Problems {
    /// Adds a problem of a node.
    pub(super) fn add_node(&mut self, kind: ProblemKind, node: NodeId, message: String) {
        let (node, topic) = (Some(node), String::new());
        let problem = Problem {
            kind,
            node,
            topic,
            message,
            waits_for: Vec::new(),
        };
        self.0.entry(problem).or_default();
    }

    /// Adds a problem of a partition, or of its replica on `node`.
    pub(super) fn add_partition(
        &mut self,
        kind: ProblemKind,
        node: Option<NodeId>,
        (topic, partition): (&str, PartitionId),
        message: String,
    ) {
        let problem = Problem {
            kind,
            node,
            topic: topic.to_owned(),
            message,
            waits_for: Vec::new(),
        };
        self.0.entry(problem).or_default().insert(partition);
    }

    /// Adds a problem with all its partitions.
    pub(super) fn add(&mut self, reported: HealthProblem) {
        let problem = Problem {
            kind: reported.kind,
            node: reported.node,
            topic: reported.topic,
            message: reported.message,
            waits_for: reported.waits_for,
        };
        let partitions = self.0.entry(problem).or_default();
        partitions.extend(reported.partitions);
    }

    /// Returns the number of partitions with a problem of this kind.
    pub(super) fn partitions(&self, kind: ProblemKind) -> usize {
        let of_kind = self.0.iter().filter(|(problem, _)| problem.kind == kind);
        let places = of_kind.flat_map(|(problem, partitions)| {
            let topic = problem.topic.as_str();
            partitions.iter().map(move |partition| (topic, *partition))
        });
        places.collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of nodes with a problem of this kind.
    pub(super) fn nodes(&self, kind: ProblemKind) -> usize {
        let of_kind = self.0.keys().filter(|problem| problem.kind == kind);
        let nodes = of_kind.map(|problem| problem.node);
        nodes.collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of entries.
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }
}

impl From<Problems> for Vec<HealthProblem> {
    fn from(problems: Problems) -> Self {
        let problems = problems.0.into_iter();
        let problems = problems.map(|(problem, partitions)| HealthProblem {
            kind: problem.kind,
            node: problem.node,
            topic: problem.topic,
            partitions: partitions.into_iter().collect(),
            message: problem.message,
            waits_for: problem.waits_for,
        });
        // The problems of nodes often explain those of partitions.
        let (of_nodes, of_partitions): (Vec<_>, Vec<_>) =
            problems.partition(|problem| problem.topic.is_empty());
        [of_nodes, of_partitions].concat()
    }
}
