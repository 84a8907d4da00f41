//! The life of a node: its states, and the result of each command and event in each of them.
//!
//! The controller asks [`NodeState::on`] before it writes a record about a node.

use std::fmt;

/// The state of a node id in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// The node is yet to receive its share of the replicas.
    Joining,
    Active,
    /// The node leads nothing, and keeps its replicas however long it is down.
    Maintenance,
    /// The replicas of the node move to other nodes.
    Draining,
    /// A node with another data directory has asked for its place. While the node is silent, its
    /// replicas are rebuilt.
    Replaced,
    /// A forced recovery has given up its data, and partitions still list it.
    Lost,
    Removed,
}

/// A command of an operator, or an observation of the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeEvent {
    BeginMaintenance,
    EndMaintenance,
    Drain,
    CancelDrain,
    /// The node has no replicas and no vote left.
    Remove,
    DeclareLost,
    /// A node with an empty data directory names this one as its predecessor.
    Replace,
    /// The node answers with its own data directory.
    Answer,
}

/// The result of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transition {
    /// The event takes effect. The end of a state uncovers one that it had interrupted: a drain
    /// that began during a maintenance returns to that maintenance.
    Applies,
    /// The event changes nothing, and a command succeeds.
    Holds,
    /// A command fails with this remedy.
    Refused(&'static str),
}

impl NodeState {
    pub(crate) fn on(self, event: NodeEvent) -> Transition {
        use NodeEvent::{
            Answer, BeginMaintenance, CancelDrain, DeclareLost, Drain, EndMaintenance, Remove,
            Replace,
        };
        use NodeState::{Active, Draining, Joining, Lost, Maintenance, Removed, Replaced};
        use Transition::{Applies, Holds, Refused};

        match (self, event) {
            (Lost | Removed, BeginMaintenance | EndMaintenance | CancelDrain) => {
                Refused("`quipu cluster nodes` shows the new id of a machine that has rejoined")
            }
            (Lost | Removed, Drain | Remove | DeclareLost | Replace | Answer) => Holds,
            (Replaced, CancelDrain) => Refused("start it with its own disk"),
            (Joining | Active | Maintenance, Remove) => {
                Refused("move its replicas with `quipu cluster decommission`")
            }
            (Joining | Active | Maintenance, CancelDrain)
            | (Joining | Active | Maintenance | Draining, Answer)
            | (Joining | Active, EndMaintenance)
            | (Maintenance, BeginMaintenance) => Holds,
            (Joining | Active | Draining | Replaced, BeginMaintenance)
            | (Maintenance | Draining | Replaced, EndMaintenance)
            | (Draining, CancelDrain)
            | (Draining | Replaced, Remove)
            | (
                Joining | Active | Maintenance | Draining | Replaced,
                Drain | DeclareLost | Replace,
            )
            | (Replaced, Answer) => Applies,
        }
    }

    /// Returns whether the node is meant to remain a member.
    pub fn stays(self) -> bool {
        matches!(self, Self::Joining | Self::Active | Self::Maintenance)
    }

    /// Returns whether the cluster may move replicas, leaders and votes to the node.
    pub fn takes_work(self) -> bool {
        matches!(self, Self::Joining | Self::Active)
    }
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Joining => "joining",
            Self::Active => "active",
            Self::Maintenance => "in maintenance",
            Self::Draining => "draining",
            Self::Replaced => "replaced",
            Self::Lost => "lost",
            Self::Removed => "removed",
        })
    }
}
