//! Reads each partition on each node and checks the high watermark.

use std::time::Duration;

use bytes::Bytes;
use quipu_model::{NodeId, Offset, PartitionKey, Term};
use quipu_replication::Partition;
use quipu_storage::{ReadBatches, ReadError};

use crate::{
    blocking::may_block, cluster::Cluster, invariants::key_index, mutants::Mutant, rng::Rng,
    trace::note,
};

const MAX_BYTES: usize = 32 << 10;

pub(crate) struct Reader {
    pub(crate) cluster: Cluster,
    pub(crate) node: NodeId,
    pub(crate) key: PartitionKey,
    pub(crate) rng: Rng,
}

impl Reader {
    pub(crate) async fn run(mut self) {
        let mut next = Offset::ZERO;
        loop {
            tokio::time::sleep(self.rng.millis(20..400)).await;
            let network = &self.cluster.network;
            if let Some((number, partition)) = network.served(self.node, self.key) {
                let high_watermark = self.check_high_watermark(number, &partition).await;
                next = next.max(partition.start_offset());
                self.read(number, &partition, &mut next, high_watermark)
                    .await;
                if self.rng.per_mille(100) {
                    let check = key_index::check(&partition, &mut self.rng).await;
                    self.cluster.invariants.note(check);
                }
            }
        }
    }

    async fn check_high_watermark(&self, number: u64, partition: &Partition) -> Offset {
        let term = partition.leader().1;
        let leads = partition.is_leader()
            && partition
                .wait_leader(Duration::from_millis(1))
                .await
                .is_ok()
            && partition.leader().1 == term;
        let high_watermark = *partition.high_watermark().borrow();
        let leads = leads.then(|| Term::new(term.get().max(0) as u64));
        let shown = match self.cluster.mutant {
            Some(Mutant::LowersHighWatermark) if high_watermark > Offset::new(500) => Offset::ZERO,
            _ => high_watermark,
        };
        let incarnation = (self.node, number);
        self.cluster
            .invariants
            .high_watermark(self.key, incarnation, shown, leads);
        high_watermark
    }

    async fn read(
        &self,
        number: u64,
        partition: &Partition,
        next: &mut Offset,
        high_watermark: Offset,
    ) {
        let cluster = &self.cluster;
        let read = match cluster.mutant {
            Some(Mutant::ReadsUncommitted) => self.read_uncommitted(*next),
            Some(Mutant::SkipsRecords) if high_watermark > next.plus(50) => {
                Some(partition.read(next.plus(40), MAX_BYTES).await)
            }
            _ if high_watermark > *next => Some(partition.read(*next, MAX_BYTES).await),
            _ => None,
        };
        let part = self.key.partition;
        match read {
            None => {}
            Some(Ok(read)) => {
                let to = read.next_offset;
                note!(
                    cluster.trace,
                    "reader {} p{part} from {next} to {to}",
                    self.node
                );
                let bytes = if cluster.mutant == Some(Mutant::FlipsBits) {
                    flip_bit(&read.bytes)
                } else {
                    read.bytes
                };
                cluster.invariants.read(self.key, self.node, *next, bytes);
                *next = to;
            }
            // The node has crashed or removed its replica in the meantime.
            Some(Err(_)) if self.served() != Some(number) => {}
            Some(Err(error)) => {
                note!(cluster.trace, "reader {} p{part}: {error}", self.node);
            }
        }
    }

    fn served(&self) -> Option<u64> {
        let served = self.cluster.network.served(self.node, self.key);
        served.map(|(number, _)| number)
    }

    /// Reads from the log, including uncommitted records.
    fn read_uncommitted(&self, next: Offset) -> Option<Result<ReadBatches, ReadError>> {
        let log = self.cluster.up(self.node)?.store.partition(self.key)?;
        let end = log.state().end_offset;
        (end > next).then(|| may_block(|| log.read(next, MAX_BYTES, end)))
    }
}

/// Returns the bytes with one flipped bit in the middle.
fn flip_bit(bytes: &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    let middle = bytes.len() / 2;
    if let Some(byte) = bytes.get_mut(middle) {
        *byte ^= 1;
    }
    bytes.into()
}
