//! The failures that a cluster survives.

use std::fmt;

use quipu_proto::v1;

/// The largest failure after which all partitions keep their records and accept new ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Survives {
    /// Some node is needed.
    NoFailure,
    /// The loss of any one node.
    AnyNode,
    /// The loss of all nodes of any one rack.
    AnyZone,
}

/// What a cluster survives at present.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Resilience {
    /// The largest failure that the cluster survives.
    pub survives: Survives,
    /// The first reasons why it does not survive more.
    pub reasons: Vec<String>,
    /// The number of partitions without a leader. A broker of 0.6 reports 0.
    pub leaderless_partitions: u32,
    /// All nodes, sorted by id.
    pub nodes: Vec<NodeVerdict>,
}

/// Whether the cluster depends on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeVerdict {
    /// The id of the node.
    pub node: u64,
    /// `joining`, `active`, `in maintenance`, `draining` or `replaced`.
    pub state: String,
    /// Why the node cannot stop now. `None` if it can.
    pub must_run: Option<String>,
    /// What the node lacks so that others can stop. `None` if it carries its part.
    pub lacks: Option<String>,
}

impl Resilience {
    /// Returns the verdict on a node, if it is a member.
    pub fn node(&self, id: u64) -> Option<&NodeVerdict> {
        self.nodes.iter().find(|it| it.node == id)
    }

    pub(super) fn decode(response: v1::Resilience) -> Self {
        let nodes = response.nodes.into_iter().map(|it| NodeVerdict {
            node: it.node_id,
            state: it.state,
            must_run: it.must_run,
            lacks: it.lacks,
        });
        let survives = match (response.survives_any_node, response.survives_any_zone) {
            (false, _) => Survives::NoFailure,
            (true, false) => Survives::AnyNode,
            (true, true) => Survives::AnyZone,
        };
        Self {
            survives,
            reasons: response.reasons,
            leaderless_partitions: response.leaderless_partitions,
            nodes: nodes.collect(),
        }
    }
}

impl fmt::Display for Survives {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoFailure => "no failure",
            Self::AnyNode => "any one node",
            Self::AnyZone => "any one zone",
        })
    }
}
