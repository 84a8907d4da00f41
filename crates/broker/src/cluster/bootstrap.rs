//! The first start of the initial voters of a cluster.

use std::{collections::HashSet, time::Duration};

use quipu_metadata::majority;
use quipu_model::NodeId;
use tokio::sync::watch;

use super::NodeHost;

/// The interval between log messages while the node waits for the other voters.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The result of waiting for the other voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BootstrapOutcome {
    /// The metadata group may be created.
    Ready,
    /// Another node knows this node id with a different data directory.
    Refused(String),
}

/// Waits until enough of the other `voters` know this node: every majority must include at least
/// one voter that does.
///
/// A node with an empty data directory may be new, or it may be a former voter that lost its data.
/// In the second case, every majority that it voted in includes a node that knows its old directory
/// id. That node rejects the new directory, so the former voter cannot contradict its earlier
/// votes.
pub(crate) async fn wait_for_bootstrap(host: &NodeHost, voters: &[NodeId]) -> BootstrapOutcome {
    let needed = voters.len() - majority(voters.len()) + 1;
    let others: HashSet<NodeId> = voters.iter().copied().filter(|n| *n != host.node).collect();
    let needed = needed.min(others.len());
    let (mut connected_nodes, mut refusal) =
        (host.connected_nodes.subscribe(), host.refusal.subscribe());
    loop {
        let enough = |connected_nodes: &HashSet<NodeId>| {
            connected_nodes.intersection(&others).count() >= needed
        };
        tokio::select! {
            biased;
            reason = wait_for_refusal(&mut refusal) => return BootstrapOutcome::Refused(reason),
            ready = connected_nodes.wait_for(enough) => if ready.is_ok() { return BootstrapOutcome::Ready },
            () = tokio::time::sleep(LOG_INTERVAL) => {}
        }
        let missing: Vec<_> = others
            .difference(&connected_nodes.borrow())
            .map(|node| node.get())
            .collect();
        tracing::info!(
            missing_nodes = ?missing,
            needed,
            "the cluster's first start waits for other voters"
        );
    }
}

async fn wait_for_refusal(refusal: &mut watch::Receiver<Option<String>>) -> String {
    match refusal
        .wait_for(Option::is_some)
        .await
        .map(|reason| reason.clone())
    {
        Ok(Some(reason)) => reason,
        // The sender lives as long as the host.
        _ => std::future::pending().await,
    }
}
