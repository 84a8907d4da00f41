//! The files that describe transactions: their formats, their loss, and their inspection.

use std::{path::Path, sync::Arc};

use quipu_model::{
    Decision::{Abort, Commit},
    Offset,
    batch::Compression,
};
use quipu_storage::{
    inspect::{dump, verify},
    io::Disk,
};

use super::replica::{Replica, data, marker};
use crate::compaction::{
    harness::{Harness, batch},
    repair::repair,
};

/// Returns a log with two sealed segments that contain transactions, and a plain one between them.
fn sealed() -> Replica {
    let mut replica = Replica::new();
    replica.write([
        data(1, 0, &[1], 1),
        marker(1, 0, 7, Commit),
        data(1, 0, &[1], 2),
    ]);
    replica.roll();
    replica.write([marker(1, 0, 8, Abort), data(2, 0, &[2], 3)]);
    replica.roll();
    replica.harness.reopen();
    replica
}

/// Restarts the replica. Returns the number of stale index files.
fn verify_and_restart(replica: &mut Replica) -> usize {
    replica.harness.store.take().unwrap().close().unwrap();
    let report = verify(&(Arc::new(replica.harness.disk.clone()) as _)).unwrap();
    assert_eq!(report.problems, []);
    replica.harness.open_again();
    report.stale_indexes.len()
}

#[test]
fn corrupt_or_missing_files_are_rebuilt() {
    for (extension, stale) in [(".markers", 1), (".producers", 0)] {
        let mut replica = sealed();
        let disk = replica.harness.disk.clone();
        let files = replica.files(extension);
        let last = files.last().unwrap();
        for byte in 0..disk.file_bytes(last).unwrap().len() as u64 {
            disk.flip_bit(last, byte, 0);
            assert_eq!(verify_and_restart(&mut replica), stale);
            replica.check();
            disk.flip_bit(last, byte, 0);
        }
        for path in files.iter().rev() {
            disk.remove_file(path).unwrap();
            replica.harness.reopen();
            replica.check();
        }
    }
}

#[test]
fn marker_index_of_another_segment_is_ignored() {
    let mut replica = sealed();
    let files = replica.files(".markers");
    replica.harness.disk.rename(&files[1], &files[0]).unwrap();
    assert_eq!(verify_and_restart(&mut replica), 2);
    replica.check();
}

#[test]
fn marker_indexes_follow_their_segments() {
    let mut replica = sealed();
    assert_eq!(verify_and_restart(&mut replica), 0);
    replica.move_to(&mut Harness::new(2, 1 << 20));
    assert_eq!(verify_and_restart(&mut replica), 0);
    replica.compact();
    assert_eq!(verify_and_restart(&mut replica), 0);
    assert_eq!(replica.files(".markers").len(), 2);
    replica.trim(replica.model.high_watermark());
    replica.checkpoint();
    assert!(replica.files(".markers").is_empty());
}

#[test]
fn corrupt_marker_fails_the_read_until_it_is_repaired() {
    let (mut replica, donor) = (sealed(), sealed());
    let index = replica.files(".markers").pop().unwrap();
    replica.harness.disk.remove_file(&index).unwrap();
    // This bit turns the abort into a commit.
    replica
        .harness
        .disk
        .flip_bit(index.with_extension("log"), 69, 0);
    replica.harness.reopen();
    let log = replica.log();
    assert!(
        log.read_committed(Offset::ZERO, 1 << 20, replica.stable())
            .is_err()
    );
    repair(log, donor.log());
    replica.check();
}

#[test]
fn log_without_transactions_keeps_its_formats() {
    let mut replica = Replica::new();
    replica.write([batch(&[(Some(1), None)], Compression::None, (5, 0), 1)]);
    replica.roll();
    replica.checkpoint();
    assert!(replica.files(".markers").is_empty());
    let file = replica
        .harness
        .disk
        .file_bytes(&replica.files(".producers")[0]);
    let state = replica.log().state();
    let manifest = replica
        .log()
        .manifest(state.last.unwrap(), state.end_offset);
    for table in [file.unwrap(), manifest.unwrap().producers.to_vec()] {
        assert!(table.starts_with(b"QUIPUPRD\x01\0\0\0"));
        assert_eq!(table.len(), 63);
    }
}

#[test]
fn dump_shows_transactions() {
    let replica = sealed();
    let lines = |path: &Path| {
        let mut lines = Vec::new();
        let mut visit = |item| lines.push(format!("{item}"));
        dump(&replica.harness.disk, path, &mut visit).unwrap();
        lines
    };
    let first = |extension| lines(&replica.files(extension)[0]);
    assert_eq!(first(".log")[2], "  commit transaction 7");
    assert_eq!(first(".markers"), ["producer 1 offset 1 commit"]);
    assert!(first(".producers")[0].starts_with("producer 1 epoch 0 open-since 2 last-ended 7 "));
}
