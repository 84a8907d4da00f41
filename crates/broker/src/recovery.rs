//! The recovery of a stopped node whose cluster has lost the majority of the metadata's voters.
//!
//! It only stores the ids of the lost nodes. At its next start, the node elects a controller with
//! the other survivors. That controller removes the lost nodes and recovers their partitions.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use quipu_metadata::{METADATA_KEY, MetadataImage, NodeAddress, lost_partitions, read_image};
use quipu_model::NodeId;
use quipu_replication::{ForcedVoters, stored_voter_sets};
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

/// What an operator knows about the nodes.
#[derive(Clone, Debug)]
pub struct Loss {
    /// The nodes whose data is gone.
    pub lost: BTreeSet<NodeId>,
    /// All other nodes. If it is empty, they follow from the log in the data directory. That is
    /// enough only if the logs of all survivors know the same members.
    pub survivors: Vec<NodeAddress>,
}

/// The plan of a recovery. It keeps the node from starting until it is dropped.
#[derive(Debug)]
pub struct Recovery {
    /// The owner of the data directory, unless its log ends before its registration.
    pub node: Option<NodeId>,
    /// The partitions without a majority. Their ends are those of this node's replicas.
    pub partitions: Vec<LostReplicas>,
    /// The nodes that continue the cluster. Each of them needs the recovery.
    pub survivors: Vec<NodeAddress>,
    /// The URL of the bucket, as this node knows it.
    pub bucket: Option<String>,
    lost: BTreeSet<NodeId>,
    /// The survivors that the log of this node lacks.
    unregistered: BTreeSet<NodeId>,
    data_dir: PathBuf,
    lost_addresses: Vec<NodeAddress>,
    stores: Stores,
}

impl Recovery {
    /// Opens the data directories of a surviving node, the first one first, and plans its recovery.
    ///
    /// # Errors
    /// Returns an error if the node or one of the lost nodes runs, or if a quorum remains.
    pub fn plan(
        mut data_dirs: Vec<PathBuf>,
        loss: Loss,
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
            let (stores, ..) =
                open_stores(&config, Arc::new(SystemClock::default()), &Arc::default()).await?;
            let recovery = Self::plan_opened(stores, data_dir, &loss)?;
            check_gone(&recovery.lost_addresses).await?;
            Ok(recovery)
        })
    }

    /// Like [`Self::plan`], for open stores. The caller must know that no lost node runs.
    ///
    /// # Errors
    /// Returns an error if the loss contradicts the stored metadata, or if a quorum remains.
    pub fn plan_opened(
        stores: Stores,
        data_dir: PathBuf,
        loss: &Loss,
    ) -> Result<Self, RecoveryError> {
        let mut known = Known::read(&stores, &data_dir)?;
        // This log can end before the return of a replaced node.
        for survivor in &loss.survivors {
            if !known.image.is_removed_for_good(survivor.id) {
                known.image.removed_nodes.remove(&survivor.id);
            }
        }
        let forced = known.choose_voters(loss)?;
        let partitions = lost_partitions(&known.image, &Default::default(), &forced.lost)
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
        let with_address = |id: &NodeId| {
            let named = loss
                .survivors
                .iter()
                .find(|it| it.id == *id)
                .map(|it| &it.address);
            let address = named.or(known.image.nodes.get(id).map(|it| &it.address));
            NodeAddress {
                id: *id,
                address: address.cloned().unwrap_or_default(),
            }
        };
        Ok(Self {
            node: known.node,
            bucket: known.image.cluster_config.bucket.url.clone(),
            partitions: partitions.collect(),
            survivors: forced.survivors.iter().map(with_address).collect(),
            lost_addresses: loss.lost.iter().map(with_address).collect(),
            unregistered: &forced.survivors - &known.members(),
            lost: forced.lost,
            data_dir,
            stores,
        })
    }

    /// Makes the recovery take effect at the next start of the node.
    ///
    /// # Errors
    /// Returns an error if the data directory cannot be written.
    pub fn apply(self) -> Result<(), RecoveryError> {
        // An id is given out again until it is registered, so this node can remember another
        // directory for it. No registration could correct that, because it needs this survivor.
        for node in &self.unregistered {
            self.stores
                .first()
                .forget_peer(*node)
                .map_err(StartError::from)?;
        }
        Ok(DirectoryNotes::write_recovery(
            self.stores.first(),
            &self.data_dir,
            &self.lost,
            &self.survivors,
        )?)
    }
}

fn refuse<T>(message: String) -> Result<T, RecoveryError> {
    Err(RecoveryError::Refused(message))
}

fn numbers(nodes: &BTreeSet<NodeId>) -> Vec<u64> {
    nodes.iter().map(|it| it.get()).collect()
}

/// What a data directory knows about its cluster.
struct Known {
    node: Option<NodeId>,
    image: MetadataImage,
    voter_sets: Vec<BTreeSet<NodeId>>,
    /// The last recovery.
    earlier: Option<Arc<ForcedVoters>>,
}

impl Known {
    fn read(stores: &Stores, data_dir: &Path) -> Result<Self, RecoveryError> {
        let (image, voter_sets) = match stores.partition(METADATA_KEY) {
            Some(log) => (read_image(&log), stored_voter_sets(&log)),
            None => (Ok(MetadataImage::empty(&[])), Vec::new()),
        };
        let image = image.map_err(|error| StartError::MetadataUnreadable(error.to_string()))?;
        let own = image
            .nodes
            .iter()
            .find(|it| it.1.directory_id == stores.first().directory_id());
        Ok(Self {
            node: own.map(|it| *it.0),
            image,
            voter_sets,
            earlier: DirectoryNotes::read(stores.first(), data_dir)?.forced_voters,
        })
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.voter_sets.iter().flatten().copied().collect()
    }

    fn members(&self) -> BTreeSet<NodeId> {
        self.image
            .nodes
            .keys()
            .copied()
            .chain(self.voters())
            .collect()
    }

    fn choose_voters(&self, loss: &Loss) -> Result<ForcedVoters, RecoveryError> {
        if let Some(node) = self.node.filter(|it| loss.lost.contains(it)) {
            return refuse(format!(
                "the data directory belongs to node {node}, which --lost names: name only the nodes that are gone"
            ));
        }
        let mut lost = self.image.removed_nodes.clone();
        lost.extend(self.earlier.iter().flat_map(|it| &it.lost));
        let unknown = &(&loss.lost - &lost) - &self.members();
        lost.extend(&loss.lost);
        let survivors = match loss.survivors.is_empty() {
            true => self.derive_survivors(&lost, &unknown)?,
            false => {
                self.check_survivors(&lost, loss.survivors.iter().map(|it| it.id).collect())?
            }
        };
        if survivors.len() > ForcedVoters::MAX_SURVIVORS {
            return refuse(format!(
                "a recovery supports at most {} remaining nodes",
                ForcedVoters::MAX_SURVIVORS
            ));
        }
        Ok(ForcedVoters { lost, survivors })
    }

    fn derive_survivors(
        &self,
        lost: &BTreeSet<NodeId>,
        unknown: &BTreeSet<NodeId>,
    ) -> Result<BTreeSet<NodeId>, RecoveryError> {
        const IF_BEHIND: &str = "if another survivor knows better, add --survivors on all of them";
        let (members, voters) = (self.members(), self.voters());
        if self.node.is_none() {
            return refuse(format!(
                "the data directory has not joined a cluster: give the --data-dir of a surviving node; {IF_BEHIND}"
            ));
        }
        if let Some(id) = unknown.first() {
            let members = numbers(&members);
            return refuse(format!(
                "the cluster has no node {id}: its nodes are {members:?}; {IF_BEHIND}"
            ));
        }
        // Until its first change of the voters, a recovered cluster needs all survivors.
        let is_unfinished = self
            .earlier
            .as_ref()
            .is_some_and(|it| !it.lost.is_disjoint(&voters));
        let has_majority = |set: &BTreeSet<NodeId>| 2 * set.difference(lost).count() > set.len();
        if !is_unfinished && self.voter_sets.iter().all(has_majority) {
            let left = numbers(&(&voters - lost));
            return refuse(format!(
                "the cluster metadata still has a quorum on the nodes {left:?}: add those that are gone to --lost, or start them and run the command without --data-dir; {IF_BEHIND}"
            ));
        }
        Ok(&members - lost)
    }

    /// The log can be behind, so it can neither refute a node nor prove a quorum.
    fn check_survivors(
        &self,
        lost: &BTreeSet<NodeId>,
        survivors: BTreeSet<NodeId>,
    ) -> Result<BTreeSet<NodeId>, RecoveryError> {
        if let Some(id) = survivors.intersection(lost).next() {
            return refuse(format!(
                "node {id} is lost or removed: name it only in --lost, or give the id with which its machine has rejoined"
            ));
        }
        if let Some(id) = (&self.members() - lost).difference(&survivors).next() {
            return refuse(format!(
                "the cluster also has node {id}: add it to --lost or to --survivors"
            ));
        }
        Ok(survivors)
    }
}

/// A lost node that still runs would continue the old cluster beside the recovered one.
async fn check_gone(lost: &[NodeAddress]) -> Result<(), RecoveryError> {
    for NodeAddress { id, address } in lost {
        if let Ok(Ok(_)) = timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await {
            return refuse(format!(
                "a process answers at {address}, the address of node {id}: if the node has its data, no recovery is needed; otherwise, stop it first"
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<NodeId> {
        numbers.iter().copied().map(NodeId::new).collect()
    }

    fn choose(sets: &[&[u64]], lost: &[u64], named: &[u64]) -> Result<Vec<u64>, String> {
        let known = Known {
            node: sets.first().map(|_| NodeId::new(1)),
            image: MetadataImage::empty(&[]),
            voter_sets: sets.iter().map(|it| ids(it)).collect(),
            earlier: None,
        };
        let survivors = ids(named).into_iter().map(|id| NodeAddress {
            id,
            address: String::new(),
        });
        let loss = Loss {
            lost: ids(lost),
            survivors: survivors.collect(),
        };
        let forced = known.choose_voters(&loss).map_err(|it| it.to_string())?;
        Ok(numbers(&forced.survivors))
    }

    #[test]
    fn changing_voters_need_a_majority_of_each_set() {
        let sets: [&[u64]; 2] = [&[1, 2, 3], &[1, 4, 5]];
        assert_eq!(choose(&sets, &[2, 3], &[]).unwrap(), [1, 4, 5]);
        assert!(
            choose(&sets, &[2, 4], &[])
                .unwrap_err()
                .contains("still has a quorum")
        );
    }

    #[test]
    fn named_survivors_complete_a_log_that_is_behind() {
        for sets in [&[&[1, 2, 3][..]][..], &[]] {
            assert!(
                choose(sets, &[3, 4], &[])
                    .unwrap_err()
                    .contains("--survivors")
            );
            assert_eq!(choose(sets, &[3, 4], &[1, 2, 5]).unwrap(), [1, 2, 5]);
        }
    }

    #[test]
    fn each_known_node_is_either_lost_or_a_survivor() {
        let refusal = |named| choose(&[&[1, 2, 3]], &[3], named).unwrap_err();
        assert!(refusal(&[1]).contains("also has node 2"));
        assert!(refusal(&[1, 2, 3]).contains("node 3 is lost"));
    }
}
