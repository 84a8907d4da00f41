//! A partition forgets departed producers and past control entries.

use quipu_model::TopicConfig;
use quipu_storage::{Control, ControlKind, LogEntry, Payload, io::FaultyDisk};

use super::support::*;

/// Writes one record for each restore point, and purges as the replication does.
fn checkpoint_bytes_after(points: u64) -> usize {
    let disk = FaultyDisk::new(1);
    let store = open(&disk);
    let log = store.create_partition(key(0), TopicConfig::default());
    let log = log.unwrap();
    for point in 1..=points {
        let (kind, bytes) = (ControlKind::Blank, value(point, 79).into());
        let (id, payload) = (next_id(&log, 1), Payload::Control(Control { kind, bytes }));
        log.append(vec![LogEntry { id, payload }], Box::new(drop))
            .unwrap();
        append(&log, 1, &value(point, 10));
        log.set_applied(log.state().last.unwrap(), None);
        if point % 100 == 0 {
            store.checkpoint().unwrap();
            if let Some((last, next)) = log.transfer_purge_point(64 << 20) {
                log.purge(last, next).unwrap();
            }
        }
    }
    store.close().unwrap();
    let store = open(&disk);
    let found = values(&store.partition(key(0)).unwrap()).unwrap();
    assert!(
        found
            .into_iter()
            .eq((1..=points).map(|point| value(point, 10)))
    );
    disk.file_bytes("raft-state").unwrap().len()
}

#[test]
fn a_quiet_partition_keeps_the_control_entries_of_two_segments() {
    for points in [200, 2000] {
        let bytes = checkpoint_bytes_after(points);
        assert!(bytes < 13_000 + 2 * points as usize, "{bytes} bytes");
    }
}
