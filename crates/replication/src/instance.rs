//! The Raft instance of a replica: its start, its reported state and its end.

pub(crate) mod factory;
pub(crate) mod first_entry;
pub(crate) mod lifecycle;
pub(crate) mod raft_handle;
pub(crate) mod raft_view;
pub(crate) mod rounds;
mod succession;
