//! Tests a node with several data directories.

use quipu_model::TopicConfig;
use quipu_storage::{OpenError, Stores, io::FaultyDisk};

use crate::support::{key, try_open};

fn open(disks: &[&FaultyDisk]) -> Result<Stores, OpenError> {
    let opened = disks.iter().zip(1..);
    let mut opened =
        opened.map(|(disk, number)| (format!("/{number}").into(), try_open(disk).unwrap().0));
    Stores::open(opened.next().unwrap(), opened.collect(), |_| Ok(Vec::new()))
}

fn refusal(disks: &[&FaultyDisk]) -> String {
    open(disks).unwrap_err().to_string()
}

fn disk(capacity: u64) -> FaultyDisk {
    let disk = FaultyDisk::new(1);
    disk.set_capacity(capacity);
    disk
}

fn create(stores: &Stores, partitions: std::ops::Range<u32>) {
    let wanted: Vec<_> = partitions
        .map(|it| (key(it), TopicConfig::default()))
        .collect();
    stores.create_partitions(&wanted).unwrap();
}

fn partitions_on(disk: &FaultyDisk) -> usize {
    try_open(disk).unwrap().0.partitions().len()
}

#[test]
fn partitions_are_spread_by_room_and_stay_where_they_are() {
    let (small, large) = (disk(1 << 30), disk(3 << 30));
    create(&open(&[&small, &large]).unwrap(), 0..1);
    assert_eq!([&small, &large].map(partitions_on), [1, 0]);
    create(&open(&[&small, &large]).unwrap(), 0..40);
    assert_eq!([&small, &large].map(partitions_on), [10, 30]);

    let added = disk(1 << 30);
    let stores = open(&[&small, &added, &large]).unwrap();
    create(&stores, 0..45);
    stores.remove_partition(key(44)).unwrap();
    drop(stores);
    assert_eq!([&small, &added, &large].map(partitions_on), [10, 4, 30]);
}

#[test]
fn node_does_not_start_without_one_of_its_directories() {
    let (first, second, empty) = (disk(1 << 30), disk(1 << 30), disk(1 << 30));
    create(&open(&[&first, &second]).unwrap(), 0..4);
    [&first, &second].iter().for_each(|disk| disk.crash());
    for disks in [&[&first][..], &[&first, &empty]] {
        let error = refusal(disks);
        assert!(
            error.contains("needs its further directory, which was /2"),
            "{error}"
        );
    }
    assert!(refusal(&[&second, &first]).contains("is not the first one"));
    assert!(refusal(&[&second]).contains("is not the first one"));
    for data in [&first, &second] {
        assert!(refusal(&[&empty, data]).contains("/2 has data that does not belong to /1"));
    }
    assert_eq!(open(&[&first, &second]).unwrap().partitions().len(), 4);
}

#[test]
fn node_with_a_full_disk_starts() {
    let (first, second) = (disk(1 << 30), disk(1 << 30));
    create(&open(&[&first, &second]).unwrap(), 0..4);
    [&first, &second]
        .iter()
        .for_each(|disk| disk.set_capacity(0));
    assert_eq!(open(&[&first, &second]).unwrap().partitions().len(), 4);
}
