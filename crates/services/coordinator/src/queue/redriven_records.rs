//! The contents of the redriven records of a group.

use std::collections::BTreeMap;

use quipu_model::{
    Offset,
    batch::{Record, RecordHeader},
};

use super::range::OffsetRange;

/// The unfinished redriven records of a group.
#[derive(Debug, Default)]
pub(super) struct RedrivenRecords {
    pub(super) records: BTreeMap<Offset, Record>,
    bytes: usize,
}

/// Returns the approximate memory of a record.
pub(super) fn size_of_record(record: &Record) -> usize {
    let header = |it: &RecordHeader| {
        size_of::<RecordHeader>() + it.key.len() + it.value.as_ref().map_or(0, |it| it.len())
    };
    let fields = record.key.iter().chain(&record.value).map(|it| it.len());
    2 * size_of::<Record>()
        + fields
            .chain(record.headers.iter().map(header))
            .sum::<usize>()
}

impl RedrivenRecords {
    /// The size from which a chunk of a snapshot takes no further record.
    const CHUNK_BYTES: usize = 64 << 10;

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn get(&self, offset: Offset) -> Option<&Record> {
        self.records.get(&offset)
    }

    pub(super) fn within(&self, range: OffsetRange) -> impl Iterator<Item = &Record> {
        self.records.range(range.bounds()).map(|(_, it)| it)
    }

    pub(super) fn insert(&mut self, record: Record) {
        self.bytes += size_of_record(&record);
        let replaced = self.records.insert(record.offset, record);
        self.bytes -= replaced.as_ref().map_or(0, size_of_record);
    }

    pub(super) fn remove(&mut self, range: OffsetRange) {
        for (_, record) in self.records.extract_if(range.bounds(), |_, _| true) {
            self.bytes -= size_of_record(&record);
        }
    }

    /// Returns the parts of a range whose records are in the log.
    pub(super) fn outside(&self, range: OffsetRange) -> impl Iterator<Item = OffsetRange> {
        let ends = self.within(range).map(|it| it.offset).chain([range.end]);
        let parts = ends.scan(range.first, |first, end| {
            let part = OffsetRange::new(*first, end);
            *first = Offset::new(end.get().saturating_add(1));
            Some(part)
        });
        parts.filter(|it| !it.is_empty())
    }

    /// Like [`Self::outside`], for several ranges.
    pub(super) fn exclude(&self, ranges: Vec<OffsetRange>) -> Vec<OffsetRange> {
        match self.records.is_empty() {
            true => ranges,
            false => ranges.into_iter().flat_map(|it| self.outside(it)).collect(),
        }
    }

    /// Returns the offset at which a chunk of a snapshot must end.
    pub(super) fn chunk_end(&self, rest: OffsetRange) -> Option<Offset> {
        let mut bytes = 0;
        let is_beyond = |record: &&Record| {
            let is_full = bytes >= Self::CHUNK_BYTES;
            bytes += size_of_record(record);
            is_full
        };
        Some(self.within(rest).find(is_beyond)?.offset)
    }
}
