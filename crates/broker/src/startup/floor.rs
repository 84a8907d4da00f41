//! The steps of the startup that keep this release out of a cluster that runs below the floor.
//!
//! Until the metadata records the floor, any node can be below it or go back there, whatever the
//! data directory knows. So a start first asks the nodes that run.

mod rule;
mod survey;

use std::{collections::BTreeSet, time::Duration};

use quipu_metadata::{FLOOR_LEVEL, FLOOR_RELEASE, METADATA_KEY, RELEASE, Roster};
use quipu_model::NodeId;
use quipu_node::Node;
use quipu_proto::peer::v1::change_request::Change;
use quipu_replication::{blocking, stored_voter_sets};
use tokio::time::sleep;

use self::rule::{Knowledge, Verdict};
use super::{StartError, Startup};
use crate::feature_level::VARIABLE;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl Startup {
    /// Waits until the replicas of this node may run.
    ///
    /// # Errors
    /// Returns the refusal if a node runs below the floor. The data directories are then closed,
    /// because an older release reads them only after a clean stop.
    pub(super) async fn pass_floor(&self) -> Result<(), StartError> {
        let stores = self.stores.clone();
        let roster = blocking(self.stores.first(), move || Roster::read(&stores)).await?;
        if roster.used_level >= FLOOR_LEVEL {
            self.host.floor.set_finished(!roster.has_node_below_floor());
        } else if let Err(refusal) = self.wait_for_cluster(&roster).await {
            let stores = self.stores.clone();
            let closed = blocking(self.stores.first(), move || stores.close()).await?;
            if let Err(error) = closed {
                tracing::error!(%error, "could not close the data directory");
            }
            return Err(refusal);
        }
        self.host.floor.pass();
        Ok(())
    }

    async fn wait_for_cluster(&self, roster: &Roster) -> Result<(), StartError> {
        let Self { node, host, .. } = self;
        let log = self.stores.partition(METADATA_KEY);
        let mut voter_sets = log.map(|it| stored_voter_sets(&it)).unwrap_or_default();
        for voters in &mut voter_sets {
            voters.retain(|it| !host.notes.is_lost(*it));
        }
        let known = Knowledge {
            node: node.id,
            is_finished: !roster.has_node_below_floor(),
            voter_sets,
        };
        let others = roster.nodes.iter().filter(|(id, _)| **id != node.id);
        let mut addresses: BTreeSet<_> = others.map(|(_, it)| it.address.clone()).collect();
        addresses.extend(node.node_addresses.others().into_values());
        addresses.extend(self.bootstrap.seeds.iter().cloned());
        loop {
            let seen = survey::ask_all(&*node.peers.dialer, &addresses, roster.cluster).await;
            match rule::judge(&known, &seen) {
                Verdict::Start { is_finished } => {
                    host.floor.set_finished(is_finished);
                    node.unconfirmed.send_replace(None);
                    return Ok(());
                }
                Verdict::Refuse { address } => {
                    return Err(refusal(&format!("the node at {address}")));
                }
                Verdict::Wait { missing } => {
                    host.floor.set_finished(false);
                    report_wait(node, &missing);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Records the floor in the metadata, so that a controller of any release refuses nodes below
    /// it. The node must be registered, which makes its image current.
    ///
    /// # Errors
    /// Returns the refusal if a node has gone back below the floor without the start noticing it.
    pub(super) async fn record_floor(&self) -> Result<(), StartError> {
        let node = &self.node;
        loop {
            let image = node.metadata.image();
            if image.used_feature_level >= FLOOR_LEVEL {
                return Ok(());
            }
            if image.has_node_below_floor() && self.host.floor.has_older_peer() {
                return Err(refusal("another node"));
            }
            let change = Change::UseFeatureLevel(FLOOR_LEVEL);
            match node.controller()?.change_and_wait(change, None).await {
                Ok(()) => return Ok(()),
                Err(error) if survey::is_refusal(error.reason) => {
                    return Err(refusal("the controller"));
                }
                Err(error) => {
                    tracing::info!(%error, "could not record the feature level yet: retrying");
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

fn refusal(subject: &str) -> StartError {
    StartError::Refused(format!(
        "{subject} runs a release before {FLOOR_RELEASE}, or its cluster has not finished the upgrade to {FLOOR_RELEASE}: finish that upgrade on all nodes without {VARIABLE}, or stop all nodes and then start them with release {RELEASE}"
    ))
}

fn report_wait(node: &Node, missing: &BTreeSet<NodeId>) {
    let missing: Vec<_> = missing.iter().map(|it| it.get()).collect();
    let reason = format!(
        "its cluster has not finished the upgrade to {FLOOR_RELEASE}, so a majority of the voters must run release {RELEASE} first: start the nodes {missing:?} with it"
    );
    if node.unconfirmed.send_replace(Some(reason.clone())).as_ref() != Some(&reason) {
        tracing::info!(reason, "this node waits");
    }
}
