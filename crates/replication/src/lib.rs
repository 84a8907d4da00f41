//! Replication with one Raft group per partition, based on the storage crate. openraft is used only
//! in this crate.
//!
//! A [`Replicator`] starts the replica of a partition and returns a [`Partition`], through which
//! the broker reads and writes. The log of a partition is also its Raft log, and its segments are
//! the state, so nothing is stored twice.
#![forbid(unsafe_code)]

mod abstention;
mod append;
mod batch_sequence;
mod blocking;
mod catch_up;
mod catch_up_source;
mod checkpoints;
mod commit_news;
mod completions;
mod config;
mod confirmed_end;
mod conflicts;
mod error;
mod factory;
mod failover;
mod first_election;
mod first_entry;
mod forced_voters;
mod gaps;
mod in_sync;
mod leadership_changes;
mod lifecycle;
mod load;
mod log_calls;
mod log_store;
mod member_changes;
mod members;
mod messages;
mod metrics;
mod mirrored;
mod network;
mod node_replicas;
mod node_status;
mod opaque;
mod partition;
mod pending_append;
mod phase;
mod producer_locks;
mod quiescence;
mod quorum;
mod raft_handle;
mod raft_messages;
mod raft_view;
mod read_committed;
mod receive;
mod rejoin;
mod remote;
mod remote_store;
mod repair;
mod replica;
mod replicator;
mod retention;
mod returns;
mod rounds;
mod runtime;
mod sequencer;
mod sleep;
mod state_machine;
mod succession;
mod supervisor;
mod timing;
mod transactions;
mod transfer;
mod transport;
mod trims;
mod turns;
mod type_config;
mod usage;
mod wakes;

#[cfg(test)]
mod tests;

pub use blocking::blocking;
pub use error::{Acks, AppendError, Appended};
pub use leadership_changes::LeadershipChanges;
pub use members::{
    FollowerProgress, ForcedVoters, Leadership, Members, StableMembership, stored_voter_sets,
    stored_voters,
};
pub use messages::{
    AppendRequest, AppendResponse, BadMessage, CopyRequest, CopyResponse, QuiesceRequest,
    QuiesceResponse, Request, Response, SnapshotRequest, SnapshotResponse, TransferRequest,
    TransferResponse, VoteRequest, VoteResponse,
};
pub use opaque::Opaque;
pub use partition::Partition;
pub use remote::{Eviction, OnDamage, RemoteError, RestoreMethod, SweepPlan, Verified};
pub use remote_store::RemoteStore;
pub use replicator::{Replicator, StartMode};
pub use runtime::watch::{Closed, Receiver as Watched, Sender as Watchable};
pub use timing::{Delays, PeerReport, Timing};
pub use transport::{
    AppendResponseStream, MIN_PACED_BYTES, NoPeers, Transport, TransportError, TransportFuture,
};
