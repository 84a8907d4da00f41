//! The state that all replicas on a node share, such as its load and its measured delays.

pub(crate) mod checkpoints;
pub(crate) mod completions;
pub(crate) mod copies;
mod flapping;
pub(crate) mod leadership_changes;
pub(crate) mod load;
pub(crate) mod node_status;
pub(crate) mod timing;
