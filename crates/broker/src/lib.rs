//! The broker: the metadata, partitions and client interfaces of a node.
//!
//! [`Broker`] is the entry point. It is started from a [`BrokerConfig`] and serves until it is shut
//! down, or until [`Broker::failed`] reports that the process must exit.
#![forbid(unsafe_code)]

mod access;
pub mod api;
mod cluster;
mod config;
mod coordinators;
mod core;
mod error;
mod events;
mod groups;
mod health;
mod http;
mod isolation;
mod memory;
mod metadata;
mod metrics;
mod node;
mod partitions;
mod queues;
mod quorum;
mod read_starts;
mod retention;
mod routing;
mod sampler;
mod startup;
mod statistics;
mod traffic;
mod transactions;

pub use config::{BrokerConfig, Enforcement, KeySource, Membership, OidcConfig, SecurityConfig};
pub use error::{BrokerError, NodeAddress, NodeFailure, Outcome, Reason};
pub use events::{EventLog, NodeEvent};
pub use health::described_problems;
pub use metadata::contains_credentials;
pub use node::{Addresses, Broker};
pub use quipu_transport::{
    ClusterClock,
    tls::{TlsConfig, TlsMode},
};
pub use retention::policy as retention_policy;
pub use startup::StartError;
