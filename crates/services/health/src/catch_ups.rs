//! The bytes that the replicas of each node lack, and how quickly that figure falls.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use parking_lot::Mutex;
use quipu_metadata::{MetadataImage, Observations, ReplicaReport};
use quipu_model::{
    NodeId,
    units::{format_bytes, format_seconds},
};
use tokio::time::Instant;

/// The nodes report at slightly different times, so a busy follower always seems to lack something.
const MIN_NOTED_BYTES: u64 = 64 << 20;
/// A rate is the mean over a time between these two.
const MIN_RATE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_RATE_INTERVAL: Duration = Duration::from_secs(120);

/// The estimated bytes that each node lacks.
pub(crate) type Lacks = BTreeMap<NodeId, u64>;

/// Adds up the partitions of the selected leaders. A node without a report has no figure.
pub(crate) fn lacks(
    image: &MetadataImage,
    seen: &Observations,
    is_selected: &dyn Fn(NodeId) -> bool,
) -> Lacks {
    let (mut lacks, unstarted) = (Lacks::new(), ReplicaReport::default());
    for (_, key, assignment) in image.partitions() {
        let selected = assignment.holders().filter(|it| is_selected(*it));
        let Some(leader) = selected
            .filter_map(|it| seen.replica(it, key))
            .find(|it| it.leads)
        else {
            continue;
        };
        for node in assignment
            .replicas
            .iter()
            .filter(|it| seen.reports.contains_key(it))
        {
            let follower = seen.replica(*node, key).unwrap_or(&unstarted);
            if !follower.leads
                && let Some(bytes) = lacking_bytes(leader, follower)
            {
                *lacks.entry(*node).or_default() += bytes;
            }
        }
    }
    lacks
}

/// Assumes that all offsets of the leader have the same size.
fn lacking_bytes(leader: &ReplicaReport, follower: &ReplicaReport) -> Option<u64> {
    let end = leader.end_offset.get();
    let stored = end.saturating_sub(leader.local_start_offset?.get());
    let lacking = end.saturating_sub(follower.end_offset.get()).min(stored);
    let bytes = leader.bytes as f64 * lacking as f64 / stored.max(1) as f64;
    Some((bytes as u64).saturating_sub(follower.copied_bytes))
}

/// The recent figures of the nodes that catch up.
#[derive(Debug, Default)]
pub(crate) struct CatchUps(Mutex<BTreeMap<NodeId, VecDeque<(Instant, u64)>>>);

impl CatchUps {
    /// Remembers the figures, and describes each node that lacks much.
    pub(crate) fn describe(&self, mut lacks: Lacks) -> Vec<String> {
        let (mut known, now) = (self.0.lock(), Instant::now());
        lacks.retain(|_, bytes| *bytes >= MIN_NOTED_BYTES);
        known.retain(|node, _| lacks.contains_key(node));
        let describe = |(node, bytes)| {
            let samples = known.entry(node).or_default();
            samples.retain(|it| now - it.0 <= MAX_RATE_INTERVAL);
            if samples
                .back()
                .is_none_or(|it| now - it.0 >= MIN_RATE_INTERVAL)
            {
                samples.push_back((now, bytes));
            }
            let first = samples.front().filter(|it| now - it.0 >= MIN_RATE_INTERVAL);
            let gain =
                first.map(|(at, had)| (*had as f64 - bytes as f64) / (now - *at).as_secs_f64());
            format!(
                "node {node} catches up: {} left, {}",
                format_bytes(bytes as f64),
                outlook(bytes, gain)
            )
        };
        lacks.into_iter().map(describe).collect()
    }
}

fn outlook(bytes: u64, gain_per_second: Option<f64>) -> String {
    match gain_per_second {
        None => "at a rate that is not known yet".to_owned(),
        Some(gain) if gain > 0.0 => {
            let time = format_seconds((bytes as f64 / gain).ceil());
            format!("about {time} at {}/s", format_bytes(gain))
        }
        Some(_) => "and it gains no ground: check its disk and its link".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::Offset;

    use super::*;

    #[test]
    fn a_follower_lacks_the_retained_records_that_it_has_not_copied() {
        let leader = |start: Option<u64>| ReplicaReport {
            bytes: 1000,
            local_start_offset: start.map(Offset::new),
            end_offset: Offset::new(200),
            ..ReplicaReport::default()
        };
        for (end, copied_bytes, lacking) in [
            (0, 0, 1000),
            (150, 0, 500),
            (150, 300, 200),
            (150, 600, 0),
            (210, 0, 0),
        ] {
            let follower = ReplicaReport {
                end_offset: Offset::new(end),
                copied_bytes,
                ..ReplicaReport::default()
            };
            assert_eq!(lacking_bytes(&leader(Some(100)), &follower), Some(lacking));
            assert_eq!(lacking_bytes(&leader(None), &follower), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_note_has_the_rate_once_it_is_known() {
        let catch_ups = CatchUps::default();
        for (mib, expected) in [
            (900, "900.0MiB left, at a rate that is not known yet"),
            (700, "700.0MiB left, about 35.0s at 20.0MiB/s"),
            (
                950,
                "950.0MiB left, and it gains no ground: check its disk and its link",
            ),
            (1, ""),
            (500, "500.0MiB left, at a rate that is not known yet"),
        ] {
            let notes = catch_ups.describe(Lacks::from([(NodeId::new(3), mib << 20)]));
            assert_eq!(notes.concat().replace("node 3 catches up: ", ""), expected);
            tokio::time::advance(Duration::from_secs(10)).await;
        }
    }
}
