//! Bounds the page cache that written segments occupy.
//!
//! New data reuses the memory of evicted data, which is much cheaper than memory that was never
//! used. The bound is therefore low, unless a reader needs the data.

use std::{collections::VecDeque, time::Duration};

use crate::{StoreConfig, wal::WrittenRange};

/// A reader that is far behind counts for this long after its last read.
const READER_TIMEOUT: Duration = Duration::from_secs(60);
/// The cache returns to its low bound in steps, because checkpoints wait for the same thread.
const MAX_EVICTED_RANGES: usize = 16;

/// The most recently written ranges.
#[derive(Default)]
pub(super) struct CachedRanges {
    ranges: VecDeque<WrittenRange>,
    bytes: u64,
    has_reader_until: Duration,
}

impl CachedRanges {
    pub(super) fn note_lagging_reader(&mut self, now: Duration) {
        self.has_reader_until = now + READER_TIMEOUT;
    }

    /// Adds a range. If the total exceeds the limit, evicts the oldest ranges.
    pub(super) fn add(&mut self, range: WrittenRange, config: &StoreConfig, now: Duration) {
        let max_bytes = match now < self.has_reader_until {
            true => config.max_cached_bytes,
            false => config.cached_bytes,
        };
        self.bytes += range.2;
        self.ranges.push_back(range);
        for _ in 0..MAX_EVICTED_RANGES {
            let Some(oldest) = self.ranges.pop_front_if(|_| self.bytes > max_bytes) else {
                return;
            };
            self.bytes -= oldest.2;
            evict(oldest);
        }
    }

    /// Evicts the part of a range that is older than the bound. A read has brought it back.
    pub(super) fn evict_unless_recent(&self, range: WrittenRange) {
        if let Some(old) = self.old_part(range) {
            evict(old);
        }
    }

    fn old_part(&self, (file, position, len): WrittenRange) -> Option<WrittenRange> {
        let first_recent = self.ranges.iter().find(|it| it.0.ptr_eq(&file));
        let len = first_recent.map_or(len, |it| len.min(it.1.get().saturating_sub(position.get())));
        (len > 0).then_some((file, position, len))
    }
}

fn evict((file, position, len): WrittenRange) {
    if let Some(file) = file.upgrade() {
        file.evict_from_cache(position, len);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quipu_model::Position;

    use super::*;
    use crate::io::{Disk, FaultyDisk, OpenMode};

    #[test]
    fn an_upload_evicts_only_what_is_older_than_the_bound() {
        let disk = FaultyDisk::new(1);
        let [live, idle] = ["live", "idle"].map(|it| disk.open(it.as_ref(), OpenMode::CreateNew));
        let (live, idle) = (live.unwrap(), idle.unwrap());
        let range = |file, from: u64, to: u64| -> WrittenRange {
            let position = Position::new(from << 20);
            (Arc::downgrade(file), position, (to - from) << 20)
        };
        let (config, mut cached) = (StoreConfig::default(), CachedRanges::default());
        for from in (0..1024).step_by(8) {
            cached.add(range(&live, from, from + 8), &config, Duration::ZERO);
        }
        let evicted_mib = |range| cached.old_part(range).map(|it| it.2 >> 20);
        assert_eq!(evicted_mib(range(&live, 0, 128)), Some(128));
        assert_eq!(evicted_mib(range(&live, 480, 608)), Some(32));
        assert_eq!(evicted_mib(range(&live, 512, 640)), None);
        assert_eq!(evicted_mib(range(&live, 640, 768)), None);
        assert_eq!(evicted_mib(range(&idle, 640, 768)), Some(128));
    }

    #[test]
    fn cache_grows_with_the_memory_only_while_a_reader_is_behind() {
        let file = FaultyDisk::new(1)
            .open("file".as_ref(), OpenMode::CreateNew)
            .unwrap();
        for (memory_mib, expected) in [(1024, [256, 512, 256]), (16_384, [512, 8192, 512])] {
            let (mut config, mut cached) = (StoreConfig::default(), CachedRanges::default());
            config.fit_to_memory(memory_mib << 20);
            let cached_mib = [0, 1, 2].map(|minute: u32| {
                let now = READER_TIMEOUT * minute;
                if minute == 1 {
                    cached.note_lagging_reader(now);
                }
                for _ in 0..2000 {
                    cached.add(
                        (Arc::downgrade(&file), Position::new(0), 8 << 20),
                        &config,
                        now,
                    );
                }
                cached.bytes >> 20
            });
            assert_eq!(cached_mib, expected);
        }
    }
}
