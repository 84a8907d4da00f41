//! Tests of the read-only inspection of a data directory.

use std::sync::Arc;

use quipu_storage::{
    OpenError,
    inspect::{DumpItem, dump, verify},
    io::{Disk, FaultyDisk},
};

use super::support::*;

/// Returns a closed directory with a sealed segment, an unsealed one, and records that are only in
/// the write-ahead log.
fn filled() -> FaultyDisk {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for n in 0..6 {
        append(&log, 1, &value(n, 900));
    }
    store.checkpoint().unwrap();
    append(&log, 1, &value(6, 900));
    // This truncation removes nothing, but waits until the segment is written.
    log.truncate_after(log.state().last).unwrap();
    disk
}

fn file(extension: &str) -> String {
    format!("{}/{:020}-1.{extension}", dir(0), 0)
}

fn dump_items(disk: &FaultyDisk, path: &str) -> (Vec<DumpItem>, Result<(), OpenError>) {
    let mut items = Vec::new();
    let outcome = dump(disk, path.as_ref(), &mut |item| {
        assert_eq!(item.to_string().lines().count(), 1);
        items.push(item);
    });
    (items, outcome)
}

#[test]
fn dump_supports_every_file_type() {
    let disk = filled();
    let wal: Vec<_> = disk.list("wal".as_ref()).unwrap();
    let wal = format!("wal/{}", wal[0]);
    let counts = [
        (file("log"), 4),
        (format!("{}/{:020}-1.log", dir(0), 4), 3),
        (file("index"), 4),
        (file("seal"), 1),
        (file("producers"), 0),
        ("raft-state".to_owned(), 4),
    ];
    for (path, count) in counts {
        let (items, outcome) = dump_items(&disk, &path);
        outcome.unwrap();
        assert_eq!(items.len(), count, "{path}: {items:?}");
    }
    let (items, outcome) = dump_items(&disk, &wal);
    outcome.unwrap();
    let batches = items
        .iter()
        .filter(|item| item.to_string().contains(" batch "));
    assert_eq!(batches.count(), 7);
    assert!(dump_items(&disk, "LOCK").1.is_err());
}

#[test]
fn dump_continues_after_corruption_and_reports_position() {
    let disk = filled();
    disk.flip_bit(file("log"), 1500, 1);
    let (items, outcome) = dump_items(&disk, &file("log"));
    let bases = items.iter().map(|item| match item {
        DumpItem::Batch { header, .. } => Some(header.base_offset.get()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(bases), [Some(0), None, Some(2), Some(3)]);
    let error = outcome.unwrap_err();
    assert!(
        matches!(
            error,
            OpenError::Damaged {
                position: 900..1500,
                ..
            }
        ),
        "{error}"
    );
}

/// Returns the files in which a verification finds problems.
fn problem_paths(disk: &FaultyDisk) -> Vec<String> {
    let before = (disk.writes(), disk.syncs());
    let report = verify(&(Arc::new(disk.clone()) as Arc<dyn Disk>)).unwrap();
    assert_eq!(
        (disk.writes(), disk.syncs()),
        before,
        "the verification changed the disk"
    );
    let path = |problem: &quipu_storage::inspect::Problem| problem.path.display().to_string();
    report.problems.iter().map(path).collect()
}

#[test]
fn intact_directory_has_no_problems() {
    let disk = filled();
    let report = verify(&(Arc::new(disk.clone()) as Arc<dyn Disk>)).unwrap();
    assert_eq!(report.problems, []);
    assert_eq!(
        (report.partitions, report.segments, report.batches),
        (1, 2, 6)
    );
    assert!(report.wal_records >= 1);
    let store = open(&disk);
    let refused = verify(&(Arc::new(disk.clone()) as Arc<dyn Disk>));
    assert!(matches!(refused, Err(OpenError::InUse)));
    drop(store);
    assert!(
        problem_paths(&disk).is_empty(),
        "a start without a checkpoint should not cause problems"
    );
}

#[test]
fn verify_names_each_corrupt_file() {
    let wal = |disk: &FaultyDisk| format!("wal/{}", disk.list("wal".as_ref()).unwrap()[0]);
    let paths = [
        "FORMAT".to_owned(),
        "raft-state".to_owned(),
        file("log"),
        file("seal"),
        format!("{}/{:020}-1.log", dir(0), 4),
        wal(&filled()),
    ];
    for path in paths {
        let disk = filled();
        disk.flip_bit(&path, 10, 2);
        assert!(
            problem_paths(&disk).contains(&path),
            "{path}: {:?}",
            problem_paths(&disk)
        );
        let disk = filled();
        disk.remove_file(path.as_ref()).unwrap();
        let named = |fault: &String| *fault == path || path.starts_with(fault.as_str());
        assert!(
            problem_paths(&disk).iter().any(named),
            "{path}: {:?}",
            problem_paths(&disk)
        );
    }
}

#[test]
fn stale_index_is_listed_but_is_no_problem() {
    let index = file("index");
    for lost in [false, true] {
        let disk = filled();
        match lost {
            true => disk.remove_file(index.as_ref()).unwrap(),
            false => disk.flip_bit(&index, 10, 2),
        }
        let report = verify(&(Arc::new(disk.clone()) as Arc<dyn Disk>)).unwrap();
        assert_eq!(report.problems, []);
        assert_eq!(report.stale_indexes, [std::path::PathBuf::from(&index)]);
        // The store opens nevertheless.
        let log = open(&disk).partition(key(0)).unwrap();
        assert_eq!(values(&log).unwrap().len(), 7);
    }
}

#[test]
fn directory_has_no_problems_after_power_loss() {
    for seed in 0..50 {
        let disk = filled().fork(seed);
        disk.crash();
        assert_eq!(problem_paths(&disk), Vec::<String>::new(), "seed {seed}");
    }
}
