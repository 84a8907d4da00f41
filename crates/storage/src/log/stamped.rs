//! A batch with the offset and the epoch that the log has given it.

use bytes::Bytes;
use quipu_model::{
    LeaderEpoch, Offset, RecordBatch,
    batch::{BatchHeader, Marker, Timestamps},
};

#[derive(Clone, Debug)]
pub(super) struct StampedBatch {
    batch: RecordBatch,
    /// Set if `batch` is the caller's: the header, and the bytes that replace the first ones.
    stamp: Option<Box<(BatchHeader, Bytes)>>,
}

impl From<RecordBatch> for StampedBatch {
    /// Takes a batch that has its offset and epoch.
    fn from(batch: RecordBatch) -> Self {
        Self { batch, stamp: None }
    }
}

impl StampedBatch {
    /// Stamps a batch without a copy. The result can keep the buffer of a whole request alive.
    pub(super) fn borrowing(
        batch: &RecordBatch,
        base_offset: Offset,
        leader_epoch: LeaderEpoch,
    ) -> Self {
        let header = BatchHeader {
            base_offset,
            leader_epoch,
            ..*batch.header()
        };
        let prefix = Bytes::copy_from_slice(&batch.stamped_prefix(base_offset, leader_epoch));
        Self {
            batch: batch.clone(),
            stamp: Some(Box::new((header, prefix))),
        }
    }

    pub(super) fn is_borrowed(&self) -> bool {
        self.stamp.is_some()
    }

    pub(super) fn header(&self) -> &BatchHeader {
        self.stamp.as_ref().map_or(self.batch.header(), |it| &it.0)
    }

    pub(super) fn len(&self) -> u64 {
        self.batch.bytes().len() as u64
    }

    pub(super) fn known_timestamps(&self) -> Option<Timestamps> {
        self.batch.known_timestamps()
    }

    pub(super) fn marker(&self) -> Option<Marker> {
        Marker::parse(self.header(), self.batch.bytes())
    }

    /// Returns the bytes in two parts, of which the first can be empty.
    pub(super) fn slices(&self) -> [&[u8]; 2] {
        let prefix = self.stamp.as_ref().map_or(&[][..], |it| &it.1[..]);
        [prefix, &self.batch.bytes()[prefix.len()..]]
    }

    /// Like [`Self::slices`].
    pub(super) fn into_parts(self) -> [Bytes; 2] {
        match self.stamp {
            Some(stamp) => [
                stamp.1,
                self.batch.bytes().slice(BatchHeader::STAMPED_LEN..),
            ],
            None => [Bytes::new(), self.batch.into_bytes()],
        }
    }

    /// Copies the batch if its own bytes lack the stamp.
    pub(super) fn into_batch(self) -> RecordBatch {
        let header = *self.header();
        match header == *self.batch.header() {
            true => self.batch,
            false => self.batch.stamped(header.base_offset, header.leader_epoch),
        }
    }
}
