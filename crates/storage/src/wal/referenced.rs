//! Chooses the batches that a flush syncs in their segments instead of writing them again.
//!
//! References save a write of their bytes. They cost a sync of each segment, and the flush waits
//! for these syncs before its own. A backlog raises the bytes for each sync, so a disk that falls
//! behind writes less.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, atomic::Ordering},
};

use super::{
    FileError, ReferencedFile, WalConfig, WalRecord,
    shared::{QueuedRecord, Shared},
};
use crate::{error::StorageFailure, io::overlapped};

/// The bytes that references must save to pay for their syncs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Thresholds {
    /// For the sync of one segment.
    pub(super) file_bytes: u64,
    /// For the wait of the whole flush.
    flush_bytes: u64,
}

impl Thresholds {
    pub(super) fn normal(config: &WalConfig) -> Self {
        Self {
            file_bytes: config.min_referenced_bytes / 4,
            flush_bytes: config.min_referenced_bytes,
        }
    }

    /// The thresholds beside a long catch-up. No trial checks their gain, so each sync must save
    /// more bytes than a cloud disk transfers for one operation.
    pub(super) fn beside_catch_up(config: &WalConfig) -> Self {
        let bytes = config.min_referenced_bytes / 8;
        Self {
            file_bytes: bytes,
            flush_bytes: bytes,
        }
    }

    /// The thresholds while bandwidth is scarce. The sync of a segment writes whole blocks and
    /// metadata, so fewer bytes save nothing.
    pub(super) fn lowest(config: &WalConfig) -> Self {
        let bytes = config.min_referenced_bytes / 64;
        Self {
            file_bytes: bytes,
            flush_bytes: bytes,
        }
    }
}

/// Chooses references among the first `count` records. Returns by how much their frames shrink.
pub(super) fn choose(
    queue: &mut VecDeque<QueuedRecord>,
    count: usize,
    thresholds: Thresholds,
) -> u64 {
    let mut waiting: BTreeMap<*const ReferencedFile, u64> = BTreeMap::new();
    let records = queue.range(..count).filter_map(|it| it.record.as_ref());
    for reference in records.filter_map(|record| record.reference.as_ref()) {
        *waiting.entry(Arc::as_ptr(&reference.file)).or_default() += reference.bytes;
    }
    waiting.retain(|_, bytes| *bytes >= thresholds.file_bytes);
    if waiting.values().sum::<u64>() < thresholds.flush_bytes {
        return 0;
    }
    let mut saved = 0;
    for item in queue.range_mut(..count) {
        let before = item.frame_len();
        if let Some(reference) = item.record.as_mut().and_then(|it| it.reference.as_mut()) {
            // A frame must not outgrow the space that was reserved for the batch.
            reference.is_chosen |= waiting.contains_key(&Arc::as_ptr(&reference.file))
                && reference.bytes >= reference.payload.len() as u64;
        }
        saved += before - item.frame_len();
    }
    saved
}

/// Makes the batches of the chosen references durable, with one sync for each file.
pub(super) fn sync<'a>(
    shared: &Shared,
    records: impl Iterator<Item = &'a WalRecord>,
) -> Result<(), StorageFailure> {
    let references = records.filter_map(WalRecord::chosen_reference);
    let mut ends: Vec<_> = references
        .map(|it| (Arc::clone(&it.file), it.position.get() + it.bytes))
        .collect();
    if ends.is_empty() {
        return Ok(());
    }
    // The last reference of each segment remains. A path can have two files if a repair has
    // replaced the segment.
    ends.reverse();
    ends.sort_by(|a, b| a.0.path.as_os_str().cmp(b.0.path.as_os_str()));
    ends.dedup_by(|earlier, later| Arc::ptr_eq(&earlier.0, &later.0));
    let tails = Arc::clone(&shared.tails);
    let disk = Arc::clone(&shared.disk);
    // The syncs of directories overlap those of the files.
    let unnamed = ends
        .iter()
        .filter(|it| !it.0.has_durable_name.load(Ordering::Relaxed));
    let files = ends.iter().map(|it| (it.clone(), false));
    let syncs: Vec<_> = files.chain(unnamed.map(|it| (it.clone(), true))).collect();
    let synced = overlapped(
        &*shared.disk,
        syncs.len(),
        syncs,
        move |((segment, end), is_for_name)| {
            // This also gives the file its name.
            tails.write(&segment.tail, end)?;
            if let Some(dir) = segment.path.parent().filter(|_| is_for_name) {
                disk.sync_dir(dir)
                    .map_err(|error| ("sync", dir.to_owned(), error))?;
                segment.has_durable_name.store(true, Ordering::Relaxed);
            } else {
                segment
                    .file
                    .sync()
                    .map_err(|error| ("sync", segment.path.clone(), error))?;
                tails.forget_synced(&segment.tail, &segment.file, end);
            }
            Ok::<_, FileError>(())
        },
    );
    synced.map(drop).map_err(|error| shared.fail_with(error))
}
