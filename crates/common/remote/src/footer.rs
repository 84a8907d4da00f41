//! The footer of an object, and the reads that it describes.
//!
//! An object consists of its batches, unchanged, then the footer, then the CRC-32 of the footer.

use std::ops::Range;

use bytes::Bytes;
use quipu_model::{Offset, ProducerId, TimestampMs, batch::BatchHeader};

use crate::{
    Bucket, BucketError, Object,
    codec::{decode, encode, fields},
};

/// The position of the leader epoch in a batch. The checksum of the batch does not cover it.
const EPOCH: Range<usize> = 12..16;
const ATTEMPTS: usize = 3;

/// An aborted transaction that has records in the batches of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The producer.
    pub producer: ProducerId,
    /// The base offset of the transaction's first batch in this read.
    pub first_offset: Offset,
    /// The offset of the abort marker. It can be beyond the end of the read.
    pub marker_offset: Offset,
}

/// Consecutive whole batches. A reader downloads, checks and caches them together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    /// The offset after the last batch.
    pub next: Offset,
    pub(crate) position: u32,
    pub bytes: u32,
    pub(crate) crc: u32,
    pub max_timestamp: TimestampMs,
    /// Includes the transactions whose markers are in later objects.
    pub(crate) aborted: Vec<AbortedTransaction>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Footer {
    pub(crate) base: Offset,
    pub blocks: Vec<Block>,
}

fields!(AbortedTransaction: producer, first_offset, marker_offset);
fields!(Block: next, position, bytes, crc, max_timestamp, aborted);
fields!(Footer: base, blocks);

impl Footer {
    /// Reads an object completely, and checks each block.
    pub async fn verify(
        bucket: &dyn Bucket,
        path: &str,
        object: &Object,
    ) -> Result<(), BucketError> {
        for block in &Self::read(bucket, path, object).await?.blocks {
            block.read(bucket, path).await?;
        }
        Ok(())
    }

    pub(crate) fn encode(&self) -> Bytes {
        let body = encode(self);
        [&body[..], &crc32fast::hash(&body).to_le_bytes()]
            .concat()
            .into()
    }

    /// Downloads and checks the footer of the object at `path`.
    pub async fn read(
        bucket: &dyn Bucket,
        path: &str,
        object: &Object,
    ) -> Result<Self, BucketError> {
        let start = u64::from(object.data_bytes);
        let range = start..start + u64::from(object.footer_bytes);
        let matches = |bytes: &[u8]| {
            let parts = bytes.split_last_chunk();
            parts.is_some_and(|(body, crc)| crc32fast::hash(body) == u32::from_le_bytes(*crc))
        };
        let bytes = get_checked(bucket, path, range, matches).await?;
        let footer: Self = decode(&bytes[..bytes.len() - size_of::<u32>()])
            .map_err(|error| BucketError::corrupt(path, error))?;
        let next = footer.blocks.last().map(|block| block.next);
        if (footer.base, next) != (object.base, Some(object.next)) {
            return Err(BucketError::corrupt(path, "it contains other offsets"));
        }
        Ok(footer)
    }

    /// Returns the number of the block with the first batch that ends after `offset`.
    pub fn block_of(&self, offset: Offset) -> usize {
        self.blocks.partition_point(|block| block.next <= offset)
    }
}

impl Block {
    /// Downloads and checks the batches.
    pub async fn read(&self, bucket: &dyn Bucket, path: &str) -> Result<Bytes, BucketError> {
        let range = self.start()..self.start() + u64::from(self.bytes);
        get_checked(bucket, path, range, |bytes| self.matches(bytes)).await
    }

    /// Returns the position of the block in its object.
    pub fn start(&self) -> u64 {
        self.position.into()
    }

    pub fn matches(&self, batches: &[u8]) -> bool {
        crc32fast::hash(batches) == self.crc
    }

    /// Gives all batches the epoch 0, which precedes each leader of a restored partition. Kafka's
    /// clients would take a leader for outdated if its epoch were below that of a record.
    pub fn reset_epochs(batches: Bytes) -> Bytes {
        let starts: Vec<_> = batch_places(&batches).map(|it| it.1.start).collect();
        let mut batches = Vec::from(batches);
        for start in starts {
            batches[start..][EPOCH].fill(0);
        }
        batches.into()
    }

    /// Returns the aborted transactions that have records in some batches of this block, ordered by
    /// their first offsets.
    pub fn aborted_in(&self, batches: &[u8]) -> Vec<AbortedTransaction> {
        let mut open = self.aborted.clone();
        open.sort_unstable_by_key(|it| (it.producer, it.marker_offset, it.first_offset));
        let (mut is_listed, mut found) = (vec![false; open.len()], Vec::new());
        for (header, _) in batch_places(batches).filter(|it| it.0.is_transactional()) {
            let (producer, offset) = (header.producer_id, header.base_offset);
            let at =
                open.partition_point(|it| (it.producer, it.marker_offset) <= (producer, offset));
            if let Some(aborted) = open.get(at)
                && aborted.producer == producer
                && aborted.first_offset <= offset
                && !std::mem::replace(&mut is_listed[at], true)
            {
                found.push(AbortedTransaction {
                    first_offset: offset,
                    ..*aborted
                });
            }
        }
        found
    }

    /// Returns whether a batch of this block is a marker or belongs to an aborted transaction.
    pub fn hides(&self, header: &BatchHeader) -> bool {
        let contains = |it: &AbortedTransaction| {
            it.producer == header.producer_id
                && (it.first_offset..it.marker_offset).contains(&header.base_offset)
        };
        header.is_control() || header.is_transactional() && self.aborted.iter().any(contains)
    }
}

/// Downloads a range again if it does not match, because the transfer can have changed it.
async fn get_checked(
    bucket: &dyn Bucket,
    path: &str,
    range: Range<u64>,
    matches: impl Fn(&[u8]) -> bool,
) -> Result<Bytes, BucketError> {
    for _ in 0..ATTEMPTS {
        let bytes = bucket.get(path, Some(range.clone())).await?;
        if matches(&bytes) {
            return Ok(bytes);
        }
    }
    Err(BucketError::corrupt(
        path,
        format!(
            "the bytes from {} on do not match their checksum",
            range.start
        ),
    ))
}

/// Returns the header and the position of each complete batch.
pub fn batch_places(bytes: &[u8]) -> impl Iterator<Item = (BatchHeader, Range<usize>)> {
    let mut position = 0;
    std::iter::from_fn(move || {
        let header = BatchHeader::parse(bytes.get(position..)?).ok()?;
        let place = position..position + header.total_len();
        position = place.end;
        (position <= bytes.len()).then_some((header, place))
    })
}
