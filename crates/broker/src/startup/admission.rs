//! The steps of the startup in which other nodes can refuse the data directory.

use std::{sync::Arc, time::Duration};

use quipu_metadata::METADATA_KEY;
use quipu_replication::{blocking, stored_voters};
use tokio::time::sleep_until;

use super::{StartError, Startup};
use crate::{
    cluster::{Founder, confirmation},
    failure::NodeFailure,
};

/// The time in which the members of a cluster connect to an address that answers again.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between two attempts of a link.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

impl Startup {
    /// Returns whether the node needs no other one to start. If its directory is an older copy, the
    /// cluster can have members that it does not know, and only they can stop it.
    pub(super) fn is_only_voter(&self) -> bool {
        self.bootstrap.is_single_node()
            || self.stores.partition(METADATA_KEY).is_some_and(|log| {
                let voters = stored_voters(&log).into_iter();
                voters
                    .filter(|it| !self.host.notes.is_lost(*it))
                    .eq([self.node.id])
            })
    }

    /// Runs a step until another node recognizes the directory as an older copy.
    pub(super) async fn unless_refused(
        &self,
        step: impl Future<Output = Result<(), String>>,
    ) -> Result<(), StartError> {
        let mut failure = self.failure.subscribe();
        let failed = async { failure.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            biased;
            Some(NodeFailure::Start(reason)) = failed => Err(StartError::Refused(reason)),
            result = step => result.map_err(StartError::Refused),
        }
    }

    /// Waits until the node may start its replica of the metadata.
    pub(super) async fn wait_for_admission(&self, is_alone: bool) -> Result<(), String> {
        if !self.host.forming_with().is_empty() {
            return self.wait_for_voters().await;
        }
        let discovery = self.discovery();
        confirmation::check_cluster(&discovery).await?;
        confirmation::wait_for_members(&discovery, is_alone).await;
        let is_copy = self.host.notes.provenance.copied_members.is_some();
        if is_alone && self.bootstrap.rejoin {
            sleep_until(self.node.started + RECONNECT_TIMEOUT).await;
        } else if is_alone && is_copy {
            sleep_until(self.node.started + RECONNECT_INTERVAL).await;
        }
        if is_copy {
            self.replicator.started_on_copy();
            self.store_identity().await.map_err(|it| it.to_string())?;
            self.links.exchange_hellos();
        }
        Ok(())
    }

    async fn wait_for_voters(&self) -> Result<(), String> {
        let (rejoin, is_single) = (self.bootstrap.rejoin, self.bootstrap.is_single_node());
        let founder = Founder {
            node: &self.node,
            host: &self.host,
            voters: &self.bootstrap.voters,
            seeds: self.bootstrap.seeds.iter().cloned().collect(),
            patience: match (rejoin, is_single) {
                (true, _) => RECONNECT_TIMEOUT,
                // Each member has three links to each voter, and one attempt stops them all.
                (false, false) => RECONNECT_INTERVAL / 2,
                (false, true) => Duration::ZERO,
            },
        };
        founder.wait().await.map_err(|reason| match rejoin {
            true => format!(
                "no ready node has answered --rejoin: name one in --join, or start this node again when the others are ready ({reason})"
            ),
            false => reason,
        })
    }

    pub(super) async fn wait_for_learners(&self) -> Result<(), String> {
        confirmation::wait_for_learners(&self.discovery(), RECONNECT_TIMEOUT).await;
        Ok(())
    }

    pub(super) async fn store_identity(&self) -> Result<(), StartError> {
        let host = Arc::clone(&self.host);
        if let Some(cluster) = host.cluster_id() {
            let bind = move || host.notes.provenance.bind(&host.store, host.node, cluster);
            blocking(self.stores.first(), bind).await?;
        }
        Ok(())
    }
}
