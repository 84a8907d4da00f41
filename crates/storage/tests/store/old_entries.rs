//! The entries for which a read may have to wait for the disk.

use quipu_model::{RaftIndex, TopicConfig};
use quipu_storage::io::FaultyDisk;

use super::support::*;

#[test]
fn entries_are_old_in_closed_segments_and_far_from_the_end() {
    let store = open(&FaultyDisk::new(1));
    let configs = [(small_segments(), 100), (TopicConfig::default(), 50_000)];
    for (partition, (config, len)) in (0..).zip(configs) {
        let log = store.create_partition(key(partition), config).unwrap();
        let first = next_id(&log, 1).index;
        append(&log, 1, &value(0, len));
        assert!(!log.is_old_entry(first));
        for number in 1..100 {
            append(&log, 1, &value(number, len));
        }
        let end = next_id(&log, 1).index;
        assert!(log.is_old_entry(first));
        assert!(!log.is_old_entry(RaftIndex::new(end.get() - 1)));
        assert_eq!(log.entries(first, end, 1).unwrap().len(), 1);
        assert_eq!(log.entries(first, end, usize::MAX).unwrap().len(), 100);
    }
}
