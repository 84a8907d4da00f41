//! A compaction and the uploads of its partition do not void each other's work.

use quipu_model::{LeaderEpoch, Offset, TimestampMs, batch::Compression};
use quipu_remote::Change;
use quipu_storage::{ControlKind, RewriteTurn};

use super::harness::Harness;

const OBJECT_BYTES: usize = 1 << 20;

/// Writes new values of the same keys, each in its own segment, and makes them compactable.
fn write(harness: &mut Harness, rounds: u8) {
    for round in 0..rounds {
        let records: Vec<_> = (0..12)
            .map(|key| (Some(key), Some(vec![round; 300])))
            .collect();
        harness.append(&records, Compression::None, 1);
    }
    let far = TimestampMs::new(harness.now() + harness.config.segment_ms as i64);
    harness.log.roll_if_due(far).unwrap();
}

fn next_upload(harness: &Harness) -> (Offset, Option<RewriteTurn>) {
    let end = harness.log.state().end_offset;
    let (start, turn) = harness.log.upload_start(end, None, OBJECT_BYTES);
    (start.offset, turn)
}

fn upload(harness: &mut Harness) {
    let range = (next_upload(harness).0, harness.log.state().end_offset);
    let built = harness.log.build_object(
        range,
        OBJECT_BYTES,
        LeaderEpoch::new(1),
        0,
        false,
        quipu_remote::Priority::Yielding,
    );
    let built = built.unwrap().unwrap();
    let change = Change::Uploaded {
        log_start: Offset::ZERO,
        objects: vec![built.object],
        epochs: built.epochs,
    };
    harness.commit(ControlKind::Remote, change.encode());
    harness
        .log
        .apply_remote(harness.log.state().last.unwrap().index);
    harness.purge();
}

#[test]
fn objects_are_replaced_between_passes_and_new_records_are_added_meanwhile() {
    let mut harness = Harness::new(1, 1 << 20);
    harness.config.remote.is_uploaded = true;
    harness.log.set_config(harness.config.clone());
    write(&mut harness, 20);
    upload(&mut harness);
    let (uploaded, size) = (harness.log.remote().end(), harness.log.state().size_bytes);
    while harness.log.state().size_bytes > size / 3 {
        assert!(harness.manual_compactor.step());
    }
    write(&mut harness, 1);
    assert_eq!(next_upload(&harness).0, uploaded, "the pass still runs");
    assert!(!harness.log.is_replacement_due());
    upload(&mut harness);
    harness.manual_compactor.finish();

    assert!(harness.log.is_replacement_due());
    assert_eq!(harness.log.replacement(), Some(Offset::ZERO..uploaded));
    let turn = harness.log.take_turn();
    write(&mut harness, 2);
    harness.purge();
    let mark = harness.log.compaction_mark();
    harness.manual_compactor.finish();
    assert_eq!(harness.log.compaction_mark(), mark, "the upload still runs");
    drop(turn);
    harness.manual_compactor.finish();
    harness.check_compact();
}
