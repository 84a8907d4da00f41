use quipu_model::{
    LeaderEpoch, TimestampMs,
    batch::{BatchBuilder, RetainResult},
};

use super::*;

const ZERO: Offset = Offset::ZERO;

/// Returns a batch with a record for each letter.
pub(crate) fn batch(base: u64, letters: &str) -> RecordBatch {
    let mut builder = BatchBuilder::new(Compression::None);
    for letter in letters.bytes() {
        builder.append(TimestampMs::new(1), Some(&[letter]), Some(b"v"), &[]);
    }
    builder
        .build()
        .unwrap()
        .stamped(Offset::new(base), LeaderEpoch::new(3))
}

pub(crate) fn without_a(batch: &RecordBatch) -> RecordBatch {
    match batch.retain(|it| it.key != Some(b"a")).unwrap() {
        RetainResult::Some(batch, _) => batch,
        _ => panic!("the batch needs an a and another letter"),
    }
}

fn answer(batches: &[RecordBatch]) -> SourceRecords {
    SourceRecords {
        batches: batches.iter().flat_map(|it| it.bytes().to_vec()).collect(),
        start: ZERO,
        high_watermark: Offset::new(100),
        preferred_replica: None,
        aborted: Vec::new(),
    }
}

/// Returns a cursor that has copied "ab" to the offsets 4 and 5, and meets a new leader.
fn resumed() -> Cursor {
    let mut cursor = Cursor::new(Offset::new(6), Some(*batch(4, "ab").header()));
    cursor.begin((ZERO, Offset::new(100)), ZERO).unwrap();
    cursor
}

fn layout(cursor: &Cursor) -> Vec<(u64, u32)> {
    let headers = cursor.accepted.iter().map(RecordBatch::header);
    headers
        .map(|it| (it.base_offset.get(), it.record_count))
        .collect()
}

#[test]
fn fillers_keep_the_offsets_and_a_partial_batch_is_dropped() {
    let (mut cursor, far) = (resumed(), (1 << 30) + 20);
    assert_eq!(cursor.position(ZERO).get(), 5);
    let mut records = answer(&[
        batch(4, "ab"),
        batch(9, "c"),
        batch(far, "d"),
        batch(far + 1, "e"),
    ]);
    records.batches.truncate(records.batches.len() - 1);
    cursor.accept(&records, Terms::default()).unwrap();
    assert_eq!(
        layout(&cursor),
        [(6, 0), (9, 1), (10, 0), (far - 10, 0), (far, 1)]
    );
    assert_eq!(cursor.position(ZERO).get(), far + 1);
}

#[test]
fn only_compaction_excuses_another_last_batch() {
    let resent = batch(4, "ab").stamped(Offset::new(4), LeaderEpoch::new(4));
    for (first, is_excused) in [
        (batch(4, "ax"), false),
        (batch(4, "abc"), false),
        (batch(5, "b"), false),
        (resent, false),
        (without_a(&batch(4, "ab")), true),
        (batch(6, "c"), true),
    ] {
        for is_compacted in [false, true] {
            let (mut cursor, terms) = (
                resumed(),
                Terms {
                    is_compacted,
                    ..Terms::default()
                },
            );
            let result = cursor.accept(&answer(&[first.clone(), batch(9, "z")]), terms);
            let expected = (!(is_excused && is_compacted)).then_some(Cause::Diverged);
            assert_eq!(result.err().map(|it| it.cause()), expected, "{first:?}");
            assert_eq!(cursor.accepted.is_empty(), expected.is_some());
        }
    }
}

#[test]
fn the_source_must_reach_the_end_of_the_log() {
    for (start, end, floor, expected) in [
        (0, 5, 0, Err(Cause::Truncated)),
        (7, 9, 0, Err(Cause::Deleted)),
        (6, 9, 0, Ok(6)),
        (7, 9, 7, Ok(7)),
    ] {
        let (mut cursor, [start, end, floor]) = (resumed(), [start, end, floor].map(Offset::new));
        let begun = cursor.begin((start, end), floor).map_err(|it| it.cause());
        assert_eq!(begun.map(|()| cursor.position(floor).get()), expected);
    }
}

#[test]
fn a_skipped_range_takes_the_markers_of_open_transactions() {
    let (mut cursor, floor) = (resumed(), Offset::new(21));
    cursor.begin((floor, Offset::new(22)), floor).unwrap();
    let terms = Terms {
        floor,
        aborts: vec![batch(0, "m")],
        ..Terms::default()
    };
    cursor.accept(&answer(&[batch(20, "cd")]), terms).unwrap();
    assert_eq!(layout(&cursor), [(6, 1), (7, 0), (20, 2)]);
}

#[test]
fn a_late_copy_stops_at_the_first_trace_of_compaction() {
    let mut cursor = resumed();
    let terms = Terms {
        is_compacted: true,
        fears_compaction: true,
        ..Terms::default()
    };
    let records = answer(&[batch(4, "ab"), batch(6, "c"), batch(8, "d")]);
    let failure = cursor.accept(&records, terms).unwrap_err();
    assert_eq!((failure.cause(), failure.offset), (Cause::Compacted, 7));
}

#[test]
fn no_damaged_answer_leaves_a_hole_or_an_overlap() {
    let intact = answer(&[batch(4, "ab"), batch(6, "c"), batch(9, "de")]);
    for bit in 0..intact.batches.len() * 8 {
        let (mut cursor, mut bytes) = (resumed(), intact.batches.to_vec());
        bytes[bit / 8] ^= 1 << (bit % 8);
        let damaged = SourceRecords {
            batches: bytes.into(),
            ..intact.clone()
        };
        let failure = cursor.accept(&damaged, Terms::default()).err();
        let mut end = Offset::new(6);
        for batch in &cursor.accepted {
            assert_eq!(batch.header().base_offset, end, "bit {bit}");
            end = batch.header().next_offset();
        }
        assert!(failure.is_none_or(|it| it.offset == end.get()), "bit {bit}");
    }
}
