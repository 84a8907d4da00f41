//! Memory from which a disk can write without the page cache.

use bytes::{Buf, BytesMut};

/// The unit of [`DiskFile::write_blocks`](super::DiskFile::write_blocks).
pub const WRITE_BLOCK_BYTES: usize = 4096;

/// Returns `len` zeros whose address is a multiple of [`WRITE_BLOCK_BYTES`].
pub fn block_buffer(len: usize) -> BytesMut {
    let mut buffer = BytesMut::zeroed(len + WRITE_BLOCK_BYTES);
    let address = buffer.as_ptr().addr();
    buffer.advance(address.next_multiple_of(WRITE_BLOCK_BYTES) - address);
    buffer.truncate(len);
    buffer
}
