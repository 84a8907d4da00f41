//! The progress of each catch-up, rebuild and drain.

mod backlogs;

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    fmt,
    time::Duration,
};

use parking_lot::Mutex;
use quipu_metadata::{MetadataImage, Observations};
use quipu_model::{
    NodeId, PartitionKey,
    units::{format_bytes, format_seconds},
};
use tokio::time::Instant;

use self::backlogs::{Backlogs, backlogs, is_unknown};

/// The nodes report at slightly different times, so a busy follower always seems to lack something.
const MIN_NOTED_BYTES: u64 = 64 << 20;
/// A rate is the mean over a time between these two.
const MIN_RATE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_RATE_INTERVAL: Duration = Duration::from_secs(120);

/// The reason why replicas copy records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CatchUpKind {
    /// The replicas of the node lack records.
    CatchUp,
    /// Other nodes take the replicas of the node, which is silent.
    Rebuild,
    /// The replicas of the node move to other nodes.
    Drain,
}

impl CatchUpKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::CatchUp => "catch-up",
            Self::Rebuild => "rebuild",
            Self::Drain => "drain",
        }
    }
}

/// What keeps a copy from being quicker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    Rate,
    Source,
    Disk,
    Producers,
}

impl Limit {
    pub fn name(self) -> &'static str {
        match self {
            Self::Rate => "rate",
            Self::Source => "link",
            Self::Disk => "disk",
            Self::Producers => "producers",
        }
    }

    fn explanation(self) -> &'static str {
        match self {
            Self::Rate => "the limit is quipu.catch.up.rate.bytes or --catch-up-rate",
            Self::Source => "the limit is the link, or the disk of the sender",
            Self::Disk => "the limit is the disk of the receiver",
            Self::Producers => "the copy yields the disk of the receiver to producers",
        }
    }
}

/// The progress of one node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CatchUp {
    pub node: NodeId,
    pub kind: CatchUpKind,
    pub remaining_bytes: u64,
    /// The ground gained on the producers. It needs an earlier observation.
    pub bytes_per_second: Option<f64>,
    pub limit: Option<Limit>,
}

impl CatchUp {
    /// Returns the expected time, which is infinite without a gain.
    pub fn remaining_seconds(&self) -> Option<f64> {
        Some((self.remaining_bytes as f64 / self.bytes_per_second?.max(0.0)).ceil())
    }
}

impl fmt::Display for CatchUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let activity = match self.kind {
            CatchUpKind::CatchUp => "catches up",
            CatchUpKind::Rebuild => "is being rebuilt",
            CatchUpKind::Drain => "is being drained",
        };
        let left = format_bytes(self.remaining_bytes as f64);
        write!(f, "node {} {activity}: {left} left, ", self.node)?;
        match self.bytes_per_second.zip(self.remaining_seconds()) {
            None => f.write_str("at a rate that is not known yet")?,
            Some((gain, seconds)) if gain > 0.0 => {
                write!(
                    f,
                    "about {} at {}/s",
                    format_seconds(seconds),
                    format_bytes(gain)
                )?;
            }
            Some(_) => f.write_str("and it gains no ground")?,
        }
        self.limit
            .map_or(Ok(()), |it| write!(f, "; {}", it.explanation()))
    }
}

/// The earlier observations of one backlog.
#[derive(Debug, Default)]
struct History {
    partitions: HashMap<PartitionKey, u64>,
    /// The bytes gained so far. A move that begins is new work, and no lost ground.
    gained: f64,
    samples: VecDeque<(Instant, f64)>,
}

impl History {
    /// Returns the bytes gained in a second.
    fn record(&mut self, partitions: HashMap<PartitionKey, u64>) -> Option<f64> {
        let now = Instant::now();
        for (key, before) in &self.partitions {
            self.gained += *before as f64 - partitions.get(key).map_or(0.0, |it| *it as f64);
        }
        self.partitions = partitions;
        let samples = &mut self.samples;
        samples.retain(|it| now - it.0 <= MAX_RATE_INTERVAL);
        if samples
            .back()
            .is_none_or(|it| now - it.0 >= MIN_RATE_INTERVAL)
        {
            samples.push_back((now, self.gained));
        }
        let (at, gained) = samples
            .front()
            .filter(|it| now - it.0 >= MIN_RATE_INTERVAL)?;
        Some((self.gained - gained) / (now - *at).as_secs_f64())
    }
}

/// The recent figures of the nodes that have a backlog.
#[derive(Debug, Default)]
pub(crate) struct CatchUps(Mutex<BTreeMap<(NodeId, CatchUpKind), History>>);

impl CatchUps {
    /// Remembers the figures, and returns the progress of each large backlog.
    pub(crate) fn observe(&self, image: &MetadataImage, seen: &Observations) -> Vec<CatchUp> {
        self.record(backlogs(image, seen), |key| is_unknown(image, seen, key))
    }

    fn record(
        &self,
        mut backlogs: Backlogs,
        is_unknown: impl Fn(PartitionKey) -> bool,
    ) -> Vec<CatchUp> {
        let mut known = self.0.lock();
        // A partition without a figure has not finished.
        for (owner, history) in known.iter() {
            for (key, bytes) in history.partitions.iter().filter(|it| is_unknown(*it.0)) {
                backlogs.entry(*owner).or_default().add(*key, *bytes, None);
            }
        }
        backlogs.retain(|_, it| it.partitions.values().sum::<u64>() >= MIN_NOTED_BYTES);
        known.retain(|key, _| backlogs.contains_key(key));
        let progress = backlogs.into_iter().map(|((node, kind), backlog)| CatchUp {
            node,
            kind,
            remaining_bytes: backlog.partitions.values().sum(),
            limit: backlog.limit(),
            bytes_per_second: known
                .entry((node, kind))
                .or_default()
                .record(backlog.partitions),
        });
        progress.collect()
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::PartitionId;

    use super::{backlogs::Backlog, *};

    /// Records the mebibytes that remain of each partition, and lets ten seconds pass.
    async fn note(catch_ups: &CatchUps, partitions: &[u64], limit: Option<Limit>) -> String {
        let mut backlog = Backlog::default();
        for (mib, number) in partitions.iter().zip(0..) {
            let key = PartitionKey {
                partition: PartitionId::new(number),
                ..PartitionKey::default()
            };
            backlog.add(key, mib << 20, limit);
        }
        let backlogs = [((NodeId::new(3), CatchUpKind::CatchUp), backlog)].into();
        let all = catch_ups.record(backlogs, |key| {
            key.partition.get() as usize >= partitions.len()
        });
        tokio::time::advance(Duration::from_secs(10)).await;
        let note: String = all.iter().map(CatchUp::to_string).collect();
        note.replace("node 3 catches up: ", "")
    }

    #[tokio::test(start_paused = true)]
    async fn a_note_has_the_rate_once_it_is_known() {
        let catch_ups = CatchUps::default();
        for (mib, limit, expected) in [
            (900, None, "900.0MiB left, at a rate that is not known yet"),
            (700, None, "700.0MiB left, about 35.0s at 20.0MiB/s"),
            (
                950,
                Some(Limit::Disk),
                "950.0MiB left, and it gains no ground; the limit is the disk of the receiver",
            ),
            (1, None, ""),
            (500, None, "500.0MiB left, at a rate that is not known yet"),
        ] {
            assert_eq!(note(&catch_ups, &[mib], limit).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_partition_without_a_report_is_no_gain() {
        let catch_ups = CatchUps::default();
        note(&catch_ups, &[300, 400], None).await;
        let note = note(&catch_ups, &[200], None).await;
        assert!(
            note.starts_with("600.0MiB left") && note.ends_with("at 10.0MiB/s"),
            "{note}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_move_that_follows_another_is_no_lost_ground() {
        let catch_ups = CatchUps::default();
        note(&catch_ups, &[200, 400], None).await;
        let note = note(&catch_ups, &[0, 200, 400], None).await;
        assert_eq!(note, "600.0MiB left, about 15.0s at 40.0MiB/s");
    }
}
