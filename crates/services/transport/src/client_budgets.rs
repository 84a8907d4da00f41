//! The list of the resources that the clients of a node share, for its status and its metrics.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use quipu_model::{Holder, budget::BudgetUse};

use crate::shares::Shares;

/// A resource whose largest holder is slowed or refused when it runs short.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientBudget {
    /// Each port has its own.
    Connections,
    Requests,
    Responses,
    /// The messages of gRPC and AMQP that have not arrived completely, and the bodies of SQS whose
    /// signatures are not verified. Each port has its own.
    Arrivals,
}

/// All shared resources of a node. Clones refer to the same list.
#[derive(Clone, Debug, Default)]
pub struct ClientBudgets(Arc<Mutex<Vec<(ClientBudget, Shares)>>>);

impl ClientBudgets {
    /// Creates the shares of a resource, and lists them.
    pub fn add(&self, kind: ClientBudget, total: usize) -> Shares {
        let shares = Shares::new(total);
        self.0.lock().push((kind, shares.clone()));
        shares
    }

    /// Returns the use of the fullest budget of each kind.
    pub fn fullest(&self) -> BTreeMap<ClientBudget, BudgetUse<Holder>> {
        let listed = self.0.lock();
        let mut uses = Vec::from_iter(listed.iter().map(|(kind, it)| (*kind, it.usage())));
        uses.sort_by(|a, b| a.1.ratio().total_cmp(&b.1.ratio()));
        uses.into_iter().collect()
    }
}
