//! Drives a log like the replication layer, and compares it with the model.

use std::{
    collections::{BTreeMap, HashSet},
    path::PathBuf,
    sync::{Arc, mpsc},
    time::Duration,
};

use quipu_model::{
    Decision, LogId, Offset, ProducerEpoch, ProducerId, ProducerIdentity, RecordBatch, Sequence,
    TimestampMs, TransactionNumber, Vote,
    batch::{BatchBuilder, Compression, Marker, Record, split_batches},
};
use quipu_storage::{Completion, LogEntry, LogTransfer, Manifest, PartitionLog, Payload, io::Disk};

use super::model::{Model, Producer, marker_of, records_of};
use crate::compaction::{
    harness::{Harness, RETENTION_MS, START_MS, newest},
    repair::DIR,
};

/// The producer id of batches outside of transactions.
pub(super) const PLAIN: i64 = -1;

/// Creates a batch with a record for each key. A `value_len` of 0 creates tombstones.
pub(super) fn data(producer: i64, epoch: i16, keys: &[u8], value_len: usize) -> RecordBatch {
    let mut builder = BatchBuilder::new(Compression::None);
    let value = (value_len > 0).then(|| vec![b'v'; value_len]);
    for key in keys {
        builder.append(
            TimestampMs::new(START_MS),
            Some(&[*key]),
            value.as_deref(),
            &[],
        );
    }
    if producer != PLAIN {
        let (id, epoch) = (ProducerId::new(producer), ProducerEpoch::new(epoch));
        builder.set_producer(id, epoch, Sequence::new(0));
        builder.set_transactional();
    }
    builder.build().unwrap()
}

/// Creates a marker. Its timestamp is later than that of all records.
pub(super) fn marker(producer: i64, epoch: i16, number: u64, decision: Decision) -> RecordBatch {
    let (id, epoch) = (ProducerId::new(producer), ProducerEpoch::new(epoch));
    let marker = Marker {
        producer: ProducerIdentity { id, epoch },
        number: TransactionNumber::new(number),
        decision,
    };
    marker.to_batch(TimestampMs::new(START_MS + 1))
}

fn durably(submit: impl FnOnce(Completion)) {
    let (sender, done) = mpsc::channel();
    submit(Box::new(move |result| drop(sender.send(result))));
    done.recv().unwrap().unwrap();
}

pub(super) struct Replica {
    pub(super) harness: Harness,
    pub(super) model: Model,
    term: u64,
}

impl Replica {
    pub(super) fn new() -> Self {
        Self::with(Harness::new(1, 1 << 20))
    }

    pub(super) fn with(harness: Harness) -> Self {
        Self {
            harness,
            model: Model::default(),
            term: 1,
        }
    }

    pub(super) fn log(&self) -> &Arc<PartitionLog> {
        &self.harness.log
    }

    pub(super) fn now(&self) -> TimestampMs {
        TimestampMs::new(self.harness.now())
    }

    pub(super) fn stable(&self) -> Offset {
        self.log().stable_offset(self.model.high_watermark())
    }

    /// Appends batches without committing them.
    pub(super) fn append(&mut self, batches: impl IntoIterator<Item = RecordBatch>) {
        let first = self.model.entries.len();
        for (index, batch) in (first..).zip(batches) {
            let id = LogId::new(self.term, index as u64);
            let batch = batch.stamped(self.model.end_of(index), id.term.leader_epoch());
            self.model.entries.push((id, batch));
        }
        self.replicate_from(first);
    }

    fn replicate_from(&self, first: usize) {
        for chunk in self.model.entries[first..].chunks(500) {
            let entries = chunk.iter().map(|(id, batch)| LogEntry {
                id: *id,
                payload: Payload::Stamped(batch.clone()),
            });
            durably(|done| self.log().append(entries.collect(), done).unwrap());
        }
    }

    /// Commits the first `entries` entries.
    pub(super) fn commit(&mut self, entries: usize) {
        self.model.committed = entries;
        if let Some((id, _)) = self.model.entries[..entries].last() {
            self.log().set_applied(*id, None);
            self.log().set_committed(self.model.high_watermark());
        }
    }

    /// Appends batches and commits everything.
    pub(super) fn write(&mut self, batches: impl IntoIterator<Item = RecordBatch>) {
        self.append(batches);
        self.commit(self.model.entries.len());
    }

    /// Writes a record that takes a segment of its own.
    pub(super) fn roll(&mut self) {
        self.write([data(PLAIN, 0, &[u8::MAX], 4096)]);
    }

    /// Keeps the first `entries` entries, and starts a new term.
    pub(super) fn truncate(&mut self, entries: usize) {
        self.model.entries.truncate(entries);
        self.term += 1;
        let last = self.model.entries.last().map(|(id, _)| *id);
        self.log().truncate_after(last).unwrap();
        self.flush();
    }

    pub(super) fn trim(&self, before: Offset) {
        self.log().trim(before).unwrap();
        self.flush();
    }

    fn flush(&self) {
        durably(|done| self.log().save_vote(Vote::default(), done).unwrap());
    }

    pub(super) fn checkpoint(&self) {
        self.harness.store.as_ref().unwrap().checkpoint().unwrap();
    }

    pub(super) fn prepare_compaction(&self) {
        let committed = self.model.high_watermark();
        if let Some((up_to, next)) = self.log().compaction_purge_point(committed, self.now()) {
            self.log().purge(up_to, next).unwrap();
        }
        self.checkpoint();
    }

    pub(super) fn compact(&self) {
        self.prepare_compaction();
        self.harness.manual_compactor.finish();
    }

    pub(super) fn expire_tombstones(&self) {
        self.harness
            .clock
            .advance(Duration::from_millis(RETENTION_MS as u64));
    }

    /// Installs the committed log in `other`, and swaps the two stores.
    pub(super) fn move_to(&mut self, other: &mut Harness) {
        let Some((last, _)) = self.model.entries[..self.model.committed].last() else {
            return;
        };
        let manifest = self.log().manifest(*last, self.model.high_watermark());
        let manifest = Manifest::decode(manifest.unwrap().encode()).unwrap();
        let mut transfer = LogTransfer::open(Arc::clone(&other.log), manifest).unwrap();
        while let Some((from, up_to)) = transfer.next_range() {
            let read = self.log().read_for_transfer(from, 1500, up_to).unwrap();
            transfer.append(&read.bytes).unwrap();
        }
        durably(|done| other.log.install(&transfer, None, done).unwrap());
        std::mem::swap(&mut self.harness, other);
        self.replicate_from(self.model.committed);
    }

    pub(super) fn files(&self, extension: &str) -> Vec<PathBuf> {
        let names = self.harness.disk.list(DIR.as_ref()).unwrap();
        let names = names.iter().filter(|name| name.ends_with(extension));
        names.map(|name| format!("{DIR}/{name}").into()).collect()
    }

    /// Reads like a Kafka consumer: it skips the batches of a listed producer from the first offset
    /// on, until it meets an abort marker.
    pub(super) fn read(&self, mut from: Offset, max_bytes: usize) -> Vec<Record> {
        let (stable, mut records) = (self.stable(), Vec::new());
        while from < stable {
            let (read, aborted) = self.log().read_committed(from, max_bytes, stable).unwrap();
            assert!(from < read.next_offset && read.next_offset <= stable);
            let (mut aborted, mut skipped) = (aborted.iter().peekable(), HashSet::new());
            for batch in split_batches(read.bytes).map(Result::unwrap) {
                let header = batch.header();
                if let Some(next) = aborted.next_if(|next| next.first_offset == header.base_offset)
                {
                    assert_eq!(Some(next.marker_offset), self.model.aborted_at(header));
                    assert!(skipped.insert(next.producer), "listed twice: {next:?}");
                }
                if header.is_control() && header.base_offset >= self.harness.start() {
                    assert!(self.log().last_marker() >= Some(header.base_offset));
                }
                match marker_of(&batch).map(|marker| marker.decision) {
                    Some(Decision::Abort) => drop(skipped.remove(&header.producer_id)),
                    None if !skipped.contains(&header.producer_id) => {
                        records.extend(records_of(&batch).into_iter().filter(|r| r.offset >= from));
                    }
                    _ => {}
                }
            }
            assert_eq!(aborted.next(), None);
            from = read.next_offset;
        }
        records
    }

    pub(super) fn check(&self) {
        self.check_producers();
        self.check_stable_offset();
        let start = self.harness.start();
        let (read, visible) = (self.read(start, 1 << 20), self.model.visible(start));
        let mut rest = visible.iter();
        for record in &read {
            let offset = record.offset;
            assert!(rest.any(|other| other == record), "{offset} must be hidden");
        }
        assert!(newest(&read) == newest(&visible), "a key lost its value");
        if self.log().state().last_purged.is_none() {
            assert_eq!(read.len(), visible.len());
        }
        assert!(self.read(start, 1) == read, "small reads differ");
    }

    fn check_producers(&self) {
        let mut entries = self.log().producers();
        let found = entries.iter().map(|(id, entry)| {
            let producer = Producer {
                epoch: entry.epoch,
                batches: entry.batches.iter().map(|b| b.base_offset).collect(),
                open_since: entry.open_since,
                last_ended: entry.last_ended,
            };
            (*id, producer)
        });
        let expected = self.model.producers(self.model.entries.len());
        assert_eq!(found.collect::<BTreeMap<_, _>>(), expected);
        entries.retain(|(_, entry)| entry.open_since.is_some());
        entries.sort_by_key(|(_, entry)| entry.open_since);
        assert_eq!(self.log().open_transactions(), entries);
    }

    /// The result must be exact for the current and all future high watermarks, and safe for older
    /// ones.
    fn check_stable_offset(&self) {
        let (model, start) = (&self.model, self.harness.start());
        for entries in 0..=model.entries.len() {
            let high_watermark = model.end_of(entries);
            let found = self.log().stable_offset(high_watermark);
            match entries < model.committed {
                true => assert!(found <= self.stable().min(high_watermark)),
                false => assert_eq!(found, model.stable_offset(entries).max(start)),
            }
        }
    }
}
