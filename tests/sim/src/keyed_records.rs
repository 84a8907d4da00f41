//! The records of a compacted partition. The producer and the number of a record determine its key
//! and value. A header contains the number.

use quipu_model::{
    ProducerId, RecordBatch, TimestampMs,
    batch::{BatchBuilder, Record},
};

use crate::{
    clock::EPOCH_MS,
    invariants::{Violation, violated},
    load,
    rng::Rng,
};

/// The number of keys. It is small, so that each key is written repeatedly.
pub(crate) const KEYS: u64 = 60;
const NUMBER: &str = "n";

/// Returns a record's key, which is less than [`KEYS`], and whether the record is a tombstone.
pub(crate) fn key(producer: ProducerId, number: u64) -> (u64, bool) {
    let mut rng = Rng::stream(number, 1 << 32 | producer.get() as u64);
    (rng.within(0..KEYS), rng.per_mille(100))
}

fn value(producer: ProducerId, number: u64) -> Option<Vec<u8>> {
    let (_, is_tombstone) = key(producer, number);
    (!is_tombstone).then(|| load::value(producer, number))
}

pub(crate) fn append(builder: &mut BatchBuilder, producer: ProducerId, number: u64) {
    let (key, _) = key(producer, number);
    builder.append(
        TimestampMs::new(EPOCH_MS),
        Some(&key.to_be_bytes()),
        value(producer, number).as_deref(),
        &[(NUMBER, Some(&number.to_be_bytes()))],
    );
}

/// Returns the remaining records of a batch with their numbers. Returns a violation if a record
/// differs from the one that its producer sent.
pub(crate) fn records(batch: &RecordBatch) -> Result<Vec<(Record, u64)>, Violation> {
    let producer = batch.header().producer_id;
    let corrupt = |detail: &dyn std::fmt::Debug| {
        let at = batch.header().base_offset;
        violated("unchanged", format!("a batch at {at} holds {detail:?}"))
    };
    let records = match batch.records() {
        Ok(records) => records,
        Err(error) => return corrupt(&error),
    };
    let mut numbered = Vec::new();
    for record in records {
        let record = match record {
            Ok(record) => record,
            Err(error) => return corrupt(&error),
        };
        let header = record.headers.first().and_then(|h| h.value.as_deref());
        let number = header.and_then(<[u8]>::first_chunk);
        let Some(number) = number.map(|bytes| u64::from_be_bytes(*bytes)) else {
            return corrupt(&record);
        };
        let key = key(producer, number).0.to_be_bytes();
        let sent = value(producer, number);
        if record.key.as_deref() != Some(&key) || record.value.as_deref() != sent.as_deref() {
            return corrupt(&record);
        }
        numbered.push((record, number));
    }
    Ok(numbered)
}
