//! Real Quipu brokers for the tests of your application, without compiling a broker.
//!
//! [`TestCluster`] runs each node as a process of an installed `quipu` binary: the one in the
//! variable `QUIPU`, or else the one on the `PATH`. The nodes listen on free ports of 127.0.0.1,
//! and keep their data in temporary directories. They end with the test, even if that is killed.
//!
//! The crate `quipu-testing` has the same interface, and needs no binary. `docs/test-cluster.md`
//! compares them.
#![forbid(unsafe_code)]
#![deny(missing_docs)]

mod cluster;
mod error;
mod guarded;
mod installed;
mod node;
mod port;
mod process;

pub use cluster::Cluster;
pub use error::{Error, Result};
pub use installed::InstalledNode;
// These serve `quipu-testing` and Quipu's own tests, and can change in any release.
#[doc(hidden)]
pub use guarded::GuardedChild;
#[doc(hidden)]
pub use node::{Node, Site, blocking};

/// One or more real nodes, each in a process of its own. [`Cluster`] has the methods.
pub type TestCluster = Cluster<InstalledNode>;
