//! Verification of the batches that the write-ahead log refers to.

use std::collections::BTreeMap;

use quipu_model::{PartitionKey, RecordBatch};

use super::{damaged, io_error, read};
use crate::{
    OpenError,
    io::{Disk, OpenMode},
    layout::partition_dir,
    log::BatchReference,
    wal::{Lsn, RecordKind, ReplayedRecord},
};

/// The references whose batches are still part of a log.
#[derive(Default)]
pub(super) struct References(BTreeMap<PartitionKey, Vec<(Lsn, BatchReference)>>);

impl References {
    pub(super) fn record(&mut self, record: &ReplayedRecord) {
        let references = self.0.entry(record.key).or_default();
        let offset = record.base_offset;
        match record.kind {
            RecordKind::Batch => {
                let reference = BatchReference::decode(&record.payload);
                references.extend(reference.map(|reference| (record.lsn, reference)));
            }
            RecordKind::Truncate => references.retain(|(_, to)| to.header.base_offset < offset),
            RecordKind::Trim => references.retain(|(_, to)| to.header.next_offset() > offset),
            RecordKind::Removed | RecordKind::Install => references.clear(),
            _ => {}
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = PartitionKey> {
        self.0.keys().copied()
    }

    /// Checks the batches of a partition that its checkpoint, which ends at `after`, does not
    /// include.
    pub(super) fn check(
        &self,
        disk: &dyn Disk,
        key: PartitionKey,
        after: Lsn,
    ) -> Result<(), OpenError> {
        let references = self.0.get(&key).into_iter().flatten();
        for (_, reference) in references.filter(|(lsn, _)| *lsn > after) {
            let path = reference.segment.path(&partition_dir(key));
            let file = disk.open(&path, OpenMode::Read);
            let file = file.map_err(|error| io_error(&path, error))?;
            let (position, len) = (reference.position.get(), reference.header.total_len());
            let bytes = read(&*file, &path, position, len as u64)?;
            if !bytes.starts_with(&reference.header_bytes) {
                let detail = "the batch differs from its reference in the write-ahead log";
                return Err(damaged(&path, position, detail));
            }
            RecordBatch::from_bytes(bytes.into())
                .map_err(|error| damaged(&path, position, error.to_string()))?;
        }
        Ok(())
    }
}
