//! Decides whether a node may start before its metadata records the floor.
//!
//! Silence does not prove that the older nodes are stopped. But once a majority of the voters runs
//! this release, they have no quorum, and can neither register nor lead. Until then the node starts
//! no replica, so that it can still return to its older release.

use std::collections::BTreeSet;

use quipu_metadata::majority;
use quipu_model::NodeId;

/// What the data directory knows. It can be outdated.
#[derive(Debug)]
pub(super) struct Knowledge {
    pub(super) node: NodeId,
    /// Whether no node is registered below the floor. That includes an empty directory.
    pub(super) is_finished: bool,
    /// The voters of the metadata. A quorum is a majority of each set.
    pub(super) voter_sets: Vec<BTreeSet<NodeId>>,
}

/// What a running node of the cluster has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    /// It runs this release, and is still before this decision.
    Waiting(NodeId),
    /// It runs this release, and has started.
    Passed,
    /// It runs the release of the floor, and its controller has recorded the floor.
    AtFloor,
    /// It runs an earlier release, or its controller has refused to record the floor.
    BelowFloor,
    /// It runs the release of the floor or an earlier one, and reaches no controller.
    Unclear,
}

#[derive(Debug)]
pub(super) struct Seen {
    pub(super) address: String,
    pub(super) peer: Peer,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    Start { is_finished: bool },
    Wait { missing: BTreeSet<NodeId> },
    Refuse { address: &'a str },
}

pub(super) fn judge<'a>(known: &Knowledge, seen: &'a [Seen]) -> Verdict<'a> {
    let find = |peer: Peer| seen.iter().find(|it| it.peer == peer);
    if find(Peer::AtFloor).is_some() {
        return Verdict::Start { is_finished: true };
    }
    let unclear = find(Peer::Unclear).filter(|_| !known.is_finished);
    let older = find(Peer::BelowFloor).or(unclear);
    let is_finished = known.is_finished && older.is_none();
    // An older node that returns to an upgraded cluster must not keep others from starting.
    if is_finished || find(Peer::Passed).is_some() {
        return Verdict::Start { is_finished };
    }
    if let Some(Seen { address, .. }) = older {
        return Verdict::Refuse { address };
    }
    let is_upgraded = |it: &&NodeId| **it == known.node || find(Peer::Waiting(**it)).is_some();
    let has_majority = |voters: &BTreeSet<NodeId>| {
        voters.is_empty() || voters.iter().filter(is_upgraded).count() >= majority(voters.len())
    };
    if known.voter_sets.iter().all(has_majority) {
        return Verdict::Start { is_finished };
    }
    let voters = known.voter_sets.iter().flatten();
    Verdict::Wait {
        missing: voters.filter(|it| !is_upgraded(it)).copied().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::{Peer::*, *};

    const REFUSE: Verdict = Verdict::Refuse { address: "peer" };
    const ROLLING: Verdict = Verdict::Start { is_finished: true };
    const STOPPED: Verdict = Verdict::Start { is_finished: false };

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId::new).collect()
    }

    fn waiting(id: u64) -> Peer {
        Waiting(NodeId::new(id))
    }

    fn wait(missing: &[u64]) -> Verdict<'static> {
        let missing = ids(missing);
        Verdict::Wait { missing }
    }

    #[track_caller]
    fn check(is_finished: bool, voter_sets: &[&[u64]], peers: &[Peer], expected: Verdict) {
        let known = Knowledge {
            node: NodeId::new(1),
            is_finished,
            voter_sets: voter_sets.iter().map(|it| ids(it)).collect(),
        };
        let seen = peers.iter().map(|&peer| Seen {
            address: "peer".to_owned(),
            peer,
        });
        assert_eq!(judge(&known, &Vec::from_iter(seen)), expected);
    }

    #[test]
    fn an_older_cluster_starts_once_a_majority_runs_this_release() {
        check(false, &[&[1]], &[], STOPPED);
        check(false, &[&[1, 2, 3]], &[], wait(&[2, 3]));
        check(false, &[&[1, 2, 3]], &[waiting(4)], wait(&[2, 3]));
        check(false, &[&[1, 2, 3]], &[waiting(2)], STOPPED);
        check(false, &[&[2, 3, 4]], &[waiting(2)], wait(&[3, 4]));
        check(false, &[&[2, 3, 4]], &[Passed], STOPPED);
        check(false, &[&[1, 2], &[1, 3]], &[waiting(2)], wait(&[3]));
        // A forced recovery has given up all voters.
        check(false, &[&[]], &[], STOPPED);
    }

    #[test]
    fn a_running_older_node_stops_the_start_until_the_cluster_has_started() {
        check(false, &[&[1]], &[BelowFloor], REFUSE);
        check(false, &[&[1, 2, 3]], &[waiting(2), BelowFloor], REFUSE);
        check(false, &[&[1, 2, 3]], &[Unclear], REFUSE);
        check(false, &[&[1, 2, 3]], &[Passed, BelowFloor], STOPPED);
        check(true, &[], &[Passed, BelowFloor], STOPPED);
    }

    #[test]
    fn the_controller_overrules_the_data_directory() {
        check(true, &[&[1, 2, 3]], &[BelowFloor], REFUSE);
        check(false, &[&[1, 2, 3]], &[Unclear, AtFloor], ROLLING);
    }

    #[test]
    fn a_finished_upgrade_needs_no_quorum() {
        check(true, &[&[1, 2, 3]], &[], ROLLING);
        check(true, &[&[1, 2, 3]], &[Unclear], ROLLING);
    }
}
