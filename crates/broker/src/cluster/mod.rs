//! Cluster membership: joining and leaving the cluster, and moving replicas between nodes.

mod bootstrap;
pub(crate) mod confirmation;
mod controller_channel;
mod discovery;
mod host;
pub(crate) mod inquiry;
mod leadership_listener;
mod links;
mod membership;
mod reassignment;
mod removal;
mod revisions;
mod routes;
mod search;
mod verification;

pub(crate) use bootstrap::Founder;
pub(crate) use controller_channel::{ControllerService, GrpcControllerChannel};
pub(crate) use discovery::Discovery;
pub(crate) use host::NodeHost;
pub(crate) use leadership_listener::LeadershipListener;
pub(crate) use links::set_peers;
pub(crate) use membership::{MetadataMembers, Registration};
pub(crate) use reassignment::ReassignmentController;
pub(crate) use removal::RemovalWatcher;
pub(crate) use revisions::{older_copy_error, renew_revisions, stop_older_copies};
pub(crate) use routes::{follow_cluster_nodes, forget_unknown_partitions};
pub(crate) use search::Search;
pub(crate) use verification::Verifications;
