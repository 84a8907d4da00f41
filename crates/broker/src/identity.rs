//! The node and the cluster to which a data directory belongs. Under another id, a node would find
//! its replicas assigned elsewhere, and delete them.
//!
//! A node writes the file `identity` when it has registered. Without an intact file, the metadata
//! in the directory names the owner: no replica is older than the registration of its node.

use std::{
    collections::HashMap,
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::UNIX_EPOCH,
};

use quipu_metadata::{METADATA_KEY, MetadataImage, REJOIN_STEP, read_image};
use quipu_model::NodeId;
use quipu_storage::{Revisions, Store, Stores};
use uuid::Uuid;

const FILE: &str = "identity";

/// The contents of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Identity {
    node: NodeId,
    cluster: Uuid,
    /// See [`birthmark`].
    birthmark: u64,
    /// The last revision that an unconfirmed copy shares with its original. Otherwise, 0.
    copied_at: u64,
}

impl Identity {
    fn to_text(self) -> String {
        let Self {
            node,
            cluster,
            birthmark,
            copied_at,
        } = self;
        let lines =
            format!("node {node}\ncluster {cluster}\nbirthmark {birthmark}\ncopied {copied_at}\n");
        format!("{lines}crc {:08x}\n", crc32fast::hash(lines.as_bytes()))
    }

    fn parse(text: &str) -> Option<Self> {
        let value = |label: &str| text.lines().find_map(|line| line.strip_prefix(label));
        let identity = Self {
            node: NodeId::new(value("node ")?.parse().ok()?),
            cluster: value("cluster ")?.parse().ok()?,
            birthmark: value("birthmark ")?.parse().ok()?,
            copied_at: value("copied ")?.parse().ok()?,
        };
        (identity.to_text() == text).then_some(identity)
    }

    /// Returns whether it has succeeded. A node with a full disk must start without. Blocks.
    fn write(self, store: &Store) -> bool {
        let written = store.write_note(FILE, &self.to_text());
        if let Err(error) = &written {
            tracing::warn!(%error, "could not write the file {FILE} of the data directory");
        }
        written.is_ok()
    }
}

/// What a node finds out about its data directory at its start.
#[derive(Clone, Debug, Default)]
pub(crate) struct Provenance {
    stored: Option<Identity>,
    /// The present [`birthmark`] of the files.
    birthmark: u64,
    /// The value in the file.
    copied_at: Arc<AtomicU64>,
    /// Set if the files are a copy. Contains the nodes that the copy knows, with their addresses.
    pub(crate) copied_members: Option<HashMap<NodeId, String>>,
}

impl Provenance {
    /// Blocks.
    ///
    /// # Errors
    /// Returns the refusal if the directory belongs to another node than `node`.
    pub(crate) fn read(
        stores: &Stores,
        dir: &Path,
        node: NodeId,
        birthmark: u64,
    ) -> Result<Self, String> {
        let text = stores.first().read_note(FILE).ok().flatten();
        let stored = text.as_deref().and_then(Identity::parse);
        // The start repairs or reports a log that cannot be read.
        let image = || read_image(&*stores.partition(METADATA_KEY)?).ok();
        let owner = match stored {
            Some(stored) => Some((stored.node, Some(stored.cluster))),
            None => image().and_then(|image| {
                let owner = registered_owner(&image, stores.first().directory_id(), node)?;
                Some((owner, image.cluster_id))
            }),
        };
        if let Some((owner, cluster)) = owner.filter(|it| it.0 != node) {
            return Err(wrong_node_error(dir, owner, cluster, node));
        }
        let copy = stored.filter(|it| it.birthmark != birthmark);
        let copied_at = copy.and_then(|it| mark_copy(it, stores.first()));
        let members = || {
            let nodes = image().into_iter().flat_map(|it| it.nodes);
            nodes.map(|(id, known)| (id, known.address)).collect()
        };
        Ok(Self {
            stored,
            birthmark,
            copied_at: Arc::new(AtomicU64::new(copied_at.unwrap_or(0))),
            copied_members: copy.map(|_| members()),
        })
    }

    /// Binds the directory to a node and its cluster. A copy is the original from then on. Blocks.
    pub(crate) fn bind(&self, store: &Store, node: NodeId, cluster: Uuid) {
        let identity = Identity {
            node,
            cluster,
            birthmark: self.birthmark,
            copied_at: 0,
        };
        if self.stored != Some(identity) && identity.write(store) {
            self.copied_at.store(0, SeqCst);
        }
    }

    /// Returns the revisions for other nodes. They would refuse the original of an unconfirmed copy
    /// if they remembered a revision that only the copy has.
    pub(crate) fn shown_revisions(&self, all: Arc<Revisions>) -> Arc<Revisions> {
        let last = self.copied_at.load(SeqCst);
        let hidden = all.newest().number.saturating_sub(last) as usize;
        let shared = all.ids()[..all.ids().len().saturating_sub(hidden)].to_vec();
        // Without a copy, this list is empty.
        Revisions::new(last, shared).map_or(all, Arc::new)
    }

    pub(crate) fn cluster(&self) -> Option<Uuid> {
        self.stored.map(|it| it.cluster)
    }
}

/// Stores and returns the revision before the first start of a copy. Blocks.
fn mark_copy(stored: Identity, store: &Store) -> Option<u64> {
    if stored.copied_at > 0 {
        return Some(stored.copied_at);
    }
    let copied_at = store.revisions()?.newest().number - 1;
    let marked = Identity {
        copied_at,
        ..stored
    };
    marked.write(store).then_some(copied_at)
}

/// A directory that was still empty can have registered under several ids.
fn registered_owner(
    image: &MetadataImage,
    directory: [u8; 16],
    preferred: NodeId,
) -> Option<NodeId> {
    let nodes = image.nodes.keys().chain(&image.removed_nodes).copied();
    nodes
        .filter(|it| image.directory_of(*it) == Some(directory))
        .max_by_key(|it| (*it == preferred, *it))
}

/// Returns a number that changes when the files of a data directory are copied: the time at which
/// the file system created `FORMAT`, or else its inode. A rename or a snapshot of the volume keeps
/// it. Blocks.
pub(crate) fn birthmark(dir: &Path) -> u64 {
    fs::metadata(dir.join("FORMAT")).map_or(0, |file| {
        let created = file
            .created()
            .ok()
            .and_then(|it| it.duration_since(UNIX_EPOCH).ok());
        created.map_or(file.ino(), |it| it.as_nanos() as u64)
    })
}

/// Refuses the directory of another node before its recovery writes to it. Blocks.
pub(crate) fn check_unopened(dir: &Path, configured: NodeId) -> Result<(), String> {
    let text = fs::read_to_string(dir.join(FILE)).unwrap_or_default();
    match Identity::parse(&text).filter(|it| !can_run_as(configured, it.node)) {
        Some(it) => Err(wrong_node_error(dir, it.node, Some(it.cluster), configured)),
        None => Ok(()),
    }
}

/// Returns whether `node` is the configured id, or one that rejoins make of it.
pub(crate) fn can_run_as(configured: NodeId, node: NodeId) -> bool {
    let added = node.get().checked_sub(configured.get());
    added.is_some_and(|it| it.is_multiple_of(REJOIN_STEP))
}

pub(crate) fn wrong_node_error(
    dir: &Path,
    owner: NodeId,
    cluster: Option<Uuid>,
    configured: NodeId,
) -> String {
    let cluster = cluster
        .map(|it| format!(" of cluster {it}"))
        .unwrap_or_default();
    format!(
        "data directory {} belongs to node {owner}{cluster}, not to node {configured}: keep it, and start it with the settings of node {owner}, or give this node its own directory",
        dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flipped_bit_never_names_another_owner() {
        let identity = Identity {
            node: NodeId::new(2),
            cluster: Uuid::from_u128(7),
            birthmark: 9,
            copied_at: 0,
        };
        let text = identity.to_text();
        assert_eq!(Identity::parse(&text), Some(identity));
        for bit in 0..text.len() * 8 {
            let mut bytes = text.clone().into_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Identity::parse(&String::from_utf8_lossy(&bytes)), None);
        }
    }

    #[test]
    fn only_rejoins_change_the_configured_id() {
        let allowed =
            [2, 1002, 1003, 3002].map(|it| can_run_as(NodeId::new(1002), NodeId::new(it)));
        assert_eq!(allowed, [false, true, false, true]);
    }
}
