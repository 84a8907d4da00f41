//! The expected state of a log, computed from all batches that it ever contained.

use std::collections::BTreeMap;

use quipu_model::{
    Decision, LogId, Offset, ProducerEpoch, ProducerId, RecordBatch, TransactionNumber,
    batch::{BatchHeader, Marker, Record},
};
use quipu_storage::MAX_PRODUCER_BATCHES;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Producer {
    pub(super) epoch: ProducerEpoch,
    pub(super) batches: Vec<Offset>,
    pub(super) open_since: Option<Offset>,
    pub(super) last_ended: TransactionNumber,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) entries: Vec<(LogId, RecordBatch)>,
    /// The number of committed entries.
    pub(super) committed: usize,
}

pub(super) fn marker_of(batch: &RecordBatch) -> Option<Marker> {
    Marker::parse(batch.header(), batch.bytes())
}

pub(super) fn records_of(batch: &RecordBatch) -> Vec<Record> {
    batch.records().unwrap().map(Result::unwrap).collect()
}

impl Model {
    /// Returns the offset after the first `entries` entries.
    pub(super) fn end_of(&self, entries: usize) -> Offset {
        let last = self.entries[..entries].last();
        last.map_or(Offset::ZERO, |(_, batch)| batch.header().next_offset())
    }

    pub(super) fn high_watermark(&self) -> Offset {
        self.end_of(self.committed)
    }

    /// Returns the producers after the first `entries` entries.
    pub(super) fn producers(&self, entries: usize) -> BTreeMap<ProducerId, Producer> {
        let mut producers = BTreeMap::<_, Producer>::new();
        for (_, batch) in &self.entries[..entries] {
            let header = batch.header();
            let producer = producers.entry(header.producer_id).or_default();
            if header.producer_epoch > producer.epoch {
                producer.epoch = header.producer_epoch;
                producer.batches.clear();
            }
            if let Some(marker) = marker_of(batch) {
                producer.open_since = None;
                producer.last_ended = producer.last_ended.max(marker.number);
                continue;
            }
            producer.open_since.get_or_insert(header.base_offset);
            producer.batches.push(header.base_offset);
            if producer.batches.len() > MAX_PRODUCER_BATCHES {
                producer.batches.remove(0);
            }
        }
        producers.remove(&ProducerId::NONE);
        producers
    }

    /// Returns the last stable offset if the first `entries` entries are committed.
    pub(super) fn stable_offset(&self, entries: usize) -> Offset {
        let open = self.producers(entries).into_values();
        let first = open.filter_map(|producer| producer.open_since).min();
        first.unwrap_or(self.end_of(entries))
    }

    /// Returns the offset of the marker that aborts a batch, if there is one.
    pub(super) fn aborted_at(&self, header: &BatchHeader) -> Option<Offset> {
        let (_, marker) = self.entries.iter().find(|(_, batch)| {
            let other = batch.header();
            other.base_offset > header.base_offset
                && other.is_control()
                && other.producer_id == header.producer_id
        })?;
        (marker_of(marker)?.decision == Decision::Abort).then_some(marker.header().base_offset)
    }

    /// Returns the records from `start` on that a reader receives if nothing is compacted.
    pub(super) fn visible(&self, start: Offset) -> Vec<Record> {
        let range = start..self.stable_offset(self.committed);
        self.entries
            .iter()
            .map(|(_, batch)| batch)
            .filter(|batch| !batch.header().is_control())
            .filter(|batch| self.aborted_at(batch.header()).is_none())
            .flat_map(records_of)
            .filter(|record| range.contains(&record.offset))
            .collect()
    }
}
