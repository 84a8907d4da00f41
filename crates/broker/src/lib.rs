//! The broker: it assembles and starts a node, and offers it to the servers of client protocols.
//!
//! [`Broker`] is the entry point. It is started from a [`BrokerConfig`] and serves until it is shut
//! down, or until [`Broker::failed`] reports that the process must exit.
#![forbid(unsafe_code)]

mod access;
pub mod api;
pub mod assembly;
mod cluster;
mod config;
mod directories;
mod directory_notes;
mod failure;
mod feature_level;
mod http;
mod identity;
pub mod mirror;
mod node;
mod owner_metrics;
mod owners;
mod readers;
mod recovery;
mod rejoin;
mod retention;
mod schema_import;
mod startup;
mod upkeep;

pub use config::{
    BrokerConfig, Enforcement, KeySource, ListenerConfig, Membership, OidcConfig, SecurityConfig,
};
pub use failure::NodeFailure;
pub use node::{Addresses, Broker};
pub use quipu_bucket::SecretsKey;
pub use quipu_health::{EventLog, NodeEvent};
pub use quipu_metadata::{BrokerError, NodeAddress, Outcome, Reason, contains_credentials};
pub use quipu_transport::{
    ClusterClock, ListenerProtocol,
    tls::{TlsConfig, TlsMode},
};
pub use recovery::{Loss, Recovery, RecoveryError};
pub use rejoin::resolve_identity;
pub use retention::policy as retention_policy;
pub use startup::StartError;
