//! What an append offers the writer instead of a batch.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

use bytes::Bytes;
use quipu_model::Position;

use super::tails::Tail;
use crate::io::DiskFile;

/// A segment that references can name.
#[derive(Debug)]
pub(crate) struct ReferencedFile {
    pub(super) tail: Arc<dyn Tail>,
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) path: PathBuf,
    /// Only the writer sets it, because an append does not know whether its reference is chosen.
    pub(super) has_durable_name: AtomicBool,
}

impl ReferencedFile {
    pub(crate) fn new(tail: Arc<dyn Tail>, file: Arc<dyn DiskFile>, path: PathBuf) -> Self {
        Self {
            tail,
            file,
            path,
            has_durable_name: AtomicBool::new(false),
        }
    }
}

/// The reference to a batch.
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
