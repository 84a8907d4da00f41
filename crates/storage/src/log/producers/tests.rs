use std::collections::BTreeMap;

use quipu_model::{
    ProducerEpoch, Sequence,
    batch::{BatchBuilder, Compression},
};

use super::*;

const NOW: TimestampMs = TimestampMs::new(1_000_000);

fn header_of(producer: i64) -> BatchHeader {
    let mut builder = BatchBuilder::new(Compression::None);
    builder.append(NOW, None, Some(b"value"), &[]);
    builder.set_producer(
        ProducerId::new(producer),
        ProducerEpoch::new(0),
        Sequence::new(0),
    );
    *builder.build().unwrap().header()
}

fn offsets(entry: &ProducerEntry) -> Vec<u64> {
    entry
        .batches
        .iter()
        .map(|it| it.base_offset.get())
        .collect()
}

#[test]
fn packed_producers_keep_their_newest_batches() {
    let (mut table, mut model) = (ProducerTable::default(), BTreeMap::<i64, Vec<u64>>::new());
    let mut earlier = ProducerTable::default();
    for offset in 0..6000_u64 {
        // New producers alternate with those that return.
        let id = [3 * offset, offset * offset % 3001][offset as usize % 2] as i64;
        table.record_batch(&header_of(id), None, Offset::new(offset), NOW);
        let batches = model.entry(id).or_default();
        batches.push(offset);
        batches.drain(..batches.len().saturating_sub(MAX_PRODUCER_BATCHES));
        if offset == 3999 {
            earlier = table.clone();
        }
    }
    assert!(table.recent.len() < model.len() / 4);
    earlier.apply_changes(table.changed_from(Offset::new(4000), &HashSet::new()));
    let decoded = ProducerTable::decode(&table.encode()).unwrap();
    for table in [table, earlier, decoded] {
        for id in -1..18_100 {
            let found = table.entry(ProducerId::new(id));
            assert_eq!(found.as_ref().map(offsets).as_ref(), model.get(&id), "{id}");
        }
        assert_eq!(table.entries().len(), model.len());
    }
}

#[test]
fn a_steady_set_of_producers_stays_unpacked() {
    let mut table = ProducerTable::default();
    for offset in 0..4000 {
        table.record_batch(
            &header_of(offset % 1000),
            None,
            Offset::new(offset as u64),
            NOW,
        );
    }
    assert_eq!(table.recent.len(), 1000);
}

#[test]
fn the_changes_end_the_transaction_of_a_producer_that_has_expired() {
    let (id, mut before) = (ProducerId::new(7), ProducerTable::default());
    let (state, unstable) = before.state_mut(id, NOW);
    state.transaction.open_since = Some(Offset::ZERO);
    unstable.begin(Offset::ZERO, id);
    // The later table has seen the marker, and has forgotten the producer since.
    let later = ProducerTable::default();
    before.apply_changes(later.changed_from(Offset::new(1), &HashSet::from([id])));
    assert_eq!(before.unstable().first_offset(), None);
}

#[test]
fn a_full_table_keeps_the_newest_producers_and_the_open_ones() {
    let mut table = ProducerTable::default();
    for id in 0..1000 {
        let now = TimestampMs::new(NOW.get() + id);
        table.record_batch(&header_of(999 - id), None, Offset::new(id as u64), now);
    }
    let oldest = table.state_mut(ProducerId::new(999), NOW).0;
    oldest.transaction.open_since = Some(Offset::ZERO);
    assert!(!table.take_overflow());
    let empty = ProducerTable::default().encode().len();
    table.keep_newest(table.sorted(), 300 * 59);
    let ids = table.entries().into_iter().map(|it| it.0.get());
    assert!(ids.eq((0..299).chain([999])));
    let mark = ProducerState::new(NOW).encoded_len(false);
    assert!(table.encode().len().abs_diff(empty + 300 * 59 + mark) <= 4);
    let last_forgotten = TimestampMs::new(NOW.get() + 700);
    assert_eq!(table.forgotten_until(), Some(last_forgotten));
    assert!(table.take_overflow());
}

#[test]
fn a_large_table_drops_earlier_batches_before_any_producer() {
    let mut table = ProducerTable::default();
    for offset in 0..5000 {
        let now = TimestampMs::new(NOW.get() + offset);
        table.record_batch(
            &header_of(offset / 5),
            None,
            Offset::new(offset as u64),
            now,
        );
    }
    table.keep_newest(table.sorted(), 900 * 35 + 100 * 99);
    assert!(!table.take_overflow());
    let entries = table.entries();
    assert_eq!(entries.len(), 1000);
    assert_eq!(offsets(&entries[899].1), [4499]);
    assert_eq!(offsets(&entries[900].1), [4500, 4501, 4502, 4503, 4504]);
}

#[test]
fn the_most_producers_fit_with_transactions() {
    let mut table = ProducerTable::default();
    table.record_batch(&header_of(0), None, Offset::ZERO, NOW);
    let bytes = table.state(ProducerId::new(0)).unwrap().encoded_len(false);
    assert!(MAX_PRODUCERS / 100 * 105 * bytes < MAX_TABLE_BYTES);
}

#[test]
#[should_panic(expected = "a temporary table of producers is corrupt")]
fn corrupt_packed_producers_are_never_used() {
    let mut table = ProducerTable::default();
    for id in 0..300 {
        table.record_batch(&header_of(id), None, Offset::new(id as u64), NOW);
    }
    let bytes = table.packed_bytes().unwrap();
    let mut flipped = bytes.to_vec();
    flipped[20] ^= 1;
    *bytes = flipped.into();
    table.entry(ProducerId::new(0));
}

#[test]
fn a_table_knows_until_when_it_has_forgotten_producers_early() {
    let (mut table, day) = (ProducerTable::default(), Duration::from_hours(24));
    for id in 0..300 {
        table.record_batch(&header_of(id), None, Offset::new(id as u64), NOW);
    }
    for days in 1..9 {
        let (producers, forgotten) = match days {
            1 => (300, None),
            2..7 => (0, Some(NOW)),
            _ => (0, None),
        };
        table.expire_if_due(NOW.plus(day * days), CROWDED_EXPIRY_MS);
        let stored = ProducerTable::decode(&table.encode()).unwrap();
        assert_eq!(stored.entries().len(), producers, "day {days}");
        assert_eq!(stored.forgotten_until(), forgotten, "day {days}");
    }
}

#[test]
fn a_stored_table_with_ended_transactions_has_a_last_marker() {
    let mut table = ProducerTable::default();
    let (state, _) = table.state_mut(ProducerId::new(1), NOW);
    state.transaction.last_ended = TransactionNumber::new(1);
    let decoded = ProducerTable::decode(&table.encode()).unwrap();
    assert_eq!(decoded.last_marker(), Some(UNKNOWN_MARKER));
}

#[test]
fn the_last_marker_stays_beside_forgotten_producers_and_reaches_a_summary() {
    let mut table = ProducerTable::default();
    for id in 0..1000 {
        let now = TimestampMs::new(NOW.get() + id);
        table.record_batch(&header_of(id), None, Offset::new(id as u64), now);
    }
    let mut earlier = table.clone();
    table.set_last_marker(Offset::new(1000));
    table.expire(Some(500));
    assert!(table.forgotten_until().is_some());
    earlier.apply_changes(table.changed_from(Offset::new(1000), &HashSet::new()));
    for table in [earlier, ProducerTable::decode(&table.encode()).unwrap()] {
        assert_eq!(table.last_marker(), Some(Offset::new(1000)));
    }
}
