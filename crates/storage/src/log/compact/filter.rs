//! The rules by which compaction keeps or removes the records of a batch.

use std::path::Path;

use quipu_model::{
    Offset, RecordBatch,
    batch::{BatchError, Marker, RecordView, RetainResult},
};

use super::{markers::NeededMarkers, offset_map::OffsetMap};
use crate::log::{producers::ProducerTable, recollection::RemovedTombstone};

/// The rules for the batches of one segment.
pub(super) struct BatchFilter<'a> {
    pub(super) offset_map: &'a OffsetMap,
    /// The map contains the keys of the records below this offset.
    pub(super) offset_map_end: Offset,
    /// The producer state at the end of the compacted segments. The batches from which it can be
    /// rebuilt are kept. If it is unknown, all batches of idempotent producers are kept.
    pub(super) producers: Option<&'a ProducerTable>,
    /// The base offsets of the aborted batches, in ascending order.
    pub(super) aborted: &'a [Offset],
    /// Whether the retention time of the segment's tombstones has passed.
    pub(super) tombstones_expired: bool,
    /// The end of the new segment. Its last batch is kept even without records, so that readers
    /// reach this offset.
    pub(super) end: Offset,
}

/// The result of filtering a batch.
pub(super) enum FilteredBatch {
    /// The batch is unchanged.
    Unchanged(RecordBatch),
    /// The batch has lost records or is empty now.
    Shrunk(RecordBatch),
    /// The batch was already empty, and is not needed.
    AlreadyEmpty,
    /// All records are removed, and the batch is not needed.
    Removed,
}

/// What becomes of a record.
enum Fate {
    Retained,
    /// A later record has its key.
    Replaced,
    /// It is a tombstone, and the last record of its key.
    Expired,
}

impl BatchFilter<'_> {
    /// Filters the next batch. Also returns the number of remaining tombstones. `markers` may be
    /// `None` until the first transactional batch. `removed` follows the expired tombstones.
    pub(super) fn apply(
        &self,
        batch: RecordBatch,
        markers: Option<&mut NeededMarkers>,
        removed: &mut Option<RemovedTombstone>,
    ) -> Result<(FilteredBatch, u64), BatchError> {
        let header = batch.header();
        let marker = Marker::parse(header, batch.bytes());
        let depends = |table: &ProducerTable| table.depends_on(header, marker);
        let needed = header.next_offset() == self.end
            || (header.producer_id.is_some() && self.producers.is_none_or(depends));
        if marker.is_some() {
            let ends_records = markers.is_none_or(|m| m.record_marker(header.producer_id));
            return Ok(match (needed || ends_records, self.tombstones_expired) {
                (true, _) => (FilteredBatch::Unchanged(batch), 0),
                (false, false) => (FilteredBatch::Unchanged(batch), 1),
                (false, true) => (FilteredBatch::Removed, 0),
            });
        }
        let (filtered, tombstones) = self.filter_records(batch, needed, removed)?;
        if let Some(markers) = markers
            && let FilteredBatch::Unchanged(batch) | FilteredBatch::Shrunk(batch) = &filtered
        {
            markers.record_retained(batch.header());
        }
        Ok((filtered, tombstones))
    }

    /// Filters the records of a batch. A `needed` batch remains even without records.
    fn filter_records(
        &self,
        batch: RecordBatch,
        needed: bool,
        removed: &mut Option<RemovedTombstone>,
    ) -> Result<(FilteredBatch, u64), BatchError> {
        let header = batch.header();
        if header.record_count == 0 {
            let filtered = match needed {
                true => FilteredBatch::Unchanged(batch),
                false => FilteredBatch::AlreadyEmpty,
            };
            return Ok((filtered, 0));
        }
        let retained = match self.aborted.binary_search(&header.base_offset) {
            Ok(_) => RetainResult::None,
            Err(_) => batch.retain(|record| match self.fate(record) {
                Fate::Retained => true,
                Fate::Replaced => false,
                Fate::Expired => {
                    let (offset, newest) = (record.offset, header.max_timestamp);
                    *removed = Some(RemovedTombstone { offset, newest }.after(*removed));
                    false
                }
            })?,
        };
        Ok(match retained {
            RetainResult::All(kept) => (FilteredBatch::Unchanged(batch), kept.tombstones.into()),
            RetainResult::Some(batch, kept) => {
                (FilteredBatch::Shrunk(batch), kept.tombstones.into())
            }
            RetainResult::None if needed => (FilteredBatch::Shrunk(batch.without_records()?), 0),
            RetainResult::None => (FilteredBatch::Removed, 0),
        })
    }

    fn fate(&self, record: RecordView<'_>) -> Fate {
        // A record without a key was written before the topic was compacted. It is always kept.
        let Some(key) = record.key.filter(|_| record.offset < self.offset_map_end) else {
            return Fate::Retained;
        };
        if self.offset_map.newest(key) > Some(record.offset) {
            Fate::Replaced
        } else if record.is_tombstone && self.tombstones_expired {
            Fate::Expired
        } else {
            Fate::Retained
        }
    }
}

/// Converts an error in the records of a segment. The blocks match their checksums, so the data was
/// written like this and is not corrupt.
pub(super) fn batch_io_error(path: &Path, error: &BatchError) -> std::io::Error {
    std::io::Error::other(format!("{}: {error}", path.display()))
}
