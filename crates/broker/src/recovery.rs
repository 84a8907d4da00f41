//! The recovery of a stopped node whose cluster has lost the majority of the metadata's voters.
//!
//! It only stores the ids of the lost nodes. At its next start, the node elects a controller with
//! the other survivors. That controller removes the lost nodes and recovers their partitions.

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use quipu_metadata::{METADATA_KEY, MetadataImage, NodeAddress, lost_partitions, read_image};
use quipu_model::NodeId;
use quipu_replication::{ForcedVoters, stored_voters};
use quipu_storage::{Stores, io::SystemClock};
use tokio::{net::TcpStream, time::timeout};

use crate::{
    BrokerConfig, StartError,
    api::LostReplicas,
    directories::{is_data_dir, open_stores},
    directory_notes::{DirectoryNotes, NoteError},
};

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a recovery has changed nothing.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    Directory(#[from] StartError),
    #[error(transparent)]
    Note(#[from] NoteError),
    #[error("{0}")]
    Refused(String),
}

/// The plan of a recovery. It keeps the node from starting until it is dropped.
#[derive(Debug)]
pub struct Recovery {
    /// The owner of the data directory.
    pub node: NodeId,
    /// The partitions without a majority. Their ends are those of this node's replicas.
    pub partitions: Vec<LostReplicas>,
    /// The nodes that continue the cluster. Each of them needs the recovery.
    pub survivors: Vec<NodeAddress>,
    lost: BTreeSet<NodeId>,
    data_dir: PathBuf,
    _stores: Stores,
}

impl Recovery {
    /// Opens the data directories of a surviving node, the first one first, and plans its recovery.
    ///
    /// # Errors
    /// Returns an error if the node or one of the lost nodes runs, or if a quorum remains.
    pub fn plan(
        mut data_dirs: Vec<PathBuf>,
        lost: BTreeSet<NodeId>,
    ) -> BoxFuture<'static, Result<Self, RecoveryError>> {
        Box::pin(async move {
            if let Some(dir) = data_dirs.iter().find(|dir| !is_data_dir(dir)) {
                return refuse(format!(
                    "{} is not a data directory: give the --data-dir of a surviving node",
                    dir.display()
                ));
            }
            let further_data_dirs = data_dirs.split_off(data_dirs.len().min(1));
            let (data_dir, unused) = (
                data_dirs.pop().unwrap_or_default(),
                SocketAddr::from(([0; 4], 0)),
            );
            let config = BrokerConfig {
                further_data_dirs,
                ..BrokerConfig::new(NodeId::new(0), data_dir.clone(), unused, unused)
            };
            let (stores, _) = open_stores(&config, Arc::new(SystemClock::default())).await?;
            let (node, image, voters) = read_membership(&stores)?;
            let earlier = DirectoryNotes::read(&data_dir)?.forced_voters;
            let forced = choose_voters(node, &image, &voters, &lost, earlier.as_deref())?;
            check_gone(&image, &lost).await?;
            let partitions = lost_partitions(&image, &Default::default(), &forced.lost)
                .into_iter()
                .map(|it| LostReplicas {
                    end_offset: stores
                        .partition(it.key)
                        .map(|log| log.state().end_offset)
                        .unwrap_or_default(),
                    topic: it.topic,
                    partition: it.key.partition,
                    survivors: it.survivors,
                });
            let survivors = forced.survivors.iter().map(|id| NodeAddress {
                id: *id,
                address: image
                    .nodes
                    .get(id)
                    .map(|it| it.address.clone())
                    .unwrap_or_default(),
            });
            Ok(Self {
                node,
                partitions: partitions.collect(),
                survivors: survivors.collect(),
                lost: forced.lost,
                data_dir,
                _stores: stores,
            })
        })
    }

    /// Makes the recovery take effect at the next start of the node.
    ///
    /// # Errors
    /// Returns an error if the data directory cannot be written.
    pub fn apply(self) -> Result<(), RecoveryError> {
        Ok(DirectoryNotes::write_recovery(
            &self.data_dir,
            &self.lost,
            &self.survivors,
        )?)
    }
}

fn refuse<T>(message: String) -> Result<T, RecoveryError> {
    Err(RecoveryError::Refused(message))
}

/// Returns the owner of the stores, its metadata, and the voters of the metadata.
fn read_membership(
    stores: &Stores,
) -> Result<(NodeId, MetadataImage, BTreeSet<NodeId>), RecoveryError> {
    let not_joined = || {
        refuse(
            "the data directory has not joined a cluster: give the --data-dir of a surviving node"
                .to_owned(),
        )
    };
    let Some(log) = stores.partition(METADATA_KEY) else {
        return not_joined();
    };
    let image =
        read_image(&log).map_err(|error| StartError::MetadataUnreadable(error.to_string()))?;
    let own = image
        .nodes
        .iter()
        .find(|it| it.1.directory_id == stores.first().directory_id());
    match own.map(|it| *it.0) {
        Some(node) => Ok((node, image, stored_voters(&log))),
        None => not_joined(),
    }
}

fn choose_voters(
    node: NodeId,
    image: &MetadataImage,
    voters: &BTreeSet<NodeId>,
    lost: &BTreeSet<NodeId>,
    earlier: Option<&ForcedVoters>,
) -> Result<ForcedVoters, RecoveryError> {
    let members: BTreeSet<_> = image.nodes.keys().chain(voters).copied().collect();
    if lost.contains(&node) {
        return refuse(format!(
            "the data directory belongs to node {node}, which --lost names: name only the nodes that are gone"
        ));
    }
    if let Some(id) = lost
        .iter()
        .find(|it| !members.contains(it) && !image.removed_nodes.contains(it))
    {
        let members: Vec<_> = members.iter().map(|it| it.get()).collect();
        return refuse(format!(
            "the cluster has no node {id}: its nodes are {members:?}"
        ));
    }
    // Until its first change of the voters, a recovered cluster needs all survivors.
    let is_unfinished = earlier.is_some_and(|it| !it.lost.is_disjoint(voters));
    let mut lost = lost | &image.removed_nodes;
    lost.extend(earlier.iter().flat_map(|it| &it.lost));
    if !is_unfinished && 2 * voters.difference(&lost).count() > voters.len() {
        let left: Vec<_> = voters.difference(&lost).map(|it| it.get()).collect();
        return refuse(format!(
            "the cluster metadata still has a quorum on the nodes {left:?}: add those that are gone to --lost, or start them and run the command without --data-dir"
        ));
    }
    let survivors = &members - &lost;
    if survivors.len() > ForcedVoters::MAX_SURVIVORS {
        return refuse(format!(
            "a recovery supports at most {} remaining nodes",
            ForcedVoters::MAX_SURVIVORS
        ));
    }
    Ok(ForcedVoters { lost, survivors })
}

/// A lost node that still runs would continue the old cluster beside the recovered one.
async fn check_gone(image: &MetadataImage, lost: &BTreeSet<NodeId>) -> Result<(), RecoveryError> {
    for (id, node) in lost
        .iter()
        .filter_map(|id| Some((id, image.nodes.get(id)?)))
    {
        if let Ok(Ok(_)) = timeout(PROBE_TIMEOUT, TcpStream::connect(&node.address)).await {
            return refuse(format!(
                "a process answers at {}, the address of node {id}: if the node has its data, no recovery is needed; otherwise, stop it first",
                node.address
            ));
        }
    }
    Ok(())
}
