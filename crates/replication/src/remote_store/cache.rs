//! The blocks and footers that a node has downloaded. Concurrent readers share each download.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use quipu_model::{Offset, PartitionKey};
use quipu_remote::{BucketError, Footer};
use quipu_runtime::TaskOwner;
use tokio::time::Instant;

/// The minimum size for which an entry counts. It limits the number of entries.
const MIN_ENTRY_BYTES: usize = 64 << 10;
/// The time after which a block that was not read to its end counts as abandoned. The time does
/// not pass while a download runs, because the reader may be waiting for that.
const UNREAD_LIFETIME: Duration = Duration::from_secs(10);
/// The time after which an unused entry leaves. Its object may be deleted by then.
const IDLE_LIFETIME: Duration = Duration::from_mins(5);
/// The time for which readers get the error of a download instead of a new attempt.
const ERROR_LIFETIME: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) partition: PartitionKey,
    /// The base offset and the random part of the object's name.
    pub(crate) object: (Offset, u32),
    /// The number of a block, or `None` for the footer.
    pub(crate) block: Option<usize>,
}

#[derive(Clone, Debug)]
pub(crate) enum Item {
    Footer(Arc<Footer>),
    Block(Bytes),
}

/// An error comes with its time.
pub(crate) type Download = Shared<BoxFuture<'static, Result<Item, (BucketError, Instant)>>>;

/// A part of an object that a reader needs or will need.
pub(crate) struct Wanted<F> {
    pub(crate) key: Key,
    pub(crate) bytes: usize,
    pub(crate) is_ahead: bool,
    pub(crate) start: F,
}

#[derive(Debug)]
struct Entry {
    download: Download,
    bytes: usize,
    started_at: Instant,
    used_at: Instant,
    /// Whether a reader has reached the end of the block.
    is_read: bool,
    /// The number of consecutive blocks that its reader has read before.
    streak: u32,
}

#[derive(Debug, Default)]
struct State {
    capacity: usize,
    used: usize,
    entries: BTreeMap<Key, Entry>,
}

#[derive(Debug, Default)]
pub(crate) struct Cache(Mutex<State>);

impl Cache {
    pub(crate) fn set_capacity(&self, bytes: usize) {
        self.0.lock().capacity = bytes;
    }

    pub(crate) fn used_bytes(&self) -> usize {
        self.0.lock().used
    }

    pub(crate) fn forget_idle(&self) {
        let (state, now) = (&mut *self.0.lock(), Instant::now());
        let waits_since = state.waits_since(now);
        state.entries.retain(|_, it| {
            let stays = waits_since < it.used_at + IDLE_LIFETIME;
            state.used -= if stays { 0 } else { it.bytes };
            stays
        });
    }

    /// Returns the download of a part, which continues if the caller drops it. If downloads fill
    /// the cache, the error is one of them.
    pub(crate) fn request(
        &self,
        wanted: &Wanted<impl Fn() -> BoxFuture<'static, Result<Item, BucketError>>>,
        tasks: &TaskOwner,
    ) -> Result<Download, Option<Download>> {
        let (mut state, now) = (self.0.lock(), Instant::now());
        if let Some(entry) = state.entries.get_mut(&wanted.key) {
            let has_expired =
                matches!(entry.download.peek(), Some(Err((_, at))) if now - *at > ERROR_LIFETIME);
            if !has_expired {
                entry.used_at = now;
                return Ok(entry.download.clone());
            }
            state.remove(wanted.key);
        }
        let bytes = wanted.bytes.max(MIN_ENTRY_BYTES);
        if !state.make_room(bytes, wanted.is_ahead, now) {
            let running = state
                .entries
                .values()
                .filter(|it| it.download.peek().is_none());
            return Err(running
                .min_by_key(|it| it.used_at)
                .map(|it| it.download.clone()));
        }
        let timed = (wanted.start)().map(|result| result.map_err(|it| (it, Instant::now())));
        let download = timed.boxed().shared();
        tasks.spawn("download", download.clone().map(drop).boxed());
        let entry = Entry {
            download: download.clone(),
            bytes,
            started_at: now,
            used_at: now,
            is_read: false,
            streak: 0,
        };
        state.used += bytes;
        state.entries.insert(wanted.key, entry);
        Ok(download)
    }

    /// Notes a read of a block. Returns the number of consecutive blocks that were read before it.
    pub(crate) fn note_read(&self, key: Key, is_at_end: bool) -> u32 {
        let mut state = self.0.lock();
        state.entries.get_mut(&key).map_or(0, |entry| {
            entry.is_read |= is_at_end;
            entry.used_at = Instant::now();
            entry.streak
        })
    }

    pub(crate) fn set_streak(&self, key: Key, streak: u32) {
        if let Some(entry) = self.0.lock().entries.get_mut(&key) {
            entry.streak = entry.streak.max(streak);
        }
    }
}

impl State {
    fn remove(&mut self, key: Key) {
        self.used -= self.entries.remove(&key).map_or(0, |entry| entry.bytes);
    }

    /// Returns the start of the oldest running download, or `now`.
    fn waits_since(&self, now: Instant) -> Instant {
        let entries = self.entries.values();
        let running = entries.filter(|it| it.download.peek().is_none());
        running.map(|it| it.started_at).min().unwrap_or(now)
    }

    /// Reading ahead evicts no block that another reader waits for, and it leaves a quarter of the
    /// cache to the blocks that readers need at once.
    fn make_room(&mut self, bytes: usize, is_ahead: bool, now: Instant) -> bool {
        let limit = self.capacity - if is_ahead { self.capacity / 4 } else { 0 };
        while self.used + bytes > limit {
            let waits_since = self.waits_since(now);
            let is_awaited = |it: &Entry| !it.is_read && waits_since < it.used_at + UNREAD_LIFETIME;
            let finished = self
                .entries
                .iter()
                .filter(|it| it.1.download.peek().is_some());
            let oldest = finished.min_by_key(|(_, it)| (is_awaited(it), it.used_at));
            match oldest.filter(|(_, it)| !(is_ahead && is_awaited(it))) {
                Some((&key, _)) => self.remove(key),
                // A batch can be larger than the whole cache.
                None => return !is_ahead && self.entries.is_empty(),
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{PartitionId, TopicId};
    use tokio::time::sleep;

    use super::*;

    fn key(block: usize) -> Key {
        let partition = PartitionKey {
            topic: TopicId::from_bytes([1; 16]),
            partition: PartitionId::new(0),
        };
        Key {
            partition,
            object: (Offset::ZERO, 0),
            block: Some(block),
        }
    }

    /// Returns whether the cache has room to download a block ahead, which takes some `seconds`.
    fn read_ahead(cache: &Cache, block: usize, seconds: u64) -> bool {
        let start = move || {
            let download = async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok::<_, BucketError>(Item::Block(Bytes::new()))
            };
            download.boxed()
        };
        let wanted = Wanted {
            key: key(block),
            bytes: MIN_ENTRY_BYTES,
            is_ahead: true,
            start,
        };
        cache.request(&wanted, &TaskOwner::default()).is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn unused_blocks_leave_once_no_download_delays_their_reader() {
        let cache = Cache::default();
        cache.set_capacity(4 * MIN_ENTRY_BYTES);
        assert!(read_ahead(&cache, 0, 400) && read_ahead(&cache, 1, 1));
        for (seconds, blocks) in [(399, 2), (2, 1), (301, 0)] {
            cache.note_read(key(0), false);
            sleep(Duration::from_secs(seconds)).await;
            cache.forget_idle();
            assert_eq!(cache.used_bytes(), blocks * MIN_ENTRY_BYTES);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn blocks_stay_for_a_reader_that_waits_for_a_slow_download() {
        let cache = Cache::default();
        cache.set_capacity(4 * MIN_ENTRY_BYTES);
        for (block, seconds) in [(0, 30), (1, 1), (2, 1)] {
            assert!(read_ahead(&cache, block, seconds));
        }
        sleep(Duration::from_secs(29)).await;
        assert!(!read_ahead(&cache, 3, 1));

        sleep(Duration::from_secs(2)).await;
        cache.note_read(key(0), false);
        assert!(read_ahead(&cache, 3, 1) && read_ahead(&cache, 4, 1));
        assert!(!read_ahead(&cache, 5, 1));
    }
}
