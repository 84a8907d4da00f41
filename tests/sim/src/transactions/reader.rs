//! Reads every replica with `read_committed`, and filters the batches as Kafka's consumers do.

use std::collections::{BTreeMap, BTreeSet};

use quipu_model::{
    Decision, NodeId, Offset, PartitionKey, RecordBatch,
    batch::{Marker, split_batches},
};
use quipu_replication::Partition;
use quipu_storage::{AbortedTransaction, ReadBatches};
use tokio::time::sleep;

use super::history::StoredRecord;
use crate::{
    cluster::Cluster,
    invariants::{Check, Violation, violated},
    mutants::Mutant,
    rng::Rng,
    trace::note,
};

/// The distance from the high watermark at which mutants consider an offset old.
const OLD_AFTER_OFFSETS: u64 = 6;

/// Reads a partition on all nodes, and sometimes seeks back.
pub(super) async fn run(cluster: Cluster, key: PartitionKey, mut rng: Rng) {
    cluster.invariants.transactions().log(key).is_compacted = cluster.is_compacted(key);
    let (mut positions, mut stable_offsets) = (BTreeMap::new(), BTreeMap::new());
    let (mut first_ends, mut committed) = (BTreeMap::new(), Offset::ZERO);
    loop {
        sleep(rng.millis(0..200)).await;
        let replicas = cluster
            .nodes
            .iter()
            .filter_map(|node| cluster.network.partition(*node, key));
        committed = replicas
            .map(|it| *it.high_watermark().borrow())
            .fold(committed, Offset::max);
        for &node in &cluster.nodes {
            let Some((incarnation, replica)) = cluster.network.served(node, key) else {
                continue;
            };
            let mut view = View::new(&cluster, node, &replica);
            // After a restart or a copy, a log knows of commits above its high watermark.
            let first_end = first_ends
                .entry(incarnation)
                .or_insert_with(|| replica.end_offset());
            view.commit_limit = view.high_watermark.max(*first_end).max(committed);
            let epoch = replica.leader().1;
            let before = stable_offsets.insert((incarnation, epoch), view.stable);
            // A repair can replace the whole log.
            let before = before.filter(|_| !cluster.corruption.corrupted(node, key));
            cluster.invariants.note(view.check_stable(before));
            let next: &mut Offset = positions.entry(incarnation).or_default();
            if rng.per_mille(20) {
                *next = Offset::new(rng.within(0..next.get() + 1));
            }
            match view.read(*next, rng.within(1..6000) as usize).await {
                Ok(reached) => *next = reached,
                Err(violation) => cluster.invariants.note(Err(violation)),
            }
        }
    }
}

/// Reads all replicas completely, and compares their producers.
pub(super) async fn compare_replicas(cluster: &Cluster, key: PartitionKey) -> Check {
    let mut tables = Vec::new();
    for node in cluster.placement.replicas(key) {
        let Some(replica) = cluster.network.partition(node, key) else {
            return violated("same", format!("node {node} has no replica of {key}"));
        };
        let view = View::new(cluster, node, &replica);
        let reached = view.read(Offset::ZERO, 1 << 20).await?;
        if reached < view.high_watermark {
            return violated(
                "released",
                format!("node {node} cannot read {key} at {reached}"),
            );
        }
        let producers = replica.producers().into_iter();
        let producers =
            producers.map(|(id, it)| (id, it.epoch, it.last_ended, it.batches.last().copied()));
        tables.push((node, producers.collect::<Vec<_>>()));
    }
    match tables.windows(2).find(|pair| pair[0].1 != pair[1].1) {
        Some(pair) => violated("same", format!("the producers of {key} differ: {pair:?}")),
        None => Ok(()),
    }
}

/// A replica with its ends at one moment.
struct View<'a> {
    cluster: &'a Cluster,
    node: NodeId,
    replica: &'a Partition,
    high_watermark: Offset,
    /// The replica cannot know of a committed marker from this offset on.
    commit_limit: Offset,
    stable: Offset,
}

impl<'a> View<'a> {
    fn new(cluster: &'a Cluster, node: NodeId, replica: &'a Partition) -> Self {
        let high_watermark = *replica.high_watermark().borrow();
        let stable = replica.stable_offset(high_watermark);
        let stable = match cluster.mutant {
            Some(Mutant::TrustsUncommittedMarkers) => {
                let open = replica.open_transactions().into_iter();
                open.filter_map(|(_, entry)| entry.open_since)
                    .fold(high_watermark, Offset::min)
            }
            Some(Mutant::ExpiresOpenProducers)
                if high_watermark.since(stable) > OLD_AFTER_OFFSETS =>
            {
                high_watermark
            }
            _ => stable,
        };
        Self {
            cluster,
            node,
            replica,
            high_watermark,
            commit_limit: high_watermark,
            stable,
        }
    }

    fn violated<T>(&self, invariant: &'static str, detail: String) -> Result<T, Violation> {
        let (key, node, stable, end) = (
            self.replica.key(),
            self.node,
            self.stable,
            self.high_watermark,
        );
        violated(
            invariant,
            format!("{key} on node {node} is stable to {stable} of {end}: {detail}"),
        )
    }

    fn check_stable(&self, before: Option<Offset>) -> Check {
        match before <= Some(self.stable) && self.stable <= self.high_watermark {
            true => Ok(()),
            false => self.violated("stable", format!("it was stable to {before:?}")),
        }
    }

    /// Reads until the last stable offset or an error. Returns the next offset.
    async fn read(&self, from: Offset, max_bytes: usize) -> Result<Offset, Violation> {
        let (node, part) = (self.node, self.replica.key().partition);
        let mut next = from.max(self.replica.start_offset());
        while next < self.stable {
            let (read, mut aborted) = match self
                .replica
                .read_committed(next, max_bytes, self.stable)
                .await
            {
                Ok(response) => response,
                Err(error) => {
                    note!(self.cluster.trace, "reader {node} p{part}: {error}");
                    break;
                }
            };
            let to = read.next_offset;
            note!(
                self.cluster.trace,
                "reader {node} p{part} from {next} to {to}"
            );
            if to == next && self.is_compacted_from(next).await {
                break;
            }
            if to <= next || to > self.stable {
                return self.violated("stable", format!("a read from {next} ends at {to}"));
            }
            aborted.retain(|it| match self.cluster.mutant {
                Some(Mutant::LosesAbortedRanges) => false,
                Some(Mutant::CompactsMarkers) => {
                    self.high_watermark.since(it.marker_offset) <= OLD_AFTER_OFFSETS
                }
                _ => true,
            });
            self.record(next, read, aborted)?;
            next = to;
        }
        Ok(next)
    }

    /// Returns whether no stable batch remains. This happens while a follower has copied compacted
    /// segments, but not yet the markers that follow them.
    async fn is_compacted_from(&self, from: Offset) -> bool {
        let Ok(read) = self.replica.read(from, 1).await else {
            return false;
        };
        let first = split_batches(read.bytes).flatten().next();
        !self.replica.leadership().borrow().ready
            && first.is_some_and(|batch| batch.header().base_offset >= self.stable)
    }

    /// Adds a response to the history.
    fn record(&self, from: Offset, read: ReadBatches, aborted: Vec<AbortedTransaction>) -> Check {
        let history = &mut *self.cluster.invariants.transactions();
        let log = history.logs.entry(self.replica.key()).or_default();
        let (mut listed, mut aborting) = (aborted.into_iter().peekable(), BTreeMap::new());
        let mut skipped: BTreeSet<_> = (from.get()..read.next_offset.get())
            .map(Offset::new)
            .collect();
        for batch in split_batches(read.bytes) {
            let batch = batch.or_else(|error| self.violated("unchanged", error.to_string()))?;
            let (offset, producer) = (batch.header().base_offset, batch.header().producer_id);
            while let Some(it) = listed.next_if(|it| it.first_offset <= offset) {
                aborting.insert(it.producer, it.marker_offset);
            }
            if let Some(marker) = Marker::parse(batch.header(), batch.bytes()) {
                log.markers.insert((producer, marker.number), offset);
                if marker.decision == Decision::Abort {
                    aborting.remove(&producer);
                }
            } else if let Some(transaction) = transaction_of(&batch) {
                let aborted_at = aborting.get(&producer).copied();
                let record = StoredRecord {
                    transaction,
                    aborted_at,
                    stable_at: self.commit_limit,
                };
                let known = log.stored.entry(offset).or_insert(record);
                if (known.transaction, known.aborted_at) != (transaction, aborted_at) {
                    return self
                        .violated("same", format!("{offset} is {record:?}, but was {known:?}"));
                }
                known.stable_at = known.stable_at.min(record.stable_at);
                if aborted_at.is_none() {
                    history.transactions[transaction].was_read = true;
                    skipped.remove(&offset);
                }
            }
        }
        log.skipped
            .extend(skipped.into_iter().map(|offset| (offset, self.node)));
        log.read_up_to = log.read_up_to.max(read.next_offset);
        Ok(())
    }
}

/// Returns `None` if compaction has emptied the batch.
fn transaction_of(batch: &RecordBatch) -> Option<usize> {
    let value = batch.records().ok()?.next()?.ok()?.value?;
    Some(usize::from_be_bytes(*value.first_chunk()?))
}
