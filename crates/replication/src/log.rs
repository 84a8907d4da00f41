//! A partition's log as the storage and the state machine of Raft.

mod log_calls;
pub(crate) mod log_store;
pub(crate) mod replica;
pub(crate) mod skips;
pub(crate) mod state_machine;
