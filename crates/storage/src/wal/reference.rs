//! What an append offers the writer instead of a batch.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use quipu_model::Position;

use crate::io::DiskFile;

/// A segment that references can name.
#[derive(Debug)]
pub(crate) struct ReferencedFile {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) path: PathBuf,
    pub(super) written_bytes: AtomicU64,
    /// Only the writer sets it, because an append does not know whether its reference is chosen.
    pub(super) has_durable_name: AtomicBool,
}

impl ReferencedFile {
    pub(crate) fn new(file: Arc<dyn DiskFile>, path: PathBuf) -> Self {
        Self {
            file,
            path,
            written_bytes: AtomicU64::new(0),
            has_durable_name: AtomicBool::new(false),
        }
    }

    /// Notes that a sync from now on covers the first `bytes` bytes.
    pub(crate) fn set_written(&self, bytes: u64) {
        self.written_bytes.store(bytes, Ordering::Release);
    }
}

/// The reference to a batch. The batch must be written to its segment before it is submitted.
#[derive(Clone, Debug)]
pub(crate) struct Reference {
    pub(super) payload: Bytes,
    pub(super) file: Arc<ReferencedFile>,
    pub(super) position: Position,
    /// The size of the batch.
    pub(super) bytes: u64,
    pub(super) is_chosen: bool,
}

impl Reference {
    pub(crate) fn new(
        payload: Bytes,
        file: Arc<ReferencedFile>,
        position: Position,
        bytes: u64,
    ) -> Self {
        Self {
            payload,
            file,
            position,
            bytes,
            is_chosen: false,
        }
    }
}
