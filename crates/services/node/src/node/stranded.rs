//! A node that restarts while the cluster metadata has no quorum. It cannot register, but it serves
//! the records that it has.

use std::time::Duration;

use quipu_metadata::{BrokerError, METADATA_KEY, QuorumLost};
use quipu_replication::Partition;

use super::Node;

/// The time in which the nodes of a cluster find each other after a start.
const START_TIME: Duration = Duration::from_secs(15);

impl Node {
    /// Returns the details if this node reaches no majority of the metadata's voters.
    pub fn lost_metadata_quorum(&self) -> Option<QuorumLost> {
        let members = self.table.replica(METADATA_KEY)?.members();
        let voters: Vec<_> = members.borrow().voters.iter().copied().collect();
        self.node_addresses.lost_quorum(&voters)
    }

    /// Returns the lost quorum that keeps this node from joining its cluster.
    pub fn stranded(&self) -> Option<QuorumLost> {
        let is_waiting = !*self.ready.borrow() && self.started.elapsed() >= START_TIME;
        is_waiting.then(|| self.lost_metadata_quorum())?
    }

    /// Explains why the node cannot join its cluster without an operator.
    pub fn obstacle(&self) -> Option<String> {
        if let Some(reason) = &*self.unconfirmed.borrow() {
            return Some(reason.clone());
        }
        // The known leader can be one from before the recovery.
        let is_led = self.metadata_leader().is_some() && self.lost_metadata_quorum().is_none();
        if *self.ready.borrow() || is_led {
            return self.stranded().map(|lost| lost.to_string());
        }
        let survivors = self.table.replica(METADATA_KEY)?.awaited_survivors();
        let Some(survivors) = survivors.filter(|it| it.len() > 1) else {
            return self.stranded().map(|lost| lost.to_string());
        };
        let ids = |all: bool| -> Vec<_> {
            let nodes = survivors
                .iter()
                .filter(|it| all || !self.node_addresses.is_reachable(**it));
            nodes.map(|it| it.get()).collect()
        };
        Some(format!(
            "the recovery needs all of the nodes {:?}, and does not reach {:?}: run the same `quipu cluster recover` on each and start it, or repeat the command with all lost nodes",
            ids(true),
            ids(false)
        ))
    }

    /// Checks that a replica may accept records. No follower would notice that a sole voter runs on
    /// an older copy, so it waits until the cluster has accepted the data directory.
    pub(crate) fn check_confirmed(&self, replica: &Partition) -> Result<(), BrokerError> {
        let is_confirmed = *self.ready.borrow() || replica.members().borrow().voters.len() != 1;
        match is_confirmed {
            true => Ok(()),
            false => Err(self.starting_error()),
        }
    }

    /// Returns whether the node answers clients. A stranded node does so only if it has applied all
    /// metadata that it has, because the rest can revoke a right.
    pub fn is_serving(&self) -> bool {
        let has_applied_all = || {
            let metadata = self.table.replica(METADATA_KEY);
            metadata.is_some_and(|it| *self.metadata.applied().borrow() >= it.end_offset())
        };
        let is_ready = *self.ready.borrow();
        is_ready || (self.stranded().is_some() && has_applied_all())
    }
}
