//! The files with which a recovery or a rejoin changes the membership of a data directory.

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use quipu_metadata::NodeAddress;
use quipu_model::NodeId;
use quipu_replication::ForcedVoters;
use quipu_storage::Store;

use crate::identity::Provenance;

/// Two lines: `lost` with node ids, and `survivors` with entries `ID@HOST:PORT`.
const LOST_NODES: &str = "lost-nodes";
/// Two lines: `id` with the id of the node, and `replaces` with at most one id.
const NODE_ID: &str = "node-id";

/// What has happened to the membership of a data directory.
#[derive(Clone, Debug, Default)]
pub struct DirectoryNotes {
    /// The voters of the metadata after a forced recovery.
    pub(crate) forced_voters: Option<Arc<ForcedVoters>>,
    /// The addresses of those voters. After a crash, the node applies the records that have them
    /// only once it has a leader.
    pub(crate) survivors: Vec<NodeAddress>,
    /// The id under which the node has rejoined its cluster.
    pub(crate) node_id: Option<NodeId>,
    pub(crate) replaces: Option<NodeId>,
    pub(crate) provenance: Provenance,
}

/// A file that cannot be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {error}")]
pub struct NoteError {
    path: PathBuf,
    error: io::Error,
}

impl DirectoryNotes {
    /// Returns the notes of a survivor after a forced recovery.
    pub fn after_recovery(lost: BTreeSet<NodeId>, survivors: Vec<NodeAddress>) -> Self {
        let ids = survivors.iter().map(|it| it.id).collect();
        Self {
            forced_voters: Some(Arc::new(ForcedVoters {
                lost,
                survivors: ids,
            })),
            survivors,
            ..Self::default()
        }
    }

    /// Returns whether a forced recovery has given up a node.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        let forced = self.forced_voters.as_ref();
        forced.is_some_and(|it| it.lost.contains(&node))
    }

    /// `dir` is the path of the store, for errors.
    pub(crate) fn read(store: &Store, dir: &Path) -> Result<Self, NoteError> {
        let [lost, mut survivors] = read(store, dir, LOST_NODES, ["lost", "survivors"])?;
        let [id, replaces] = read(store, dir, NODE_ID, ["id", "replaces"])?;
        let ids = |nodes: &[NodeAddress]| nodes.iter().map(|it| it.id).collect();
        let forced = ForcedVoters {
            lost: ids(&lost),
            survivors: ids(&survivors),
        };
        survivors.retain(|it| !it.address.is_empty());
        Ok(Self {
            forced_voters: (!forced.survivors.is_empty()).then(|| Arc::new(forced)),
            survivors,
            node_id: id.first().map(|it| it.id),
            replaces: replaces.first().map(|it| it.id),
            provenance: Provenance::default(),
        })
    }

    pub(crate) fn write_recovery(
        store: &Store,
        dir: &Path,
        lost: &BTreeSet<NodeId>,
        survivors: &[NodeAddress],
    ) -> Result<(), NoteError> {
        let lost: Vec<_> = lost.iter().map(NodeId::to_string).collect();
        let survivors: Vec<_> = survivors
            .iter()
            .map(|it| format!("{}@{}", it.id, it.address))
            .collect();
        write(
            store,
            dir,
            LOST_NODES,
            &format!(
                "lost {}\nsurvivors {}\n",
                lost.join(" "),
                survivors.join(" ")
            ),
        )
    }

    pub(crate) fn write_node_id(
        store: &Store,
        dir: &Path,
        id: NodeId,
        replaces: Option<NodeId>,
    ) -> Result<(), NoteError> {
        let replaces = replaces.map(|it| it.to_string()).unwrap_or_default();
        write(
            store,
            dir,
            NODE_ID,
            &format!("id {id}\nreplaces {replaces}\n"),
        )
    }
}

/// Returns the nodes of two lines. A missing file has none.
fn read(
    store: &Store,
    dir: &Path,
    name: &str,
    labels: [&str; 2],
) -> Result<[Vec<NodeAddress>; 2], NoteError> {
    let path = dir.join(name);
    let text = match store.read_note(name) {
        Ok(Some(text)) => text,
        Ok(None) => return Ok(Default::default()),
        Err(error) => return Err(NoteError { path, error }),
    };
    let node = |word: &str| {
        let (id, address) = word.split_once('@').unwrap_or((word, ""));
        Some(NodeAddress {
            id: NodeId::new(id.parse().ok()?),
            address: address.to_owned(),
        })
    };
    let parse = |label: &str| -> Option<Vec<_>> {
        let nodes = text.lines().find_map(|line| line.strip_prefix(label))?;
        nodes.split_whitespace().map(node).collect()
    };
    match labels.map(parse) {
        [Some(first), Some(second)] if !first.is_empty() => Ok([first, second]),
        _ => {
            let error = io::Error::other(format!(
                "the file is damaged: it needs the lines {labels:?} with node ids"
            ));
            Err(NoteError { path, error })
        }
    }
}

fn write(store: &Store, dir: &Path, name: &str, text: &str) -> Result<(), NoteError> {
    let path = dir.join(name);
    store
        .write_note(name, text)
        .map_err(|error| NoteError { path, error })
}
