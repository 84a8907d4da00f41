//! The list of a partition's objects in the bucket, and the two starts that follow from it.
//!
//! The *local start* is the first offset on this disk. The *log start* is the first offset that the
//! partition retains in either tier.

use std::sync::Arc;

use quipu_model::{Offset, RaftIndex};
use quipu_remote::{Change, RemoteLog};

use super::{ControlKind, PartitionLog, core::LogCore};

/// The offsets of a partition on this disk and in the bucket, at one moment.
#[derive(Clone, Debug)]
pub struct Tiers {
    pub log_start: Offset,
    pub local_start: Offset,
    pub remote: Arc<RemoteLog>,
}

impl LogCore {
    /// A restored log begins with batches that only skip the adopted offsets.
    pub(super) fn local_start(&self) -> Offset {
        self.start_offset
            .max(self.remote.adopted_end().min(self.end_offset))
    }

    pub(super) fn log_start(&self) -> Offset {
        match self.remote.is_used() {
            true => self.remote.start().min(self.local_start()),
            false => self.start_offset,
        }
    }

    pub(super) fn is_evicted(&self, offset: Offset) -> bool {
        (self.log_start()..self.local_start()).contains(&offset)
    }

    /// Applies the committed entries up to `last` to the list. The replication layer has validated
    /// their payloads.
    pub(super) fn apply_remote(&mut self, last: RaftIndex) {
        if last <= self.remote.index() {
            return;
        }
        for (index, control) in self.raft.controls_between(self.remote.index(), last) {
            if control.kind == ControlKind::Remote
                && let Ok(change) = Change::decode(&control.bytes)
            {
                Arc::make_mut(&mut self.remote).apply(*index, change);
            } else if control.kind == ControlKind::Trim
                && self.remote.is_used()
                && let Ok(before) = control.bytes[..].try_into().map(u64::from_be_bytes)
            {
                let (before, objects) = (Offset::new(before), self.remote.objects().iter());
                for gone in objects.take_while(|it| it.next <= before) {
                    (self.recollection).note_deleted(gone.next, gone.max_timestamp);
                }
                Arc::make_mut(&mut self.remote).apply_trim(*index, before);
            }
        }
    }

    /// Keeps an equal list, because logs without objects share theirs.
    pub(super) fn load_remote(&mut self, stored: Arc<RemoteLog>) {
        if *self.remote != *stored {
            self.remote = stored;
        }
    }

    /// Takes the list of another replica if it is newer.
    pub(super) fn adopt_remote(&mut self, other: &Arc<RemoteLog>) {
        if other.index() > self.remote.index() {
            self.remote = Arc::clone(other);
        }
    }
}

impl PartitionLog {
    pub fn remote(&self) -> Arc<RemoteLog> {
        Arc::clone(&self.inner.lock().core.remote)
    }

    pub fn tiers(&self) -> Tiers {
        let core = &self.inner.lock().core;
        Tiers {
            log_start: core.log_start(),
            local_start: core.local_start(),
            remote: Arc::clone(&core.remote),
        }
    }

    /// Returns the first offset that the partition retains, on this disk or in the bucket.
    pub fn log_start(&self) -> Offset {
        self.inner.lock().core.log_start()
    }

    /// Returns whether an offset is only in the bucket.
    pub fn is_evicted(&self, offset: Offset) -> bool {
        self.inner.lock().core.is_evicted(offset)
    }

    /// Applies the committed entries up to `last` to the list of objects.
    pub fn apply_remote(&self, last: RaftIndex) {
        let mut inner = self.inner.lock();
        inner.core.apply_remote(last);
        inner.is_captured = false;
        if inner.core.upload_purge_point(last).is_some() {
            // The purge needs a checkpoint, and a quiet node has no other ones.
            self.context.share_checkpoint(Box::new(drop));
        }
    }
}
