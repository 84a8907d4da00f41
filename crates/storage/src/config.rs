//! The settings of a store.

use std::time::Duration;

/// The defaults suit a machine with this much memory. A larger one usually has faster disks.
const USUAL_MEMORY_BYTES: u64 = 16 << 30;
/// A start after a crash replays the log, so its size stays limited.
const MAX_SCALE: u64 = 8;
/// A log that exceeds the default takes at most this part of the free space of its disk.
const FREE_SPACE_DIVISOR: u64 = 32;

/// The settings of a store.
#[derive(Clone, Debug)]
pub struct StoreConfig {
    /// The size of each write-ahead log file in bytes.
    pub wal_file_bytes: u64,
    /// A checkpoint starts when this many bytes of the write-ahead log wait for one.
    pub checkpoint_bytes: u64,
    /// From this size of the states of all partitions on, a checkpoint writes only their
    /// changes.
    pub min_split_state_bytes: usize,
    /// A checkpoint adds to the summary of an active segment only if that lacks more than this many
    /// bytes. A start reads the bytes that the summary lacks.
    pub min_summarized_bytes: u64,
    /// A checkpoint moves a larger table of producers from the heap to a mapped file.
    pub max_heap_producer_bytes: usize,
    /// Appends are delayed when this many bytes wait for a checkpoint.
    pub wal_max_bytes: u64,
    /// A flush syncs batches in their segments, instead of writing them to the write-ahead log, if
    /// that saves this many bytes in total and a quarter of them for each segment. The write-ahead
    /// log refers to the batches, and counts them as its own bytes.
    pub min_referenced_bytes: u64,
    /// The memory for the newest written batches of all partitions, in bytes. Followers and current
    /// readers get them without a call to the disk. Durable batches that wait for the write to
    /// their segments take up to half as much again.
    pub tail_bytes: u64,
    /// The size of the pieces in which a busy segment is written, in bytes.
    pub segment_write_bytes: u64,
    /// The number of recently written bytes that stay in the page cache for readers that are a
    /// little behind. Older data is read from the disk. The limit makes writes cheaper, because
    /// they reuse the memory of older data. The store releases complete ranges of 8 MiB. The
    /// operating system manages the rest.
    pub cached_bytes: u64,
    /// The same limit while a reader is far behind. That reader needs the disk only until it
    /// reaches the data that was written since it began.
    pub max_cached_bytes: u64,
    /// The interval at which the background scrub checks each segment.
    pub scrub_interval: Duration,
    /// The number of bytes per second that the scrub reads at least. It reads more if the stored
    /// bytes need that for one round in each interval. 0 disables it.
    pub scrub_bytes_per_second: u64,
    /// The number of bytes per second that compaction reads and writes in total. 0 disables it.
    pub compaction_bytes_per_second: u64,
    /// The maximum size of compaction's key table in bytes. Each key needs about 22 bytes. If a
    /// partition has more new keys, several passes compact it. The passes of smaller partitions
    /// beside it take up to a third more.
    pub compaction_memory_bytes: usize,
    /// The memory for the newest entries of all key indexes, in bytes. The partitions that have an
    /// index share it equally, and each takes at most 2 MiB.
    pub key_table_bytes: u64,
    /// The time after the deletion of a record within which its bytes leave all files.
    pub erase_within: Duration,
}

impl StoreConfig {
    /// Sets the sizes of the caches and the log for a machine or a control group with this much
    /// memory.
    pub fn fit_to_memory(&mut self, bytes: u64) {
        let scale = (bytes / (USUAL_MEMORY_BYTES / 2)).div_ceil(2);
        let scale = scale.clamp(1, MAX_SCALE);
        self.checkpoint_bytes *= scale;
        self.wal_max_bytes *= scale;
        self.tail_bytes = (self.tail_bytes * scale).min(bytes / 16);
        self.key_table_bytes = (self.key_table_bytes * scale).min(bytes / 32);
        self.cached_bytes = self.cached_bytes.min(bytes / 4);
        self.max_cached_bytes = bytes / 2;
    }

    /// Shrinks a log that is larger than the default, if its disk has little space.
    pub(crate) fn fit_to_wal_disk(&mut self, free_bytes: u64) {
        let usual = Self::default();
        let most = usual.wal_max_bytes.max(free_bytes / FREE_SPACE_DIVISOR);
        if self.wal_max_bytes > most {
            let checkpoints = usual.wal_max_bytes / usual.checkpoint_bytes;
            self.wal_max_bytes = most;
            self.checkpoint_bytes = self.checkpoint_bytes.min(most / checkpoints);
        }
    }
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            wal_file_bytes: 64 << 20,
            checkpoint_bytes: 256 << 20,
            min_split_state_bytes: 256 << 10,
            min_summarized_bytes: 16 << 10,
            max_heap_producer_bytes: 128 << 10,
            wal_max_bytes: 1 << 30,
            min_referenced_bytes: 512 << 10,
            tail_bytes: 64 << 20,
            segment_write_bytes: 128 << 10,
            cached_bytes: 512 << 20,
            max_cached_bytes: 2 << 30,
            scrub_interval: Duration::from_secs(24 * 60 * 60),
            scrub_bytes_per_second: 8 << 20,
            compaction_bytes_per_second: 32 << 20,
            compaction_memory_bytes: 56_000_000,
            key_table_bytes: 64 << 20,
            erase_within: Duration::from_secs(60 * 60),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_the_memory_as_far_as_the_disk_allows() {
        // The memory and the free space in GiB, and the checkpoint, the log and the tails in MiB.
        for (memory, free, expected) in [
            (1, 4000, [256, 1024, 64]),
            (15, 4000, [256, 1024, 64]),
            (31, 4000, [512, 2048, 128]),
            (1024, 4000, [2048, 8192, 512]),
            (1024, 64, [512, 2048, 512]),
            (1024, 2, [256, 1024, 512]),
        ] {
            let mut config = StoreConfig::default();
            config.fit_to_memory(memory << 30);
            config.fit_to_wal_disk(free << 30);
            let sizes = [
                config.checkpoint_bytes,
                config.wal_max_bytes,
                config.tail_bytes,
            ];
            assert_eq!(sizes.map(|it| it >> 20), expected, "{memory}, {free}");
        }
    }
}
