//! The state of an initial voter's search for an existing cluster.

use std::sync::{
    OnceLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use quipu_model::NodeId;
use uuid::Uuid;

/// The part of the search that requests of other nodes read and change.
#[derive(Debug, Default)]
pub(crate) struct Search {
    caller: OnceLock<(NodeId, Uuid)>,
    has_found_none: AtomicBool,
}

impl Search {
    /// Records that a member of a cluster expects this node at its address.
    pub(super) fn note_caller(&self, node: NodeId, cluster: Uuid) {
        self.caller.get_or_init(|| (node, cluster));
    }

    pub(super) fn caller(&self) -> Option<(NodeId, Uuid)> {
        self.caller.get().copied()
    }

    /// Returns whether this node cannot rule out yet that its cluster exists without it.
    pub(super) fn is_open(&self) -> bool {
        !self.has_found_none.load(Relaxed)
    }

    pub(super) fn set_open(&self, is_open: bool) {
        self.has_found_none.store(!is_open, Relaxed);
    }
}
