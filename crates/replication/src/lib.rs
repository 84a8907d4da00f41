//! Replication with one Raft group per partition, based on the storage crate. openraft is used only
//! in this crate.
//!
//! A [`Replicator`] starts the replica of a partition and returns a [`Partition`], through which
//! the broker reads and writes. The log of a partition is also its Raft log, and its segments are
//! the state, so nothing is stored twice.
#![forbid(unsafe_code)]

mod append;
mod blocking;
mod catch_up;
mod config;
mod error;
mod idle;
mod instance;
mod log;
mod membership;
mod metrics;
mod network;
mod node;
mod opaque;
mod partition;
mod producers;
mod protocol;
mod remote;
mod remote_store;
mod repair;
mod replicator;
mod runtime;
mod supervisor;

#[cfg(test)]
mod tests;

pub use append::keys::KeyWatch;
pub use blocking::blocking;
pub use error::{Acks, AppendError, Appended};
pub use node::copies::CopyLimit;
pub use node::leadership_changes::LeadershipChanges;
pub use node::timing::{Delays, PeerReport, Timing};
pub use opaque::Opaque;
pub use partition::{Partition, salvage::SalvageError};
pub use protocol::members::{
    FollowerProgress, ForcedVoters, Leadership, Members, StableMembership, stored_voter_sets,
    stored_voters,
};
pub use protocol::messages::{
    AppendRequest, AppendResponse, BadMessage, CopyRequest, CopyResponse, QuiesceRequest,
    QuiesceResponse, Request, Response, SnapshotRequest, SnapshotResponse, TransferRequest,
    TransferResponse, VoteRequest, VoteResponse,
};
pub use protocol::transport::{
    AppendResponseStream, MIN_PACED_BYTES, NoPeers, Transport, TransportError, TransportFuture,
};
pub use remote::{Eviction, OnDamage, RemoteError, RestoreMethod, SweepPlan, Verified};
pub use remote_store::RemoteStore;
pub use replicator::{Replicator, StartMode};
pub use runtime::watch::{Closed, Receiver as Watched, Sender as Watchable};
