//! Writes of whole blocks. The faulty disk refuses other ones.

use super::*;

#[test]
fn torn_write_keeps_the_acknowledged_records_of_its_first_block() {
    let config = WalConfig {
        file_bytes: 32 << 10,
        ..SMALL
    };
    for seed in 0..20 {
        let (disk, mut durable) = (FaultyDisk::new(seed), 0);
        for _ in 0..8 {
            let (wal, _, records) = open(&disk, config, Lsn::default()).unwrap();
            let found = records.len() as u64;
            assert!(found >= durable, "seed {seed}");
            assert_eq!(
                indexes(&records),
                (0..found).collect::<Vec<_>>(),
                "seed {seed}"
            );
            durable = found + 2;
            append(&wal, found..durable);
            // A failed sync applies any choice of its sectors.
            disk.fail_sync_at(1);
            let group = (durable..durable + 12).map(indexed_record).collect();
            drop(submit(&wal, group).recv().unwrap());
            drop(wal);
            disk.crash();
        }
    }
}

#[test]
fn large_group_is_encoded_in_parts() {
    let config = WalConfig {
        file_bytes: 4 << 20,
        max_bytes: 8 << 20,
        ..SMALL
    };
    // The group starts within a block, and at the start of one.
    for first_len in [100, 4096 - 64 - 72] {
        let disk = FaultyDisk::new(1);
        let (wal, ..) = open(&disk, config, Lsn::default()).unwrap();
        submit(&wal, vec![record(0, vec![1; first_len])])
            .recv()
            .unwrap()
            .unwrap();
        submit(&wal, (1..7000).map(indexed_record).collect())
            .recv()
            .unwrap()
            .unwrap();
        append(&wal, 7000..7001);
        drop(wal);
        disk.crash();
        let (_, _, records) = open(&disk, config, Lsn::default()).unwrap();
        assert_eq!(indexes(&records[1..]), (1..7001).collect::<Vec<_>>());
    }
}
