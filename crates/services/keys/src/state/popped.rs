//! The jobs that have left the keyspace, and whose reply has not left the node.

use std::sync::Arc;

use quipu_keyspace::{Expiry, Removal, Reply, Step};

use super::room::Claim;

/// A pop with its reply. Dropping it says that the client has got the reply.
///
/// The leader has forgotten that reply. It would otherwise have to keep all later ones of the node
/// for as long as one client reads slowly.
#[derive(Debug)]
pub struct Popped {
    /// The position of the step in its call.
    pub(crate) index: usize,
    pub(crate) step: Step,
    pub(crate) reply: Reply,
    /// Set if the step cannot be undone.
    pub(crate) removal: Option<Removal>,
    pub(crate) expiries: Vec<Expiry>,
    /// The room for the pushes that return the jobs. The pops of a request share it.
    pub(crate) claim: Option<Arc<Claim>>,
}
