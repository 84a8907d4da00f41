//! The types that the replicas of a group share: entries, members, phases and messages.

pub(crate) mod members;
pub(crate) mod messages;
pub(crate) mod pending_append;
pub(crate) mod phase;
pub(crate) mod transport;
pub(crate) mod type_config;
