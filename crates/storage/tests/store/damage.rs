//! Corruption tests: a flipped bit in any byte is either detected or harmless.

use std::{sync::Arc, time::Duration};

use quipu_model::{Offset, TopicConfig};
use quipu_storage::{
    Store, StoreConfig, UnrecoveredStore,
    io::{Disk, FaultyDisk, ManualClock},
};

use super::support::*;

/// The number of bit flips that are tested at the same time, each in its own partition.
const PARTITION_COUNT: u32 = 64;

/// Returns a disk with partitions that each contain one sealed segment of about `bytes` bytes, and
/// the values in each partition.
fn sealed(bytes: usize) -> (FaultyDisk, Vec<Vec<u8>>) {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let records: Vec<_> = (0..bytes / 1024).map(|n| value(n as u64, 950)).collect();
    for partition in 0..PARTITION_COUNT {
        let config = TopicConfig {
            segment_bytes: bytes as u64,
            segment_ms: 1,
            ..TopicConfig::default()
        };
        let log = store.create_partition(key(partition), config).unwrap();
        let batches = records.iter().map(|value| batch(value)).collect();
        let done = submit(&log, 1, batches).unwrap();
        done.recv().unwrap().unwrap();
        log.roll_if_due((NOW.get() + 1000).into_timestamp())
            .unwrap();
        assert_eq!(log.state().segments, 1);
    }
    store.checkpoint().unwrap();
    store.close().unwrap();
    (disk, records)
}

trait IntoTimestamp {
    fn into_timestamp(self) -> quipu_model::TimestampMs;
}

impl IntoTimestamp for i64 {
    fn into_timestamp(self) -> quipu_model::TimestampMs {
        quipu_model::TimestampMs::new(self)
    }
}

/// Reads a partition, and checks that the result is correct or that the damage is detected. Returns
/// whether the partition is damaged.
fn check(store: &Store, partition: u32, expected: &[Vec<u8>], what: &str) -> bool {
    let log = store.partition(key(partition)).unwrap();
    match values(&log) {
        Ok(found) => {
            assert!(found == expected, "{what}: wrong bytes were served");
            false
        }
        Err(error) => {
            let damage = log.damage();
            assert!(damage.is_some(), "{what}: {error}");
            true
        }
    }
}

/// Flips a bit in every byte of a file, once while the store is open and once while it is closed.
/// Returns the number of detected flips and the number of tested bytes.
fn flip_every_byte(extension: &str, bytes: usize) -> (u64, u64) {
    let (disk, expected) = sealed(bytes);
    let path = |partition| format!("{}/{:020}-1.{extension}", dir(partition), 0);
    let len = disk.file_bytes(path(0)).unwrap().len() as u64;
    let len = if extension == "log" {
        data_bytes(&disk)
    } else {
        len
    };
    let mut found = 0;
    for start in (0..len).step_by(PARTITION_COUNT as usize) {
        let flips: Vec<(u32, u64)> = (0..PARTITION_COUNT)
            .map(|partition| (partition, start + u64::from(partition)))
            .filter(|(_, byte)| *byte < len)
            .collect();
        let flip = || {
            for (partition, byte) in &flips {
                disk.flip_bit(path(*partition), *byte, (byte % 8) as u8);
            }
        };
        let store = open(&disk);
        flip();
        let what = |byte: u64| format!("byte {byte} of .{extension}");
        for (partition, byte) in &flips {
            check(&store, *partition, &expected, &what(*byte));
        }
        drop(store);
        let (store, _) = try_open(&disk).unwrap();
        for (partition, byte) in &flips {
            found += u64::from(check(&store, *partition, &expected, &what(*byte)));
        }
        drop(store);
        flip();
        // The damage is remembered although the bit was flipped back.
        for (partition, _) in &flips {
            let mark = format!("{}/damaged", dir(*partition));
            if disk.exists(mark.as_ref()) {
                disk.remove_file(mark.as_ref()).unwrap();
            }
        }
    }
    (found, len)
}

fn data_bytes(disk: &FaultyDisk) -> u64 {
    let store = open(disk);
    store.partition(key(0)).unwrap().state().size_bytes
}

#[test]
fn detects_any_flipped_byte_in_a_sealed_segment() {
    let (found, len) = flip_every_byte("log", 64 << 10);
    assert_eq!(found, len);
    assert!(len > 60 << 10, "{len}");
}

#[test]
fn detects_any_flipped_byte_in_a_seal() {
    let (found, len) = flip_every_byte("seal", 64 << 10);
    assert_eq!(found, len);
}

#[test]
fn corrupt_index_or_producer_snapshot_is_harmless() {
    for extension in ["index", "producers"] {
        assert_eq!(flip_every_byte(extension, 16 << 10).0, 0, "{extension}");
    }
}

/// Brings the files up to date without a checkpoint. This truncation removes nothing.
fn write_segments(log: &quipu_storage::PartitionLog) {
    log.truncate_after(log.state().last).unwrap();
}

#[test]
fn seal_detects_earlier_corruption() {
    let disk = FaultyDisk::new(2);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    for n in 0..8 {
        append(&log, 1, &value(n, 1000));
    }
    write_segments(&log);
    // Flip a bit in the base offset of the second batch. The batch's checksum does not cover it.
    let second = log
        .read(Offset::ZERO, 1, Offset::new(8))
        .unwrap()
        .bytes
        .len() as u64;
    disk.flip_bit(format!("{}/{:020}-1.log", dir(0), 0), second + 7, 0);
    store.checkpoint().unwrap();
    assert!(disk.exists(format!("{}/{:020}-1.seal", dir(0), 0).as_ref()));
    // The seal contains the checksums of the appended bytes, not of the bytes on the disk.
    assert!(log.read(Offset::ZERO, 1, Offset::new(8)).is_err());
    assert!(log.damage().is_some());
}

#[test]
fn missing_segment_damages_only_its_partition() {
    let (disk, expected) = sealed(16 << 10);
    disk.remove_file(format!("{}/{:020}-1.log", dir(1), 0).as_ref())
        .unwrap();
    let (store, report) = try_open(&disk).unwrap();
    assert_eq!(report.damaged.len(), 1);
    assert!(report.damaged[0].to_string().contains("-1.log"));
    assert!(check(&store, 1, &expected, "missing"));
    assert!(!check(&store, 2, &expected, "another"));
    // The write-ahead log is kept for a damaged partition until the partition is removed.
    store.remove_partition(key(1)).unwrap();
    store.close().unwrap();
    open(&disk);
}

/// Returns a disk whose checkpoint contains an unsealed segment with three batches of two terms,
/// and the position of each batch.
fn unsealed() -> (FaultyDisk, Vec<u64>) {
    let disk = FaultyDisk::new(3);
    let store = open(&disk);
    let log = store.create_partition(key(0), small_segments()).unwrap();
    let mut starts = Vec::new();
    for (n, term) in [1, 1, 2].into_iter().enumerate() {
        starts.push(log.state().size_bytes);
        append(&log, term, &value(n as u64, 100));
    }
    starts.push(log.state().size_bytes);
    store.close().unwrap();
    assert!(!disk.exists(format!("{}/{:020}-1.seal", dir(0), 0).as_ref()));
    (disk, starts)
}

/// Flips a bit in the unsealed segment, and returns the position and the description of the damage
/// that recovery finds.
fn damage_of_flip(disk: &FaultyDisk, byte: u64, bit: u8) -> (u64, String) {
    let disk = disk.fork(1);
    let path = format!("{}/{:020}-1.log", dir(0), 0);
    disk.flip_bit(&path, byte, bit);
    let (store, report) = try_open(&disk).unwrap();
    let [damage] = &report.damaged[..] else {
        panic!("byte {byte}: {:?}", report.damaged);
    };
    assert_eq!(
        (damage.key, damage.path.to_str()),
        (key(0), Some(&path[..]))
    );
    let log = store.partition(key(0)).unwrap();
    assert!(values(&log).is_err(), "byte {byte} was served");
    assert!(submit(&log, 2, vec![batch(b"more")]).is_err());
    (damage.position, damage.detail.clone())
}

#[test]
fn recovery_detects_any_flipped_byte_in_an_unsealed_segment() {
    let (disk, starts) = unsealed();
    for batch in starts.windows(2) {
        for byte in batch[0]..batch[1] {
            let (position, detail) = damage_of_flip(&disk, byte, (byte % 8) as u8);
            assert_eq!(position, batch[0], "byte {byte}: {detail}");
        }
    }
}

#[test]
fn leader_epoch_must_match_the_entry_term() {
    let (disk, starts) = unsealed();
    // The leader epoch is in bytes 12 to 15 of a batch, which the batch's checksum does not cover.
    // The sign bit is not tested, because a header with a negative epoch is invalid.
    for (start, due) in starts.iter().zip([1i32, 1, 2]) {
        for bit in 0..31 {
            let (byte, epoch) = (start + 15 - bit / 8, due ^ (1 << bit));
            let (position, detail) = damage_of_flip(&disk, byte, (bit % 8) as u8);
            assert_eq!(position, *start);
            assert_eq!(
                detail,
                format!("a batch has leader epoch {epoch} instead of {due}")
            );
        }
    }
}

#[test]
fn scrub_finds_corruption_without_reads() {
    let (disk, _) = sealed(64 << 10);
    disk.flip_bit(format!("{}/{:020}-1.log", dir(5), 0), 40_000, 3);
    let config = StoreConfig {
        scrub_bytes_per_second: 1 << 30,
        ..small_store()
    };
    let clock = Arc::new(ManualClock::new(NOW));
    let unrecovered = UnrecoveredStore::open(Arc::new(disk), clock.clone(), config).unwrap();
    let (store, report) = unrecovered.recover().unwrap();
    assert!(
        report.damaged.is_empty(),
        "recovery should not read sealed segments"
    );
    let log = store.partition(key(5)).unwrap();
    eventually(|| {
        // The scrub keeps its rate by this clock.
        clock.advance(Duration::from_millis(1));
        log.damage().is_some()
    });
    assert!(store.partition(key(4)).unwrap().damage().is_none());
}

#[test]
fn read_detects_a_flipped_byte_in_an_unsealed_segment_of_any_origin() {
    for origin in ["appends", "recovery", "truncation"] {
        let disk = FaultyDisk::new(4);
        let mut store = open(&disk);
        // Each partition has one flip in its third batch, which is in an incomplete second block.
        let (mut third, mut kept) = (0, None);
        for partition in 0..PARTITION_COUNT {
            let log = store
                .create_partition(key(partition), TopicConfig::default())
                .unwrap();
            append(&log, 1, &value(0, 70_000));
            append(&log, 1, &value(1, 100));
            third = log.state().size_bytes;
            append(&log, 1, &value(2, 100));
            kept = log.state().last;
        }
        if origin == "recovery" {
            store.close().unwrap();
            drop(store);
            store = open(&disk);
        }
        for partition in 0..PARTITION_COUNT {
            let log = store.partition(key(partition)).unwrap();
            append(&log, 1, &value(3, 100));
            if origin == "truncation" {
                log.truncate_after(kept).unwrap();
            }
            write_segments(&log);
            let expected = values(&log).unwrap();
            let path = format!("{}/{:020}-1.log", dir(partition), 0);
            disk.flip_bit(path, third + u64::from(partition), (partition % 8) as u8);
            let what = format!("byte {partition} after {origin}");
            let read = log.read(Offset::new(2), 1, Offset::new(3));
            assert!(read.is_err(), "{what}");
            assert!(check(&store, partition, &expected, &what), "{what}");
        }
    }
}

#[test]
fn scrub_finds_corruption_in_an_active_segment() {
    let (disk, starts) = unsealed();
    let config = StoreConfig {
        scrub_bytes_per_second: 1 << 30,
        ..small_store()
    };
    let (interval, clock) = (config.scrub_interval, Arc::new(ManualClock::new(NOW)));
    let unrecovered = UnrecoveredStore::open(Arc::new(disk.clone()), clock.clone(), config);
    let (store, _) = unrecovered.unwrap().recover().unwrap();
    disk.flip_bit(format!("{}/{:020}-1.log", dir(0), 0), starts[1] + 90, 3);
    let log = store.partition(key(0)).unwrap();
    eventually(|| {
        clock.advance(interval);
        // The request wakes the worker, whose timer does not follow this clock.
        store.share_checkpoint(Box::new(drop));
        log.damage().is_some()
    });
}
