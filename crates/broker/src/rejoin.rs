//! Decides the id under which a node starts. A node whose data directory was lost gets a new one.
//! Under its old id, it would contradict the votes and acknowledgements that the cluster has
//! received from it.

use std::{path::Path, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use quipu_metadata::METADATA_KEY;
use quipu_model::NodeId;
use quipu_node::Dialer;
use quipu_proto::peer::v1::{
    FindNodeIdRequest, FindNodeIdResponse, controller_client::ControllerClient,
};
use quipu_replication::blocking;
use quipu_storage::{Store, Stores};
use tokio::time::{Instant, timeout_at};

use crate::{
    BrokerConfig, Membership, StartError,
    cluster::inquiry,
    directory_notes::DirectoryNotes,
    identity::{Provenance, can_run_as, wrong_node_error},
};

/// The nodes of a new cluster do not answer each other yet, so each waits this long once.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the notes of the data directory, and changes the id and the membership in `config` if the
/// node rejoins or has rejoined. `birthmark` is a number that changes when the files are copied.
///
/// If no node answers, the id stays. A cluster that knows it refuses the node, and the next start
/// asks again.
///
/// # Errors
/// Returns an error if the directory belongs to another node or is the copy of a running one, or if
/// a note cannot be read or written.
pub fn resolve_identity<'a>(
    config: &'a mut BrokerConfig,
    stores: &'a Stores,
    birthmark: u64,
    dialer: &'a dyn Dialer,
) -> BoxFuture<'a, Result<DirectoryNotes, StartError>> {
    Box::pin(resolve(config, stores, birthmark, dialer))
}

async fn resolve(
    config: &mut BrokerConfig,
    stores: &Stores,
    birthmark: u64,
    dialer: &dyn Dialer,
) -> Result<DirectoryNotes, StartError> {
    let store = stores.first();
    let (configured, dir) = (config.node_id, &config.data_dir);
    let (seeds, rejoined) = (config.seeds(), read_notes(store, dir).await?.node_id);
    if let Some(owner) = rejoined.filter(|it| !can_run_as(configured, *it)) {
        return Err(StartError::Refused(wrong_node_error(
            dir, owner, None, configured,
        )));
    }
    let current = rejoined.unwrap_or(configured);
    let (all, path) = (stores.clone(), dir.clone());
    let reading = blocking(store, move || {
        Provenance::read(&all, &path, current, birthmark)
    });
    let provenance = reading.await?.map_err(StartError::Refused)?;
    check_original_stopped(&provenance, current, dir, dialer).await?;
    let metadata = stores.partition(METADATA_KEY);
    let has_joined = metadata.is_some_and(|log| log.state().last.is_some() || log.vote().is_some());
    if config.rejoin && !has_joined {
        // Since an earlier start, the cluster can have given the noted id away or removed it.
        let answers = join_all(seeds.iter().map(|seed| ask(dialer, seed, configured))).await;
        let newest = answers.into_iter().flatten().max_by_key(|it| it.node_id);
        if let Some(found) = newest.filter(|it| it.node_id > current.get()) {
            let replaces = (found.replaces > 0).then(|| NodeId::new(found.replaces));
            let (own, dir, id) = (Arc::clone(store), dir.clone(), NodeId::new(found.node_id));
            let write = move || DirectoryNotes::write_node_id(&own, &dir, id, replaces);
            blocking(store, write).await??;
            tracing::warn!(%configured, node = found.node_id, "the data directory is empty, so the node rejoins under a new id");
        }
    }
    let notes = DirectoryNotes {
        provenance,
        ..read_notes(store, dir).await?
    };
    if let Some(id) = notes.node_id {
        (config.node_id, config.membership) = (id, Membership::Join(seeds));
    }
    Ok(notes)
}

/// The other nodes would accept a recent copy, and from then on refuse the original.
async fn check_original_stopped(
    provenance: &Provenance,
    node: NodeId,
    dir: &Path,
    dialer: &dyn Dialer,
) -> Result<(), StartError> {
    let members = provenance.copied_members.as_ref().filter(|it| it.len() > 1);
    let Some(address) = members.and_then(|it| it.get(&node)) else {
        return Ok(());
    };
    match inquiry::ask(dialer, address, TIMEOUT).await {
        Some(it) if it.node == node && it.cluster == provenance.cluster() => {
            Err(StartError::Refused(format!(
                "data directory {} is a copy of that of node {node}, which runs at {address}: leave that node running, and give a further node a new directory and its own --node-id",
                dir.display()
            )))
        }
        _ => Ok(()),
    }
}

async fn read_notes(store: &Arc<Store>, dir: &Path) -> Result<DirectoryNotes, StartError> {
    let (own, dir) = (Arc::clone(store), dir.to_owned());
    Ok(blocking(store, move || DirectoryNotes::read(&own, &dir)).await??)
}

async fn ask(dialer: &dyn Dialer, address: &str, configured: NodeId) -> Option<FindNodeIdResponse> {
    let deadline = Instant::now() + TIMEOUT;
    let mut client = ControllerClient::new(dialer.dial(address, deadline).await.ok()?);
    let asking = client.find_node_id(FindNodeIdRequest {
        node_id: configured.get(),
    });
    Some(timeout_at(deadline, asking).await.ok()?.ok()?.into_inner())
}
