//! The network layer of a node: listeners, TLS, connection limits, and the links between brokers.
//!
//! [`GrpcServer`] accepts the connections of clients and of other nodes. [`peer::PeerLinks`]
//! connects to other nodes and carries the messages of all Raft groups. The links also compare the
//! clocks of the nodes ([`ClusterClock`]).
//!
//! Every port sets up its connections with an [`Acceptor`], and a [`Connector`] opens those to
//! other nodes. On a secure node, both use the certificates and limits of [`TransportSecurity`].
#![forbid(unsafe_code)]

mod acceptor;
mod arrivals;
mod audit;
mod client_budgets;
mod clock;
mod company;
mod connection_slots;
mod connections;
mod connector;
mod cutoff;
mod grpc_server;
mod guard;
mod http1;
mod http2;
mod listener;
mod log_limit;
mod name_lookups;
pub mod peer;
mod pending;
mod progress;
mod protocol;
mod security;
mod shares;
mod socket;
mod status;
mod stream;
#[cfg(test)]
mod tests;
pub mod tls;

pub use acceptor::Acceptor;
pub use arrivals::{ArrivalLimits, ArrivalPermit, MAX_MESSAGE_BYTES};
pub use client_budgets::{ClientBudget, ClientBudgets};
pub use clock::{ClockProblem, ClusterClock};
pub use company::wait_for_company;
pub use connection_slots::{ConnectionSlot, ConnectionSlots};
pub use connections::ConnectionPermit;
pub use connector::Connector;
pub use grpc_server::{GrpcLimits, GrpcServer, GrpcService, MAX_ADMIN_MESSAGE_BYTES};
pub use http1::{BodyError, HttpAnswer, HttpHandler, read_body, serve_http};
pub use listener::{Listener, accept, bind};
pub use log_limit::LogLimit;
pub use pending::PendingConnection;
pub use progress::Progress;
pub use protocol::ListenerProtocol;
pub use security::{ListenerCertificate, SecuritySettings, TransportSecurity};
pub use shares::{HolderShare, Lease, Shares};
pub use status::{error_status, status_error, unauthenticated};
pub use stream::Stream;
pub use tls::Alpn;
