//! Registration of this node with the cluster, and membership of the metadata group.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, Controller, ControllerChannel, Metadata, Reason, target_voters};
use quipu_model::{Backoff, NodeId, Offset};
use quipu_node::{NodeAddresses, is_nearly_caught_up};
use quipu_proto::peer::v1::{ChangeRequest, DeclareLost, RegisterNode, change_request::Change};
use quipu_replication::{AppendError, Partition};
use tokio::time::Instant;
use uuid::Uuid;

/// Registers this node with the cluster.
#[derive(Debug)]
pub(crate) struct Registration {
    pub(crate) node: RegisterNode,
    /// The cluster that the data directory names. After a crash, the image can lack it.
    pub(crate) cluster_id: Option<Uuid>,
    /// Additional addresses to ask while this node does not know the controller.
    pub(crate) seeds: Vec<String>,
    pub(crate) node_addresses: Arc<NodeAddresses>,
    pub(crate) controller_channel: Arc<dyn ControllerChannel>,
}

impl Registration {
    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Self::MAX_BACKOFF);
    const MAX_BACKOFF: Duration = Duration::from_secs(2);
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// Registers this node and retries until it succeeds. Returns the metadata offset of the
    /// registration.
    ///
    /// # Errors
    /// Returns an error if the cluster rejects the node permanently.
    pub(crate) async fn register(
        &self,
        controller: &Controller,
        metadata: &Metadata,
    ) -> Result<Offset, BrokerError> {
        let mut failures = 0;
        loop {
            let mut tried = Err(no_leader_error());
            if controller.knows_leader() {
                let register = Change::RegisterNode(self.node.clone());
                tried = controller.change(register).await;
            }
            // This node's information about the controller may be outdated.
            let tried = match tried {
                Err(error) if error.reason.is_retryable() => {
                    self.register_with_seeds(metadata, error).await
                }
                tried => tried.map(|changed| changed.offset),
            };
            match tried {
                Err(error) if error.reason.is_retryable() => {
                    tracing::info!(%error, "could not register this node with the cluster yet: retrying");
                }
                tried => return tried,
            }
            failures += 1;
            tokio::time::sleep(Self::BACKOFF.after(failures)).await;
        }
    }

    /// Removes the nodes that a forced recovery has named, unless the metadata shows them as
    /// removed. Retries until it succeeds, because the other survivors may still have to register.
    pub(crate) async fn declare_lost(
        lost: &BTreeSet<NodeId>,
        controller: &Controller,
        metadata: &Metadata,
    ) {
        while !lost
            .iter()
            .all(|it| metadata.image().is_removed_for_good(*it))
        {
            let nodes = lost.iter().map(|node| node.get()).collect();
            let declaring =
                controller.change_and_wait(Change::DeclareLost(DeclareLost { nodes }), None);
            let Err(error) = declaring.await else { return };
            tracing::info!(%error, "could not remove the lost nodes yet: retrying");
            tokio::time::sleep(Self::MAX_BACKOFF).await;
        }
    }

    /// Returns whether any node reports that this one was removed. Nodes that return after a forced
    /// recovery still accept each other.
    pub(crate) async fn was_removed(&self, metadata: &Metadata) -> bool {
        for seed in self.all_seeds() {
            let result = self.register_at(&seed, metadata).await;
            if result.is_err_and(|error| error.reason == Reason::NodeRemoved) {
                return true;
            }
        }
        false
    }

    fn all_seeds(&self) -> BTreeSet<String> {
        let known = self.node_addresses.others().into_values();
        // This node can have the former address of another one, and would wait for itself.
        known
            .chain(self.seeds.iter().cloned())
            .filter(|it| *it != self.node.address)
            .collect()
    }

    /// Asks the known nodes and the seeds to register this node.
    ///
    /// # Errors
    /// Returns the last error, or `last` if there is no address to ask.
    async fn register_with_seeds(
        &self,
        metadata: &Metadata,
        mut last: BrokerError,
    ) -> Result<Offset, BrokerError> {
        for seed in self.all_seeds() {
            match self.register_at(&seed, metadata).await {
                Err(error) if error.reason.is_retryable() => last = error,
                result => return result,
            }
        }
        Err(last)
    }

    async fn register_at(&self, address: &str, metadata: &Metadata) -> Result<Offset, BrokerError> {
        let cluster_id = metadata.image().cluster_id.or(self.cluster_id);
        let request = ChangeRequest {
            cluster_id: cluster_id
                .map_or_else(Vec::new, |id| id.as_bytes().to_vec())
                .into(),
            hops: 1,
            principal: String::new(),
            change: Some(Change::RegisterNode(self.node.clone())),
        };
        let deadline = Instant::now() + Self::TIMEOUT;
        let response = self
            .controller_channel
            .send_change(address, request, deadline)
            .await?;
        response
            .error
            .map_or(Ok(Offset::new(response.offset)), |error| Err(error.into()))
    }
}

fn no_leader_error() -> BrokerError {
    BrokerError::new(
        Reason::NotLeader,
        "the leader of the cluster metadata is not known yet",
    )
}

/// The members of the metadata group. Its leader keeps them up to date.
#[derive(Debug)]
pub(crate) struct MetadataMembers {
    pub(crate) node: NodeId,
    pub(crate) partition: Partition,
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) node_addresses: Arc<NodeAddresses>,
}

impl MetadataMembers {
    const TIMEOUT: Duration = Duration::from_secs(10);

    /// If this node leads the metadata group, adds every registered node and removes every removed
    /// node. Changes the voters to those that [`target_voters`] selects.
    ///
    /// # Errors
    /// Returns an error if the group did not accept a change in time. The caller retries it.
    pub(crate) async fn reconcile(&self) -> Result<(), AppendError> {
        let leadership = *self.partition.leadership().borrow();
        if leadership.leader != Some(self.node) || !leadership.ready {
            return Ok(());
        }
        // An older image can lack the removal of a node that would become a voter.
        if *self.metadata.applied().borrow() < *self.partition.high_watermark().borrow() {
            return Ok(());
        }
        let image = self.metadata.image();
        let members = self.partition.members().borrow().clone();
        // Any change ends a forced recovery, and a new learner would leave all survivors as voters.
        let is_forced = self.partition.voter_sets().len() > 2;
        for node in image.nodes.keys().filter(|_| !is_forced) {
            if !members.voters.contains(node) && !members.learners.contains(node) {
                self.partition.add_learner(*node, Self::TIMEOUT).await?;
            }
        }
        for node in &members.learners {
            if image.removed_nodes.contains(node) {
                self.partition.remove_learner(*node, Self::TIMEOUT).await?;
            }
        }
        let (sets, progress) = (self.partition.voter_sets(), self.partition.progress());
        let is_fit = |node: NodeId| {
            let mut own = progress
                .iter()
                .filter(|it| it.node == node && it.matched.is_some());
            node == self.node
                || (self.node_addresses.is_reachable(node) && own.any(is_nearly_caught_up))
        };
        let target = target_voters(&image, &sets, is_fit);
        if sets.iter().all(|set| *set == target) {
            return Ok(());
        }
        // A leader that removed itself would leave the group without one until an election.
        let staying = target
            .iter()
            .find(|it| members.voters.contains(it) && is_fit(**it));
        if let Some(next) = staying.filter(|_| !target.contains(&self.node)) {
            return self.partition.transfer_leader(*next, Self::TIMEOUT).await;
        }
        self.partition
            .change_voters(&Vec::from_iter(target), Self::TIMEOUT)
            .await
    }
}
