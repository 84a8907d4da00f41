//! Tests of opening a data directory: which directories are rejected, and what recovery reports.

use quipu_model::Position;
use quipu_storage::{
    OpenError,
    io::{Disk, DiskFile, FaultyDisk, OpenMode},
};

use super::support::*;

fn with_records(count: u64) -> FaultyDisk {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for n in 0..count {
        append(&log, 1, &value(n, 900));
    }
    drop(store);
    disk
}

/// Replaces the content of a file.
fn put(disk: &FaultyDisk, path: &str, bytes: &[u8]) {
    disk.remove_file(path.as_ref()).unwrap();
    let file: std::sync::Arc<dyn DiskFile> = disk.open(path.as_ref(), OpenMode::CreateNew).unwrap();
    file.write_at(Position::default(), &[bytes]).unwrap();
}

#[test]
fn directory_cannot_be_opened_twice() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    assert!(matches!(try_open(&disk), Err(OpenError::InUse)));
    store.close().unwrap();
    open(&disk);
}

#[test]
fn newer_format_is_rejected() {
    let disk = with_records(1);
    let lines = "quipu 2\ndirectory 00000000-0000-4000-8000-000000000000\n";
    let text = format!("{lines}crc {:08x}\n", crc32fast::hash(lines.as_bytes()));
    put(&disk, "FORMAT", text.as_bytes());
    let error = try_open(&disk).unwrap_err();
    assert!(
        matches!(
            error,
            OpenError::NewerFormat {
                found: 2,
                supported: 1,
                ..
            }
        ),
        "{error}"
    );
    assert!(
        error.to_string().starts_with("FORMAT has format 2"),
        "{error}"
    );
}

#[test]
fn a_state_format_from_before_the_first_release_is_rejected() {
    let disk = with_records(1);
    open(&disk).close().unwrap();
    let mut state = disk.file_bytes("raft-state").unwrap().to_vec();
    state.truncate(state.len() - 4);
    state[8] = 4;
    state.extend(crc32fast::hash(&state).to_le_bytes());
    put(&disk, "raft-state", &state);
    let error = try_open(&disk).unwrap_err().to_string();
    assert!(error.contains("format 4, which no release"), "{error}");
}

#[test]
fn detects_any_flipped_byte_in_format_and_raft_state() {
    let disk = with_records(3);
    open(&disk).close().unwrap();
    for path in ["FORMAT", "raft-state"] {
        for byte in 0..disk.file_bytes(path).unwrap().len() as u64 {
            disk.flip_bit(path, byte, (byte % 8) as u8);
            let opened = try_open(&disk);
            assert!(
                matches!(&opened, Err(OpenError::Damaged { path: named, .. }) if named.to_str() == Some(path)),
                "byte {byte} of {path}: {opened:?}"
            );
            disk.flip_bit(path, byte, (byte % 8) as u8);
        }
    }
    open(&disk);
}

#[test]
fn error_names_the_missing_file() {
    for path in ["FORMAT", "raft-state"] {
        let disk = with_records(1);
        disk.remove_file(path.as_ref()).unwrap();
        let error = try_open(&disk).unwrap_err();
        assert!(error.to_string().starts_with(path), "{error}");
    }
    let disk = with_records(1);
    open(&disk).close().unwrap();
    for name in disk.list("wal".as_ref()).unwrap() {
        disk.remove_file(format!("wal/{name}").as_ref()).unwrap();
    }
    let error = try_open(&disk).unwrap_err();
    assert!(error.to_string().starts_with("wal is damaged"), "{error}");
}

#[test]
fn partition_without_directory_is_damaged_unless_the_wal_has_all_of_it() {
    for checkpointed in [false, true] {
        let disk = with_records(2);
        if checkpointed {
            open(&disk).close().unwrap();
        }
        disk.remove_dir_all(dir(0).as_ref()).unwrap();
        let (store, report) = try_open(&disk).unwrap();
        assert_eq!(report.damaged.len(), usize::from(checkpointed));
        let read = values(&store.partition(key(0)).unwrap());
        assert_eq!(read.ok().map(|it| it.len()), (!checkpointed).then_some(2));
    }
}

/// Returns the file and the position of a value in the write-ahead log.
fn find_in_wal(disk: &FaultyDisk, record: &[u8]) -> (String, u64) {
    let names = disk.list("wal".as_ref()).unwrap();
    let paths = names.iter().map(|name| format!("wal/{name}"));
    paths
        .filter_map(|path| {
            let bytes = disk.file_bytes(&path)?;
            let at = bytes
                .windows(record.len())
                .position(|window| window == record)?;
            Some((path, at as u64))
        })
        .next()
        .unwrap()
}

#[test]
fn torn_wal_tail_is_cut_but_corruption_is_an_error() {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for n in 0..3 {
        append(&log, 1, &value(n, 900));
    }
    // The log had no time to write a mark, so nothing shows that the last record was durable.
    let fork = disk.fork(1);
    drop(store);
    let (path, at) = find_in_wal(&fork, &value(2, 900));
    let corrupt = fork.fork(1);
    fork.flip_bit(&path, at, 0);
    match try_open(&fork) {
        Ok((store, report)) => {
            assert!(report.torn_bytes > 900);
            let log = store.partition(key(0)).unwrap();
            assert_eq!(values(&log).unwrap(), [value(0, 900), value(1, 900)]);
        }
        // On a slow machine, the log may have been idle long enough to write a mark. The flipped
        // bit is then reported as corruption.
        Err(error) => assert!(matches!(error, OpenError::Damaged { .. }), "{error}"),
    }
    let (path, at) = find_in_wal(&corrupt, &value(0, 900));
    corrupt.flip_bit(&path, at, 0);
    let error = try_open(&corrupt).unwrap_err();
    assert!(error.to_string().starts_with("wal/"), "{error}");
    assert!(
        error.to_string().contains("nothing was changed or deleted"),
        "{error}"
    );
}
