//! Lets other nodes confirm a data directory before its replicas run.
//!
//! A link opens only if the other node finds the revision that it remembers. A majority is enough
//! for the usual start. But the only node that knows what a copy lacks can be any member.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use quipu_model::NodeId;
use tokio::time::timeout;

use super::{
    Discovery,
    discovery::SEARCH_INTERVAL,
    inquiry::{ANSWER_TIMEOUT, ask},
};

/// Checks that the given addresses do not all lead to another cluster than that of the directory.
///
/// # Errors
/// Returns the refusal.
pub(crate) async fn check_cluster(discovery: &Discovery) -> Result<(), String> {
    let Discovery {
        node, host, seeds, ..
    } = discovery;
    let Some(own) = host.notes.provenance.cluster() else {
        return Ok(());
    };
    let (mut answers, mut result) = (FuturesUnordered::new(), Ok(()));
    for seed in seeds {
        answers.push(ask(&*node.peers.dialer, seed, ANSWER_TIMEOUT));
    }
    while let Some(answer) = answers.next().await {
        let Some(answer) = answer else { continue };
        match answer.cluster {
            Some(other) if other != own => {
                result = Err(format!(
                    "data directory {} belongs to node {} of cluster {own}, but {} belongs to another cluster, {other}: keep the directory, and mount the right one or correct --voters and --join",
                    host.data_dir.display(),
                    node.id,
                    answer.address
                ));
            }
            // An address can lead to this node.
            Some(_) if answer.node != node.id => return Ok(()),
            _ => {}
        }
    }
    result
}

/// Waits for links to all members that a copy knows. The only voter of the metadata needs nobody
/// to start, so with `is_alone` it waits for each member that answers at a given address.
pub(crate) async fn wait_for_members(discovery: &Discovery, is_alone: bool) {
    let Discovery { node, host, .. } = discovery;
    let mut learned = host
        .notes
        .provenance
        .copied_members
        .clone()
        .unwrap_or_default();
    let mut members: BTreeSet<NodeId> = learned.keys().copied().collect();
    if members.is_empty() && !is_alone {
        return;
    }
    node.node_addresses.set_learned(learned.clone());
    let mut links = node.connected_nodes.clone();
    loop {
        links.mark_unchanged();
        let answers = discovery.search(&mut learned).await;
        let removed: BTreeSet<_> = answers.iter().flat_map(|it| it.removed.clone()).collect();
        members = &members - &removed;
        let answering = answers.iter().filter(|it| is_alone && it.cluster.is_some());
        let mut missing: BTreeSet<_> = answering.map(|it| it.node).collect();
        // A node that this one rejects is itself the copy.
        missing.retain(|it| node.node_addresses.rejection(*it).is_none() && !removed.contains(it));
        missing.extend(&members);
        missing.retain(|it| !node.node_addresses.is_reachable(*it) && !host.notes.is_lost(*it));
        // Only the registration tells a removed node whether it may return.
        if missing.is_empty() || removed.contains(&node.id) {
            node.unconfirmed.send_replace(None);
            return;
        }
        let missing: Vec<_> = missing.iter().map(|it| it.get()).collect();
        let reason = format!(
            "its data directory can be a copy that lacks records, and the nodes {missing:?} have not confirmed it: start them, or start this node on its original directory"
        );
        if node.unconfirmed.send_replace(Some(reason.clone())).as_ref() != Some(&reason) {
            tracing::info!(reason, "this node waits");
        }
        let _ = timeout(SEARCH_INTERVAL, links.changed()).await;
    }
}

/// Gives the registered nodes `limit` to connect. A sole voter must also start without them.
pub(crate) async fn wait_for_learners(discovery: &Discovery, limit: Duration) {
    let Discovery { node, host, .. } = discovery;
    let mut others: Vec<_> = node.metadata.image().nodes.keys().copied().collect();
    others.retain(|it| *it != node.id && !host.notes.is_lost(*it));
    let mut links = node.connected_nodes.clone();
    let connecting = links.wait_for(|connected| others.iter().all(|it| connected.contains(it)));
    let _ = timeout(limit, connecting).await;
}
