//! Single records of an uncompressed batch, for a reader that knows where they are.

use std::ops::Range;

use super::{BatchError, BatchHeader, Compression, RecordBatch, RecordView, varint};

impl RecordBatch {
    /// Like [`Self::visit`], with the range that each record has in [`Self::bytes`]. A compressed
    /// record has none.
    ///
    /// # Errors
    /// Returns the errors of [`Self::visit`].
    #[inline]
    pub fn visit_stored(
        &self,
        mut visit: impl FnMut(RecordView<'_>, Option<Range<usize>>),
    ) -> Result<(), BatchError> {
        const START: usize = BatchHeader::LEN;
        if self.header.compression() != Compression::None {
            return self.visit(|record| visit(record, None));
        }
        self.for_each_record(&self.bytes[START..], |record, _, range| {
            visit(record, Some(START + range.start..START + range.end));
        })
    }

    /// Returns the size of the stored record with which `bytes` begin. They need not have all of
    /// it.
    pub fn stored_record_len(bytes: &[u8]) -> Option<usize> {
        let mut body = bytes;
        let len = usize::try_from(varint::take_i32(&mut body).ok()?).ok()?;
        Some(bytes.len() - body.len() + len)
    }

    /// Returns the batch that compaction would leave of one with this header if it retained only
    /// this stored record. The result has a new CRC, so the caller must have checked both.
    pub fn excerpt(header: BatchHeader, record: &[u8]) -> Option<Self> {
        let bytes = [&[0; BatchHeader::LEN][..], record].concat();
        let header = BatchHeader {
            batch_length: BatchHeader::length_field(bytes.len())?,
            record_count: 1,
            ..header
        };
        Some(Self::with_computed_crc(header, bytes))
    }
}
