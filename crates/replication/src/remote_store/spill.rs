//! Keeps downloaded blocks on the disk for readers that return to them in no order.
//!
//! The files have no names and are never synced, so nothing remains after the process. A reader
//! checks each block, and downloads it again after any failure.

use std::{
    collections::{BTreeMap, VecDeque},
    fs::File,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{task::spawn_blocking, time::Instant};

use super::cache::Key;

/// The blocks leave the disk by whole files. A file takes one of this many shares of the capacity.
const FILES: u64 = 16;
/// The minimum size for which a block counts. It limits the memory of the index.
const MIN_BLOCK_BYTES: u64 = 256 << 10;
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct Spill(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    directory: PathBuf,
    capacity: u64,
    /// The oldest first.
    chunks: VecDeque<Chunk>,
}

#[derive(Debug)]
struct Chunk {
    file: Arc<File>,
    end: u64,
    positions: BTreeMap<Key, u64>,
    used_at: Instant,
}

impl Spill {
    /// Gives up the blocks beyond `capacity`, and those that were not read for a long time.
    pub(crate) fn set_room(&self, directory: &Path, capacity: u64) {
        let mut state = self.0.lock();
        directory.clone_into(&mut state.directory);
        state.capacity = capacity;
        let (idle, kept): (VecDeque<_>, _) = std::mem::take(&mut state.chunks)
            .into_iter()
            .partition(|it| it.used_at.elapsed() >= IDLE_TIMEOUT);
        state.chunks = kept;
        let mut removed = state.make_room(0);
        removed.extend(idle);
        if !removed.is_empty() {
            // Closing a file frees its blocks, which takes a while.
            drop(spawn_blocking(move || drop(removed)));
        }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.0.lock().used_bytes()
    }

    pub(crate) fn contains(&self, key: Key) -> bool {
        let state = self.0.lock();
        let mut chunks = state.chunks.iter();
        chunks.any(|it| it.positions.contains_key(&key))
    }

    /// Returns the bytes of a block without a check.
    pub(crate) async fn read(&self, key: Key, len: usize) -> Option<Bytes> {
        let (file, position) = self.0.lock().find(key)?;
        let reading = spawn_blocking(move || {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, position).map(|()| bytes)
        });
        Some(reading.await.ok()?.ok()?.into())
    }

    pub(crate) async fn write(self: Arc<Self>, key: Key, block: Bytes) {
        let bytes = MIN_BLOCK_BYTES.max(block.len() as u64);
        if bytes > self.0.lock().capacity {
            return;
        }
        let writing = spawn_blocking(move || {
            let (file, position) = self.allocate(bytes)?;
            file.write_all_at(&block, position)?;
            let mut state = self.0.lock();
            let mut chunks = state.chunks.iter_mut();
            if let Some(chunk) = chunks.find(|it| Arc::ptr_eq(&it.file, &file)) {
                chunk.positions.insert(key, position);
            }
            Ok::<_, std::io::Error>(())
        });
        if let Ok(Err(error)) = writing.await {
            tracing::debug!(%error, "the disk does not take a downloaded block");
        }
    }

    /// Blocks.
    fn allocate(&self, bytes: u64) -> std::io::Result<(Arc<File>, u64)> {
        let removed = self.0.lock().make_room(bytes);
        drop(removed);
        let directory = {
            let mut state = self.0.lock();
            if let Some(place) = state.append(bytes) {
                return Ok(place);
            }
            state.directory.clone()
        };
        let file = Arc::new(tempfile::tempfile_in(directory)?);
        let mut state = self.0.lock();
        // Another write may have added a file meanwhile.
        Ok(state.append(bytes).unwrap_or_else(|| {
            state.chunks.push_back(Chunk {
                file: Arc::clone(&file),
                end: bytes,
                positions: BTreeMap::new(),
                used_at: Instant::now(),
            });
            (file, 0)
        }))
    }
}

impl State {
    fn used_bytes(&self) -> u64 {
        self.chunks.iter().map(|it| it.end).sum()
    }

    fn make_room(&mut self, bytes: u64) -> Vec<Chunk> {
        let mut removed = Vec::new();
        while self.used_bytes() + bytes > self.capacity
            && let Some(oldest) = self.chunks.pop_front()
        {
            removed.push(oldest);
        }
        removed
    }

    /// Returns a place in the newest file, unless that is full.
    fn append(&mut self, bytes: u64) -> Option<(Arc<File>, u64)> {
        let limit = self.capacity / FILES;
        let chunk = self.chunks.back_mut().filter(|it| it.end < limit)?;
        let position = chunk.end;
        (chunk.end, chunk.used_at) = (position + bytes, Instant::now());
        Some((Arc::clone(&chunk.file), position))
    }

    fn find(&mut self, key: Key) -> Option<(Arc<File>, u64)> {
        self.chunks.iter_mut().rev().find_map(|chunk| {
            let position = *chunk.positions.get(&key)?;
            chunk.used_at = Instant::now();
            Some((Arc::clone(&chunk.file), position))
        })
    }
}

#[cfg(test)]
mod tests {
    use quipu_model::{Offset, PartitionId, PartitionKey, TopicId};

    use super::*;

    const BYTES: usize = MIN_BLOCK_BYTES as usize;

    fn key(number: usize) -> Key {
        Key {
            partition: PartitionKey {
                topic: TopicId::from_bytes([1; 16]),
                partition: PartitionId::new(0),
            },
            object: (Offset::ZERO, 0),
            block: Some(number),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_blocks_make_room_and_idle_ones_leave() {
        let (directory, spill) = (tempfile::tempdir().unwrap(), Arc::new(Spill::default()));
        let capacity = 32 * MIN_BLOCK_BYTES;
        spill.set_room(directory.path(), capacity);
        for number in 0..40 {
            let block = Bytes::from(vec![number as u8; BYTES]);
            Arc::clone(&spill).write(key(number), block).await;
            assert!(spill.used_bytes() <= capacity);
        }
        assert_eq!(directory.path().read_dir().unwrap().count(), 0);
        for number in 0..40 {
            let expected = (number >= 8).then(|| Bytes::from(vec![number as u8; BYTES]));
            assert!(spill.read(key(number), BYTES).await == expected, "{number}");
        }

        spill.set_room(directory.path(), capacity / 2);
        assert!(!spill.contains(key(23)) && spill.contains(key(24)));
        tokio::time::advance(IDLE_TIMEOUT).await;
        spill.read(key(30), BYTES).await.unwrap();
        spill.set_room(directory.path(), capacity);
        assert!(spill.contains(key(30)) && !spill.contains(key(39)));
    }
}
