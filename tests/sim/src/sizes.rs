//! The sizes of files and the intervals of maintenance. They are small, so that rare events occur
//! often.

use std::time::Duration;

use quipu_model::{CleanupPolicy, TopicConfig};
use quipu_storage::StoreConfig;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sizes {
    divisor: u64,
    retained_records: u64,
    wal_max_bytes: u64,
}

impl Sizes {
    pub(crate) const NORMAL: Self = Self {
        divisor: 1,
        retained_records: 300,
        // A follower's largest request of 1 MiB must fit beside the bytes that start no checkpoint.
        wal_max_bytes: 3 << 19,
    };
    /// The write-ahead log takes the parts of a large step of the keyspace.
    pub(crate) const WIDE: Self = Self {
        wal_max_bytes: 8 << 20,
        ..Self::NORMAL
    };
    /// For short runs that write few records.
    pub(crate) const TINY: Self = Self {
        divisor: 8,
        ..Self::NORMAL
    };
    /// Retention keeps a log whose copy takes a minute.
    pub(crate) const LONG: Self = Self {
        retained_records: 6000,
        ..Self::NORMAL
    };

    pub(crate) fn store_config(self) -> StoreConfig {
        StoreConfig {
            wal_file_bytes: (64 << 10) / self.divisor,
            checkpoint_bytes: (160 << 10) / self.divisor,
            min_split_state_bytes: 0,
            // Tables of a few producers are mapped.
            max_heap_producer_bytes: 256,
            // A start finds batches with and without a summary.
            min_summarized_bytes: 4096 / self.divisor,
            wal_max_bytes: self.wal_max_bytes,
            // Both ways to make a batch durable are common.
            min_referenced_bytes: 1024 / self.divisor,
            // Reads from memory and from the disk are both common.
            tail_bytes: (32 << 10) / self.divisor,
            // Pieces are common, and some batches are larger than a piece.
            segment_write_bytes: 2048 / self.divisor,
            scrub_interval: Duration::from_secs(20),
            // This is too little for all keys, so most partitions need several passes.
            compaction_memory_bytes: 1000,
            // A few batches fill the table of a key index, so runs are often written and merged.
            key_table_bytes: (16 << 10) / self.divisor,
            // Crashes often meet the erasure of deleted records.
            erase_within: Duration::from_secs(10),
            ..StoreConfig::default()
        }
    }

    /// Each start of a replica draws anew, so indexes are also added and removed.
    pub(crate) fn topic_config(self, compacts: bool, random: u64) -> TopicConfig {
        TopicConfig {
            has_key_index: !random.is_multiple_of(4),
            segment_bytes: (24 << 10) / self.divisor,
            index_interval_bytes: 2048,
            cleanup: CleanupPolicy {
                delete: !compacts,
                compact: compacts,
            },
            delete_retention_ms: 20_000 / self.divisor,
            ..TopicConfig::default()
        }
    }

    /// Returns the lag after which a follower copies segments.
    pub(crate) fn catch_up_threshold_bytes(self) -> u64 {
        (48 << 10) / self.divisor
    }

    pub(crate) fn min_retained_records(self) -> u64 {
        self.retained_records / self.divisor
    }
}
