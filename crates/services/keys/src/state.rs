//! What a node keeps for the keyspace, beside its state machine. The other modules act on it.

pub(crate) mod audience;
pub(crate) mod client;
pub(crate) mod completer;
pub(crate) mod numbers;
pub(crate) mod popped;
pub(crate) mod replica;
pub(crate) mod room;
pub(crate) mod running;
pub(crate) mod subscriptions;
pub(crate) mod withdrawals;
