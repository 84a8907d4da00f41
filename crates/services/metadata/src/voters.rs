//! Selects the voters of the cluster metadata.

use std::collections::BTreeSet;

use quipu_model::NodeId;

use crate::{MetadataImage, node_state::NodeState};

/// The number of voters to which a cluster grows. One that was formed with more keeps them.
const VOTERS: usize = 3;

/// Returns the voters that the metadata should have next. `sets` are its sets of voters, the newest
/// last. A node `is_fit` if it is reachable and caught up.
pub fn target_voters(
    image: &MetadataImage,
    sets: &[BTreeSet<NodeId>],
    is_fit: impl Fn(NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let current = sets.last().cloned().unwrap_or_default();
    // A forced recovery makes all survivors voters, each in a set of its own.
    let wanted = if sets.len() > 2 {
        VOTERS
    } else {
        current.len().max(VOTERS)
    };
    let standing = |node: NodeId| {
        let votes = current.contains(&node);
        match image.node_state(node) {
            Some(NodeState::Lost | NodeState::Removed) => None,
            Some(NodeState::Draining) if image.count_replicas(node) == 0 => None,
            // Its vote is worth more than that of a node that is gone.
            Some(NodeState::Maintenance) if !votes => is_fit(node).then_some(Standing::Leaving),
            Some(state) if !votes => (state.takes_work() && is_fit(node)).then_some(Standing::Good),
            Some(NodeState::Draining) => Some(Standing::Leaving),
            // A silent node is joining again once its replicas are rebuilt elsewhere.
            Some(NodeState::Joining | NodeState::Replaced) if !is_fit(node) => Some(Standing::Gone),
            _ => Some(Standing::Good),
        }
    };
    let all: BTreeSet<_> = image.nodes.keys().chain(&current).copied().collect();
    let mut candidates: Vec<_> = all
        .into_iter()
        .filter_map(|it| Some((it, standing(it)?)))
        .collect();
    // Two voters tolerate fewer failures than one.
    let good = candidates
        .iter()
        .filter(|it| it.1 == Standing::Good)
        .count();
    let count = if good >= VOTERS {
        wanted
    } else {
        wanted.min(current.len())
    };

    let mut target = BTreeSet::new();
    while target.len() < count {
        let best = candidates.iter().min_by_key(|(node, standing)| {
            let rack = image.rack(*node);
            let crowd = target
                .iter()
                .filter(|it| rack.is_some() && image.rack(**it) == rack);
            (
                *standing,
                crowd.count(),
                !current.contains(node),
                !is_fit(*node),
            )
        });
        let Some(&(node, _)) = best else { break };
        candidates.retain(|it| it.0 != node);
        target.insert(node);
    }
    // A change to voters without a quorum could neither end nor be undone.
    let has_quorum = 2 * target.iter().filter(|it| is_fit(**it)).count() > target.len();
    // A vote passes to a node that is still catching up, instead of being dropped.
    let is_awaited = |it: &NodeId| image.stays(*it) && !target.contains(it);
    let drops_vote = target.len() < count
        && current.is_disjoint(&image.removed_nodes)
        && image.nodes.keys().any(is_awaited);
    // A recovery needs all survivors in any case. If it ended with all of them, they would stay.
    let ends_recovery = sets.len() > 2 && target.len() == VOTERS;
    if ends_recovery || (has_quorum && !drops_vote) {
        target
    } else {
        current
    }
}

/// How suitable a node is as a voter, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Good,
    Leaving,
    Gone,
}
