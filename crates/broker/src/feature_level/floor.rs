//! Refuses the links of nodes below the floor.
//!
//! The hellos of all releases up to 0.6 look alike, and a node of 0.6 follows the lowest level in
//! its cluster. Such a peer is therefore welcome only if the upgrade to 0.6 is *finished*: no node
//! is registered below the floor.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use quipu_metadata::{FLOOR_LEVEL, FLOOR_RELEASE, Metadata, RELEASE};
use quipu_model::NodeId;
use tokio::sync::watch;

/// The state of this node in relation to the floor.
#[derive(Debug)]
pub(crate) struct Floor {
    /// The level that this node registers.
    pub(crate) own_level: u32,
    /// Whether the start has found the upgrade to be finished. `None` until it has looked.
    is_finished: watch::Sender<Option<bool>>,
    has_passed: AtomicBool,
    has_older_peer: AtomicBool,
}

impl Floor {
    pub(crate) fn new(own_level: u32) -> Self {
        Self {
            own_level,
            is_finished: watch::Sender::new(None),
            has_passed: AtomicBool::new(false),
            has_older_peer: AtomicBool::new(false),
        }
    }

    /// Records whether the upgrade is finished, as far as the start knows.
    pub(crate) fn set_finished(&self, is_finished: bool) {
        self.is_finished.send_replace(Some(is_finished));
    }

    /// Records that the cluster can run this release.
    pub(crate) fn pass(&self) {
        self.has_passed.store(true, Relaxed);
    }

    /// Returns whether a peer without a level has had a link.
    pub(crate) fn has_older_peer(&self) -> bool {
        self.has_older_peer.load(Relaxed)
    }

    pub(crate) fn has_passed(&self) -> bool {
        self.has_passed.load(Relaxed)
    }

    /// Checks the level in the hello of a peer.
    pub(crate) async fn check_peer(
        &self,
        peer: NodeId,
        level: Option<u32>,
        metadata: &Metadata,
    ) -> Result<(), String> {
        match level {
            Some(level) if level >= FLOOR_LEVEL => Ok(()),
            None if self.is_finished(metadata).await => {
                self.has_older_peer.store(true, Relaxed);
                Ok(())
            }
            _ => Err(format!(
                "node {peer} runs release {FLOOR_RELEASE} or earlier in a cluster that has not finished the upgrade to {FLOOR_RELEASE}: stop all nodes of older releases, and start them with release {RELEASE}"
            )),
        }
    }

    async fn is_finished(&self, metadata: &Metadata) -> bool {
        let mut found = self.is_finished.subscribe();
        let at_start = found.wait_for(Option::is_some).await;
        let image = metadata.image();
        // An image from before the record of the floor can be empty, or any part of the history.
        match image.used_feature_level >= FLOOR_LEVEL {
            true => !image.has_node_below_floor(),
            false => at_start.is_ok_and(|it| *it == Some(true)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use quipu_metadata::MetadataImage;
    use quipu_proto::internal::v1::{MetadataRecord, NodeRegistered, metadata_record::Record};

    use super::*;

    const BELOW: u32 = FLOOR_LEVEL - 1;

    fn metadata(used: u32, registered: u32) -> Metadata {
        let mut image = MetadataImage::empty(&[]);
        let node = Record::Node(NodeRegistered {
            node_id: 3,
            directory_id: vec![3; 16].into(),
            feature_level: registered,
            ..NodeRegistered::default()
        });
        for record in [node, Record::FeatureLevelUsed(used)].map(Some) {
            image.apply(MetadataRecord { record }).unwrap();
        }
        Metadata::from_image(image)
    }

    /// Returns `None` if the hello waits.
    fn accepts(at_start: Option<bool>, level: Option<u32>, metadata: &Metadata) -> Option<bool> {
        let floor = Floor::new(FLOOR_LEVEL);
        floor.is_finished.send_replace(at_start);
        let checked = floor.check_peer(NodeId::new(2), level, metadata);
        checked.now_or_never().map(|it| it.is_ok())
    }

    #[test]
    fn a_hello_with_a_level_is_judged_by_that_level() {
        let unfinished = metadata(FLOOR_LEVEL, BELOW);
        assert_eq!(accepts(None, Some(FLOOR_LEVEL), &unfinished), Some(true));
        assert_eq!(accepts(None, Some(BELOW), &unfinished), Some(false));
    }

    #[test]
    fn a_hello_without_a_level_needs_a_finished_upgrade() {
        for (at_start, used, registered, expected) in [
            (None, 0, FLOOR_LEVEL, None),
            // The image replays the history.
            (Some(true), 0, BELOW, Some(true)),
            (Some(false), 0, FLOOR_LEVEL, Some(false)),
            // Another node than the peer has not returned from an upgrade with all nodes stopped.
            (Some(true), FLOOR_LEVEL, BELOW, Some(false)),
            // All nodes have returned from it, and the peer has gone back to the floor.
            (Some(false), FLOOR_LEVEL, FLOOR_LEVEL, Some(true)),
        ] {
            let accepted = accepts(at_start, None, &metadata(used, registered));
            assert_eq!(accepted, expected, "{at_start:?} {used} {registered}");
        }
    }
}
