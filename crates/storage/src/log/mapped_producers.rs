//! Moves large tables of producers from the heap to the page cache.
//!
//! Most of their producers have left, and are never looked up again. A table is written to a file,
//! which is mapped and removed. The kernel can then drop its pages. No start depends on that file.

use std::{
    io,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use quipu_model::Position;

use super::{PartitionLog, core::LogCore};
use crate::io::{Disk, create_file, is_disk_full};

const FILE: &str = "producers.tmp";

impl LogCore {
    fn producer_bytes(&mut self) -> impl Iterator<Item = &mut Bytes> {
        let packed = self.producers.packed_bytes();
        packed.into_iter().chain([&mut self.base_producer_snapshot])
    }
}

impl PartitionLog {
    /// Returns whether a table is large enough for the page cache.
    pub(crate) fn has_many_producers(&self) -> bool {
        let (core, config) = (&mut self.inner.lock().core, &self.context.config);
        let mut tables = core.producer_bytes();
        tables.any(|bytes| bytes.len() > config.max_heap_producer_bytes)
    }

    /// Removes the expired producers, and maps the large tables of the others. The caller must
    /// prevent the removal of the partition's directory. Blocks.
    ///
    /// # Errors
    /// Returns the file and the error if a write fails, unless the disk is full.
    pub(crate) fn retire_producers(&self) -> Result<(), (PathBuf, io::Error)> {
        let (now, config) = (self.context.clock.confirmed(), &self.context.config);
        let (path, on_heap) = {
            let inner = &mut *self.inner.lock();
            let core = &mut inner.core;
            if inner.removed || self.damage().is_some() {
                return Ok(());
            }
            if let Some(now) = now {
                core.producers
                    .expire_if_due(now, core.config.producer_expiry_ms);
            }
            if core.producers.take_overflow() {
                tracing::warn!(topic_id = %self.key.topic, partition = %self.key.partition, "a partition has too many producers from a mirror, and forgets the oldest ones early. After a promotion, a batch that one of them repeats is stored again: lower producer.id.expiration.ms");
            }
            let tables = core.producer_bytes().map(|bytes| &*bytes);
            let large = tables.filter(|bytes| bytes.len() > config.max_heap_producer_bytes);
            let is_mapped = |it: &Bytes| inner.mapped_producers.iter().any(|map| is_same(map, it));
            let (mapped, on_heap): (Vec<_>, Vec<_>) = large.cloned().partition(is_mapped);
            inner.mapped_producers = mapped;
            if on_heap.is_empty() {
                return Ok(());
            }
            (core.dir.join(FILE), on_heap)
        };
        for table in on_heap {
            let mapped = match map(&*self.context.disk, &path, &table) {
                Ok(mapped) => mapped,
                // The next checkpoint tries again.
                Err(error) if is_shortage(&error) => return Ok(()),
                Err(error) => return Err((path, error)),
            };
            let inner = &mut *self.inner.lock();
            if let Some(bytes) = inner.core.producer_bytes().find(|it| is_same(it, &table)) {
                *bytes = mapped.clone();
                inner.mapped_producers.push(mapped);
                // The stored states share the memory of the base snapshot.
                inner.is_captured = false;
            }
        }
        Ok(())
    }
}

fn is_same(one: &Bytes, other: &Bytes) -> bool {
    one.as_ptr_range() == other.as_ptr_range()
}

fn is_shortage(error: &io::Error) -> bool {
    use io::ErrorKind::{NotFound, OutOfMemory};
    is_disk_full(error) || matches!(error.kind(), NotFound | OutOfMemory)
}

fn map(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<Bytes> {
    let file = create_file(disk, path, bytes)?;
    disk.remove_file(path)?;
    // Without the sync, a lost write would show only when the kernel has dropped the pages.
    file.sync()?;
    file.read(Position::default(), bytes.len())
}
