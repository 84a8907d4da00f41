//! Recognizes nodes that were started on an older copy of their data directory.
//!
//! Such a node does not know what it has acknowledged since the copy was made. It could vote twice
//! in a term, or elect a leader that lacks acknowledged records. Its directory id is correct, so
//! nodes also remember the newest revision of each other's directory (see
//! [`quipu_storage::Revisions`]).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use quipu_metadata::{METADATA_KEY, directory_mismatch_error};
use quipu_model::{NodeId, PartitionKey};
use quipu_node::Node;
use quipu_proto::peer::v1::{self, CheckRevisionRequest, controller_client::ControllerClient};
use quipu_replication::blocking;
use quipu_storage::{Revision, Store, Stores};
use quipu_transport::peer::{NodeIdentity, PeerLinks, Rejection};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};

/// The interval at which a running node enters a new revision. A copy of its directory is
/// recognized once the other nodes remember a revision that is newer than the copy.
const REVISION_INTERVAL: Duration = Duration::from_secs(10 * 60);
const GROWTH_POLL: Duration = Duration::from_millis(500);
const NOTICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the error for a node that was started on an older copy of its data directory.
pub(crate) fn older_copy_error(node: NodeId) -> String {
    format!(
        "node {node} was started on an older copy of its data directory, which lacks votes and records that the node has acknowledged since: with it, the cluster could lose acknowledged records; bring back the latest directory; only if it is lost, keep this copy and start on a new directory with --rejoin, or add a new node and run `quipu cluster decommission {node}`"
    )
}

/// What this node knows about the data directory of another node.
#[derive(Debug)]
pub(super) struct DirectoryCheck {
    pub(super) store: Arc<Store>,
    /// The directory id in the cluster metadata.
    pub(super) registered: Option<[u8; 16]>,
    pub(super) is_initial_voter: bool,
}

impl DirectoryCheck {
    /// Checks that a peer uses its known data directory, and not an older copy. Blocks.
    ///
    /// This node durably stores the peer's newest revision before it communicates with the peer. If
    /// the image lacks the peer, this node also stores the first directory id that the peer
    /// presents. From then on, the cluster relies on the peer's votes and acknowledgements. Another
    /// directory or an older copy would lack them.
    fn run(&self, peer: &NodeIdentity) -> Result<(), Rejection> {
        let directory_id = match self.registered {
            Some(registered) => registered,
            // A leader has accepted this directory. The first one that this node saw can have been
            // an empty one, which must not keep the member out.
            None if peer.cluster_id.is_some() && !self.is_initial_voter => peer.directory_id,
            // Either the node is new, or this node has just started and does not know the
            // registered nodes yet.
            None => {
                let first = self.store.register_peer(peer.node, peer.directory_id);
                first.map_err(|error| error.to_string())?
            }
        };
        if directory_id != peer.directory_id {
            return Err(directory_mismatch_error(peer.node).message.into());
        }
        let Some(revisions) = &peer.revisions else {
            return Ok(());
        };
        let checked = self
            .store
            .check_peer_revisions(peer.node, directory_id, revisions);
        match checked.map_err(|error| error.to_string())? {
            None => Ok(()),
            missing_revision => Err(Rejection {
                reason: older_copy_error(peer.node),
                missing_revision,
            }),
        }
    }

    /// Runs the check without blocking the runtime.
    pub(super) async fn spawn(self, peer: NodeIdentity) -> Result<(), Rejection> {
        let store = Arc::clone(&self.store);
        let checked = blocking(&store, move || self.run(&peer)).await;
        checked.unwrap_or_else(|error| Err(error.to_string().into()))
    }
}

/// A node whose data directory lacks a revision.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OlderCopy {
    pub(super) node: NodeId,
    pub(super) directory_id: [u8; 16],
    pub(super) missing: Revision,
}

/// Sends each rejection to its node. A copy that is older than all other members opens no link that
/// they could refuse, and would continue as a cluster of its own. A failed link repeats the notice.
pub(crate) async fn stop_older_copies(
    node: Arc<Node>,
    mut found: watch::Receiver<Option<OlderCopy>>,
) {
    while found.changed().await.is_ok() {
        let Some(copy) = *found.borrow_and_update() else {
            continue;
        };
        let address = node.node_addresses.address_or_empty(copy.node).address;
        let deadline = Instant::now() + NOTICE_TIMEOUT;
        if let Ok(channel) = node.peers.dialer.dial(&address, deadline).await {
            let Revision { number, id } = copy.missing;
            let request = CheckRevisionRequest {
                node_id: node.id.get(),
                directory_id: copy.directory_id.to_vec().into(),
                revision: Some(v1::Revision { number, id }),
            };
            let _ = timeout_at(
                deadline,
                ControllerClient::new(channel).check_revision(request),
            )
            .await;
        }
    }
}

/// Starts a new revision periodically and announces it to the other nodes.
pub(crate) async fn renew_revisions(node: Arc<Node>, stores: Stores, links: Arc<PeerLinks>) {
    let mut sole = None;
    loop {
        let _ = timeout_at(
            Instant::now() + REVISION_INTERVAL,
            wait_for_sole_change(&node, &mut sole),
        )
        .await;
        if node.node_addresses.others().is_empty() {
            continue;
        }
        let own = stores.clone();
        match blocking(stores.first(), move || own.begin_revision()).await {
            Ok(Ok(())) => links.exchange_hellos(),
            Ok(Err(error)) => {
                tracing::warn!(%error, "could not start a new revision of the data directory");
            }
            Err(error) => {
                tracing::warn!(%error, "could not start a new revision of the data directory")
            }
        }
    }
}

/// Waits until this node begins or ceases to be the only voter of a group. An earlier copy would
/// lack the log or elect itself, so no leader could repair it. `sole` keeps these groups between
/// calls.
async fn wait_for_sole_change(node: &Node, sole: &mut Option<BTreeSet<PartitionKey>>) {
    let mut applied = node.metadata.applied();
    loop {
        applied.mark_unchanged();
        let image = node.metadata.image();
        let own = image.partitions().filter(|(_, _, assignment)| {
            assignment
                .holders()
                .filter(|it| !assignment.joining.contains(it))
                .eq([node.id])
        });
        let votes_alone = node.metadata_voters().iter().eq([&node.id]);
        let keys = own
            .map(|it| it.1)
            .chain(votes_alone.then_some(METADATA_KEY));
        let now: BTreeSet<_> = keys.collect();
        let has_changed = sole.as_ref().is_some_and(|before| {
            before
                .symmetric_difference(&now)
                .any(|it| image.topic_by_id(it.topic).is_some())
        });
        *sole = Some(now);
        if has_changed {
            return;
        }
        // A change of the metadata's voters leaves no record.
        let may_grow = votes_alone && image.nodes.len() > 2;
        drop(image);
        sleep(GROWTH_POLL).await;
        if !may_grow {
            // This cannot fail, because the sender lives as long as the image.
            let _ = applied.changed().await;
        }
    }
}
