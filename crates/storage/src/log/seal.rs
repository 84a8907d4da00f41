//! The seal of a closed segment. It contains a checksum for each block, so that corrupt data is
//! never served.
//!
//! ```text
//! "QUIPUSEA" | format u32 | block bytes u32 | base offset u64 | next offset u64
//! | first Raft index u64 | newest timestamp i64 | data bytes u64 | CRC-32 of the index file u32
//! | block count u32 | CRC-32 of each block u32 … | CRC-32 of all before it u32
//! ```
//!
//! All numbers are little-endian.

use std::ops::Range;

use bytes::{Buf, BufMut};
use quipu_model::{Offset, Position, RaftIndex, TimestampMs};

const MAGIC: &[u8; 8] = b"QUIPUSEA";
const FORMAT: u32 = 1;

/// The number of bytes that one checksum covers. It is small, so that reading one batch checks only
/// a little more than the batch.
pub(crate) const BLOCK_BYTES: u64 = 64 << 10;

/// The checksums of a segment's blocks, computed from the bytes as they are appended. They
/// therefore also detect corruption that occurs while the bytes are written to the disk.
#[derive(Clone, Debug, Default)]
pub(super) struct BlockCrcs {
    full: Vec<u32>,
    last: u32,
    len: u64,
}

impl BlockCrcs {
    /// Starts after complete blocks.
    pub(super) fn after(full: Vec<u32>) -> Self {
        let len = full.len() as u64 * BLOCK_BYTES;
        Self { full, last: 0, len }
    }

    /// Returns the number of bytes that the checksums cover.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = (BLOCK_BYTES - self.len % BLOCK_BYTES) as usize;
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            let mut hasher = crc32fast::Hasher::new_with_initial(self.last);
            hasher.update(now);
            self.last = hasher.finalize();
            self.len += now.len() as u64;
            if now.len() == room {
                self.full.push(std::mem::take(&mut self.last));
            }
            bytes = later;
        }
    }

    /// Continues up to `len` bytes with known checksums, from that of the incomplete block on.
    pub(super) fn extend(&mut self, crcs: &[u32], len: u64) {
        self.full.extend(crcs);
        assert_eq!(self.full.len() as u64, len.div_ceil(BLOCK_BYTES));
        let incomplete = self.full.pop_if(|_| !len.is_multiple_of(BLOCK_BYTES));
        (self.last, self.len) = (incomplete.unwrap_or_default(), len);
    }

    /// Returns the checksums of the blocks with these numbers. The last block can be incomplete.
    pub(super) fn of(&self, blocks: Range<usize>) -> Vec<u32> {
        let crc = |block: usize| self.full.get(block).copied().unwrap_or(self.last);
        blocks.map(crc).collect()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Seal {
    pub(crate) base: Offset,
    pub(crate) next_offset: Offset,
    pub(crate) first_index: RaftIndex,
    pub(crate) max_timestamp: TimestampMs,
    pub(crate) data_bytes: u64,
    pub(crate) index_crc: u32,
    pub(crate) block_crcs: Vec<u32>,
}

impl Seal {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(72 + self.block_crcs.len() * 4);
        out.put_slice(MAGIC);
        out.put_u32_le(FORMAT);
        out.put_u32_le(BLOCK_BYTES as u32);
        out.put_u64_le(self.base.get());
        out.put_u64_le(self.next_offset.get());
        out.put_u64_le(self.first_index.get());
        out.put_i64_le(self.max_timestamp.get());
        out.put_u64_le(self.data_bytes);
        out.put_u32_le(self.index_crc);
        out.put_u32_le(self.block_crcs.len() as u32);
        for crc in &self.block_crcs {
            out.put_u32_le(*crc);
        }
        let crc = crc32fast::hash(&out);
        out.put_u32_le(crc);
        out
    }

    /// Decodes a seal. The error describes why the seal is invalid.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, &'static str> {
        let (body, crc) = bytes
            .split_last_chunk::<4>()
            .ok_or("the seal is incomplete")?;
        if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
            return Err("the seal's own checksum does not match");
        }
        Self::decode_checked(body)
            .ok_or("the seal's fields are inconsistent, or its format is newer")
    }

    fn decode_checked(body: &[u8]) -> Option<Self> {
        let mut rest = body.strip_prefix(MAGIC.as_slice())?;
        let known = rest.try_get_u32_le().ok()? == FORMAT
            && u64::from(rest.try_get_u32_le().ok()?) == BLOCK_BYTES;
        let mut seal = Self {
            base: Offset::new(rest.try_get_u64_le().ok()?),
            next_offset: Offset::new(rest.try_get_u64_le().ok()?),
            first_index: RaftIndex::new(rest.try_get_u64_le().ok()?),
            max_timestamp: TimestampMs::new(rest.try_get_i64_le().ok()?),
            data_bytes: rest.try_get_u64_le().ok()?,
            index_crc: rest.try_get_u32_le().ok()?,
            block_crcs: Vec::new(),
        };
        let count = rest.try_get_u32_le().ok()? as usize;
        let fits = rest.len() == count.checked_mul(4)?
            && count as u64 == seal.data_bytes.div_ceil(BLOCK_BYTES);
        seal.block_crcs = rest
            .chunks_exact(4)
            .map(|crc| u32::from_le_bytes([crc[0], crc[1], crc[2], crc[3]]))
            .collect();
        (known && fits).then_some(seal)
    }

    /// Returns one checksum for the whole segment.
    pub(crate) fn checksum(&self) -> u32 {
        let mut all = crc32fast::Hasher::new();
        for crc in &self.block_crcs {
            all.update(&crc.to_le_bytes());
        }
        all.finalize()
    }

    /// Checks complete blocks that start at `start`. Returns the position of the first corrupt
    /// block as an error.
    pub(crate) fn check(&self, start: u64, blocks: &[u8]) -> Result<(), Position> {
        let first = (start / BLOCK_BYTES) as usize;
        check_crcs(
            self.block_crcs.get(first..).unwrap_or_default(),
            start,
            blocks,
        )
    }
}

/// Like [`Seal::check`], with the checksums from the block at `start` on.
pub(super) fn check_crcs(crcs: &[u32], start: u64, blocks: &[u8]) -> Result<(), Position> {
    for (at, block) in blocks.chunks(BLOCK_BYTES as usize).enumerate() {
        if crcs.get(at) != Some(&crc32fast::hash(block)) {
            return Err(Position::new(start + at as u64 * BLOCK_BYTES));
        }
    }
    Ok(())
}
