//! The stored records.

use std::collections::BTreeMap;

use quipu_model::Offset;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::harness::{Harness, group, member, range};
use crate::{
    StoredRecord,
    queue::{
        AcknowledgeKind::{Accept, Release},
        GroupSettings, QueueNotification, QueueRecord,
        change::{Change, Chunk, Unfinished},
        locks::{Counts, Tenths},
        snapshot::{Snapshots, Step},
    },
};

/// A record with every kind of change.
fn full_record() -> QueueRecord {
    let ranges = vec![range(7, 9), range(1 << 40, (1 << 40) + 1)];
    let counts = Counts {
        deliveries: 300,
        failures: 2,
    };
    let run = |first, end, lock| Unfinished {
        range: range(first, end),
        counts,
        lock,
    };
    let runs = vec![
        run(5, 6, Some((member("b"), Tenths(300)))),
        run(6, 9, None),
        run(20, 500, Some((member("a"), Tenths(0)))),
    ];
    let chunk = Chunk {
        range: range(5, u64::MAX),
        next: Offset::new(600),
        runs,
        details: Box::default(),
    };
    let changes = vec![
        Change::Start(Offset::new(300)),
        Change::Lock {
            member: member("a"),
            duration: Tenths(300),
            ranges: ranges.clone(),
        },
        Change::Renew {
            duration: Tenths(10),
            ranges: ranges.clone(),
        },
        Change::Finish(ranges.clone()),
        Change::Return {
            failed: true,
            ranges,
        },
        Change::Delete,
        Change::Snapshot(chunk),
    ];
    QueueRecord {
        group: group(),
        changes,
    }
}

#[test]
fn records_round_trip() {
    let record = full_record();
    let (key, value) = record.encode();
    let decoded = QueueRecord::decode(Some(&key), value.as_deref()).unwrap();
    assert_eq!(decoded, Some(record));
    assert!(QueueRecord::decode(Some(b""), None).unwrap().is_none());
    assert!(QueueRecord::decode(None, None).is_err());
    assert!(QueueRecord::decode(Some(b"g"), Some(&[2])).is_err());
}

/// Data that is already stored must stay readable.
#[test]
fn the_format_is_stable() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 10);
    harness
        .acknowledge(&a, &[(0, 2, Accept), (4, 5, Release)])
        .unwrap();
    let values: Vec<_> = harness
        .log
        .iter()
        .map(|(_, value)| value.clone().unwrap())
        .collect();
    let expected: [&[u8]; 3] = [
        &[1, 1, 0],
        // Member "a" locks one range, from 0 on, of 10 records, for 300 tenths of a second.
        &[1, 2, 1, b'a', 0xac, 2, 1, 0, 10],
        &[1, 4, 1, 0, 2, 5, 1, 1, 4, 1, 11, 0xc0, 0x84, 0x3d, 1, 4, 1],
    ];
    assert_eq!(values, expected);
}

#[test]
fn damaged_records_are_refused_without_harm() {
    let (key, value) = full_record().encode();
    let value = value.unwrap();
    let mut random = SmallRng::seed_from_u64(1);
    for _ in 0..20_000 {
        let mut damaged = value.clone();
        let position = random.random_range(0..damaged.len());
        damaged[position] = random.random();
        damaged.truncate(random.random_range(position..=damaged.len()));
        // Some damage is not noticed here. The checksum of the record batch detects it.
        let _ = QueueRecord::decode(Some(&key), Some(&damaged));
    }
}

#[test]
fn a_snapshot_replaces_earlier_records() {
    let a = member("a");
    let mut harness = Harness::with_group(GroupSettings::default());
    harness.acquire(&a, 1);
    let mut stored = 0;
    let superseded = |it: &QueueNotification| matches!(it, QueueNotification::Superseded(_));
    while !harness.notifications.iter().any(superseded) {
        let (first, end, _) = harness.acquire(&a, 50)[0];
        harness.acknowledge(&a, &[(first, end, Accept)]).unwrap();
        stored += 1;
        assert!(stored < 100_000, "no snapshot");
    }
    // More than a mebibyte of changes is needed for a snapshot. After it, little is left.
    assert!(stored > 5_000 && harness.log.len() < 10, "{stored}");
    let before = harness.view();
    harness.restart();
    assert_eq!(harness.view(), before);
    assert_eq!((before.start.get(), before.locked), (0, 1));
}

#[test]
fn a_snapshot_that_does_not_begin_is_due_again() {
    let mut snapshots = Snapshots::default();
    for _ in 0..2 {
        snapshots.count_change(2 << 20);
        let step = snapshots.advance(&BTreeMap::new(), Tenths::default());
        assert!(matches!(step, Step::Due), "{step:?}");
    }
}
