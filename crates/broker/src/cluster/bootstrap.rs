//! The first start of the initial voters of a cluster.
//!
//! A node with an empty data directory may be new, or it may be a former voter that lost its data.
//! Two rules tell them apart:
//!
//! - Every majority of the initial voters must include one that has accepted this directory. Such a
//!   node rejects a second directory, so a former voter cannot contradict its earlier votes.
//! - No node may know a cluster that these voters do not know. The votes move, so a cluster can
//!   outlive the disks of all its initial voters.

use std::{collections::BTreeSet, time::Duration};

use quipu_metadata::{NodeAddress, majority};
use quipu_model::NodeId;
use quipu_node::Node;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use super::{
    NodeHost,
    inquiry::{Answer, ask_all},
};

/// The interval between log messages while the node waits for the other voters.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// A member that accepts the connection must not be missed because it is slow.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A cluster that the other voters have just formed looks foreign until they have answered.
const ROUNDS_BEFORE_REFUSAL: u32 = 3;

/// An initial voter with an empty data directory.
#[derive(Debug)]
pub(crate) struct Founder<'a> {
    pub(crate) node: &'a Node,
    pub(crate) host: &'a NodeHost,
    pub(crate) voters: &'a [NodeAddress],
    pub(crate) seeds: BTreeSet<String>,
    /// The time after the start in which members without a known address can connect.
    pub(crate) patience: Duration,
}

impl Founder<'_> {
    /// Waits until the node may create its replica of the metadata.
    ///
    /// # Errors
    /// Returns the refusal if the cluster exists and does not accept this directory.
    pub(crate) async fn wait(&self) -> Result<(), String> {
        let mut refusal = self.host.refusal.subscribe();
        let refused = async { refusal.wait_for(Option::is_some).await.ok()?.clone() };
        tokio::select! {
            biased;
            Some(reason) = refused => Err(reason),
            searched = self.search() => searched,
        }
    }

    async fn search(&self) -> Result<(), String> {
        let (node, count) = (self.node, self.voters.len());
        let needed = (count - majority(count) + 1).min(count - 1);
        let (mut links, mut logged, mut objections) =
            (node.connected_nodes.clone(), Instant::now(), 0);
        loop {
            links.mark_unchanged();
            let answers = ask_all(&*node.peers.dialer, &self.seeds, ANSWER_TIMEOUT).await;
            let member = self.foreign_member(&answers);
            objections = if member.is_some() { objections + 1 } else { 0 };
            if let Some((member, cluster)) = member.filter(|_| objections >= ROUNDS_BEFORE_REFUSAL)
            {
                return Err(format!(
                    "the data directory is empty, but node {member} is a member of cluster {cluster}, so this node forms no new one: mount its disk; if that is lost, start with --rejoin and with the addresses of running members in --join; for a separate cluster, use other addresses"
                ));
            }
            let (linked, unlinked): (Vec<_>, Vec<_>) = answers
                .iter()
                .filter(|it| self.is_other_voter(it))
                .partition(|it| node.node_addresses.is_reachable(it.node));
            // A voter that has the cluster can still reject this directory.
            let is_open = member.is_some()
                || unlinked.iter().any(|it| it.cluster.is_some())
                || node.started.elapsed() < self.patience;
            self.host.search.set_open(is_open);
            if !is_open && linked.iter().filter(|it| !it.is_searching).count() >= needed {
                return Ok(());
            }
            if logged.elapsed() >= LOG_INTERVAL {
                logged = Instant::now();
                let mut missing: Vec<_> = self.voters.iter().map(|it| it.id.get()).collect();
                missing.retain(|id| {
                    *id != node.id.get() && linked.iter().all(|it| it.node.get() != *id)
                });
                tracing::info!(missing_nodes = ?missing, needed, "the cluster's first start waits for other voters");
            }
            let is_near = member.is_none() && linked.len() >= needed;
            let pause = if is_near {
                POLL_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            let _ = timeout(pause, links.changed()).await;
        }
    }

    fn is_other_voter(&self, answer: &Answer) -> bool {
        let is_listed = |it: &NodeAddress| it.id == answer.node && it.address == answer.address;
        answer.node != self.node.id && self.voters.iter().any(is_listed)
    }

    /// Returns a node of a cluster that none of the initial voters knows.
    fn foreign_member(&self, answers: &[Answer]) -> Option<(NodeId, Uuid)> {
        let is_known = |cluster| {
            answers
                .iter()
                .any(|it| it.cluster == Some(cluster) && self.is_other_voter(it))
        };
        let members = answers.iter().filter_map(|it| Some((it.node, it.cluster?)));
        members
            .chain(self.host.search.caller())
            .find(|it| !is_known(it.1))
    }
}
