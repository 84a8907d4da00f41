//! Received bytes, which stay in the frames that brought them.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Smaller frames are copied. A slice keeps the connection's whole buffer in memory.
const MIN_UNCOPIED_BYTES: usize = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct Chunks {
    /// None of them is empty.
    frames: VecDeque<Bytes>,
    len: usize,
}

impl Chunks {
    pub(super) fn push(&mut self, frame: Bytes) {
        self.len += frame.len();
        match frame.len() {
            0 => {}
            1..MIN_UNCOPIED_BYTES => self.frames.push_back(Bytes::copy_from_slice(&frame)),
            _ => self.frames.push_back(frame),
        }
    }

    /// Returns the big-endian number at a position, if it has arrived.
    pub(super) fn peek_u32(&self, at: usize) -> Option<u32> {
        let mut bytes = self.frames.iter().flatten().copied().skip(at);
        Some(u32::from_be_bytes([
            bytes.next()?,
            bytes.next()?,
            bytes.next()?,
            bytes.next()?,
        ]))
    }
}

impl Buf for Chunks {
    fn remaining(&self) -> usize {
        self.len
    }

    fn chunk(&self) -> &[u8] {
        self.frames.front().map(Buf::chunk).unwrap_or_default()
    }

    fn advance(&mut self, mut count: usize) {
        self.len -= count;
        while let Some(first) = self.frames.front_mut() {
            if count < first.len() {
                return first.advance(count);
            }
            count -= first.len();
            self.frames.pop_front();
        }
    }

    /// Copies only bytes that span frames.
    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        if let Some(first) = self.frames.front().filter(|it| it.len() >= len) {
            let bytes = first.slice(..len);
            self.advance(len);
            return bytes;
        }
        let mut bytes = BytesMut::with_capacity(len);
        bytes.put(Buf::take(self, len));
        bytes.freeze()
    }
}
