//! Builds record batches before a measurement starts.

use anyhow::Result;
use bytes::Bytes;
use quipu_model::{
    TimestampMs,
    batch::{BatchBuilder, Compression},
};

/// The timestamp of all records: the year 2100, so that retention by age never deletes them.
const TIMESTAMP: TimestampMs = TimestampMs::new(4_102_444_800_000);

/// Returns `count` record values of `record_bytes` pseudorandom bytes.
pub fn values(record_bytes: usize, count: usize) -> Vec<Vec<u8>> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    let mut byte = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    let mut value = || (0..record_bytes).map(|_| byte()).collect();
    (0..count).map(|_| value()).collect()
}

/// Returns a batch of records without keys.
///
/// # Errors
/// Returns an error if `values` is empty or too long for one batch.
pub fn batch(values: &[Vec<u8>], compression: Compression) -> Result<Bytes> {
    let mut builder = BatchBuilder::new(compression);
    for value in values {
        builder.append(TIMESTAMP, None, Some(value), &[]);
    }
    Ok(builder.build()?.into_bytes())
}

/// Returns an uncompressed batch of `count` records without keys.
///
/// # Errors
/// Returns the errors of [`batch`].
pub fn plain(record_bytes: usize, count: usize) -> Result<Bytes> {
    batch(&values(record_bytes, count), Compression::None)
}
