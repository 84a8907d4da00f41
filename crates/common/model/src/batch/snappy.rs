//! Snappy in the framing that Kafka uses: streams of xerial's `snappy-java`, and single blocks.
//!
//! A stream has a header of 16 bytes, followed by blocks. Each block is a big-endian length and a
//! compressed snappy block of that length.

use std::io;

/// 0x82, "SNAPPY", 0; then version 1 of the format and the minimum version that can read it, also
/// 1.
pub(super) const STREAM_HEADER: [u8; 16] = *b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
/// The length of the part that identifies a stream. It excludes the versions, because some writers
/// encode them in little-endian.
const MAGIC_LEN: usize = 8;
/// The number of uncompressed bytes that `snappy-java` puts into one block.
const BLOCK_LEN: usize = 32 << 10;
/// The maximum compression ratio of a block. The best case is a copy of 64 bytes that takes 3
/// bytes.
pub(super) const MAX_RATIO: usize = 22;

/// Compresses `plain` and appends the blocks to the stream in `out`.
pub(super) fn compress(plain: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    let mut encoder = snap::raw::Encoder::new();
    for chunk in plain.chunks(BLOCK_LEN) {
        let length_at = out.len();
        let block_at = length_at + 4;
        out.resize(block_at + snap::raw::max_compress_len(chunk.len()), 0);
        let written = encoder.compress(chunk, &mut out[block_at..])?;
        out.truncate(block_at + written);
        out[length_at..block_at].copy_from_slice(&(written as u32).to_be_bytes());
    }
    Ok(())
}

/// The reason why a stream cannot be decompressed.
pub(super) enum Error {
    /// A block exceeds the limit.
    TooLarge,
    /// The input is not valid snappy data.
    Corrupt(io::Error),
}

impl From<snap::Error> for Error {
    fn from(error: snap::Error) -> Self {
        Self::Corrupt(error.into())
    }
}

/// Decompresses a stream block by block.
pub(super) struct Reader<'a> {
    /// The rest of the stream, or the single block.
    rest: &'a [u8],
    framed: bool,
    limit: usize,
    block: Vec<u8>,
    /// The number of bytes of `block` that the reader has returned.
    taken: usize,
}

impl<'a> Reader<'a> {
    /// Creates a reader for a stream or a single block. Blocks with more than `limit` uncompressed
    /// bytes are rejected before they are decompressed.
    pub(super) fn new(compressed: &'a [u8], limit: usize) -> Self {
        let framed = compressed.len() >= STREAM_HEADER.len()
            && compressed.starts_with(&STREAM_HEADER[..MAGIC_LEN]);
        Self {
            rest: if framed {
                &compressed[STREAM_HEADER.len()..]
            } else {
                compressed
            },
            framed,
            limit,
            block: Vec::new(),
            taken: 0,
        }
    }

    pub(super) fn read(&mut self, buffer: &mut [u8]) -> Result<usize, Error> {
        while self.taken == self.block.len() && !self.rest.is_empty() {
            let block = self.next_block()?;
            self.decompress(block)?;
        }
        let read = buffer.len().min(self.block.len() - self.taken);
        buffer[..read].copy_from_slice(&self.block[self.taken..self.taken + read]);
        self.taken += read;
        Ok(read)
    }

    fn next_block(&mut self) -> Result<&'a [u8], Error> {
        if !self.framed {
            return Ok(std::mem::take(&mut self.rest));
        }
        let cut = || Error::Corrupt(io::ErrorKind::UnexpectedEof.into());
        let (length, rest) = self.rest.split_first_chunk().ok_or_else(cut)?;
        let length = u32::from_be_bytes(*length) as usize;
        let (block, rest) = rest.split_at_checked(length).ok_or_else(cut)?;
        self.rest = rest;
        Ok(block)
    }

    fn decompress(&mut self, block: &[u8]) -> Result<(), Error> {
        let length = snap::raw::decompress_len(block)?;
        if length > block.len().saturating_mul(MAX_RATIO) {
            return Err(Error::Corrupt(io::Error::other(
                "a block declares more data than its compressed bytes can contain",
            )));
        }
        if length > self.limit {
            return Err(Error::TooLarge);
        }
        self.block.resize(length, 0);
        self.taken = 0;
        snap::raw::Decoder::new().decompress(block, &mut self.block)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use crate::batch::{BatchError, Compression};

    #[test]
    fn snappy_block_without_framing_is_decompressed() {
        let plain = b"as some clients write it, as some clients write it".repeat(2000);
        let bare = snap::raw::Encoder::new().compress_vec(&plain).unwrap();
        let again = Compression::Snappy.decompress(&bare.into(), 1 << 20);
        assert_eq!(again.unwrap(), plain);
    }

    #[test]
    fn oversized_snappy_length_is_rejected_before_allocation() {
        // The length in the block says 32 MiB, but only one literal byte follows.
        let block = [0x80, 0x80, 0x80, 0x10, 0x00, b'x'];
        let refused = Compression::Snappy.decompress(&Bytes::copy_from_slice(&block), 64 << 20);
        assert!(
            matches!(refused, Err(BatchError::Codec { .. })),
            "{refused:?}"
        );
    }
}
