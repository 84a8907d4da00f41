//! Reading of one file in chunks. The file must not change meanwhile.

use bytes::Bytes;
use quipu_model::Position;

use super::{
    Lsn, WalFile,
    format::{ALIGNMENT, FILE_HEADER_LEN, FRAME_HEADER_LEN, FrameHeader},
};
use crate::OpenError;

const CHUNK_BYTES: u64 = 1 << 20;
static ZERO_PAGE: [u8; 4096] = [0; 4096];

/// A reader of the frames in a file.
pub(super) struct FrameScanner<'a> {
    file: &'a WalFile,
    chunk: Bytes,
    chunk_start: u64,
}

/// The content of a file after the end of the valid records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tail {
    /// No data, or parts of a write that was never synced. They end at this position.
    Torn { end: u64 },
    /// A record that was written after the missing record had been synced.
    SyncedRecord { position: u64, lsn: Lsn },
}

impl<'a> FrameScanner<'a> {
    pub(super) fn new(file: &'a WalFile) -> Self {
        Self {
            file,
            chunk: Bytes::new(),
            chunk_start: 0,
        }
    }

    /// Returns bytes of the file, or `None` if the file is shorter.
    fn bytes(&mut self, position: u64, len: u64) -> Result<Option<Bytes>, OpenError> {
        let fits = position
            .checked_add(len)
            .is_some_and(|end| end <= self.file.len);
        if !fits {
            return Ok(None);
        }
        let chunk_end = self.chunk_start + self.chunk.len() as u64;
        if position < self.chunk_start || position + len > chunk_end {
            let size = len.max(CHUNK_BYTES).min(self.file.len - position);
            let mut buffer = vec![0; size as usize];
            self.file
                .file
                .read_into(Position::new(position), &mut buffer)
                .map_err(|error| OpenError::Io {
                    operation: "read",
                    path: self.file.path.clone(),
                    error,
                })?;
            self.chunk = buffer.into();
            self.chunk_start = position;
        }
        let start = (position - self.chunk_start) as usize;
        Ok(Some(self.chunk.slice(start..start + len as usize)))
    }

    /// Returns the header of the frame at a position. Does not verify its checksum.
    fn header(
        &mut self,
        position: u64,
    ) -> Result<Option<(FrameHeader, [u8; FRAME_HEADER_LEN])>, OpenError> {
        let Some(bytes) = self.bytes(position, FRAME_HEADER_LEN as u64)? else {
            return Ok(None);
        };
        let mut header = [0; FRAME_HEADER_LEN];
        header.copy_from_slice(&bytes);
        Ok(FrameHeader::decode(&header).map(|decoded| (decoded, header)))
    }

    /// Returns the header and the payload of the valid frame at a position, or `None` if there is
    /// none.
    pub(super) fn frame(
        &mut self,
        position: u64,
    ) -> Result<Option<(FrameHeader, Bytes)>, OpenError> {
        let Some((header, bytes)) = self.header(position)? else {
            return Ok(None);
        };
        let start = position + FRAME_HEADER_LEN as u64;
        let Some(payload) = self.bytes(start, u64::from(header.payload_len))? else {
            return Ok(None);
        };
        let valid = header.matches(self.file.sequence, &bytes, &payload);
        Ok(valid.then_some((header, payload)))
    }

    /// Examines the file from `position` on, where the record `missing` was expected.
    pub(super) fn inspect_tail(&mut self, position: u64, missing: Lsn) -> Result<Tail, OpenError> {
        let mut end = position;
        if let Some((header, _)) = self.header(position)?
            && header.lsn == missing
        {
            end = (position + header.frame_len()).min(self.file.len);
        }
        let mut at = position.max(FILE_HEADER_LEN as u64);
        while let Some(candidate) = self.next_candidate(at)? {
            at = candidate + ALIGNMENT as u64;
            let plausible = self
                .header(candidate)?
                .is_some_and(|(header, _)| header.lsn > missing);
            if !plausible {
                continue;
            }
            if let Some((header, _)) = self.frame(candidate)? {
                if header.durable_to >= missing {
                    return Ok(Tail::SyncedRecord {
                        position: candidate,
                        lsn: header.lsn,
                    });
                }
                end = end.max(candidate + header.frame_len());
                at = candidate + header.frame_len();
            }
        }
        Ok(Tail::Torn { end })
    }

    /// Returns the next position from `position` on at which a frame can start. `position` must be
    /// a multiple of 8.
    pub(super) fn next_candidate(&mut self, mut position: u64) -> Result<Option<u64>, OpenError> {
        const WORD: u64 = ALIGNMENT as u64;
        loop {
            let chunk_end = self.chunk_start + self.chunk.len() as u64;
            let inside = position >= self.chunk_start && position + WORD <= chunk_end;
            let len = if inside {
                chunk_end - position
            } else {
                CHUNK_BYTES.min(self.file.len.saturating_sub(position))
            };
            let len = len / WORD * WORD;
            let Some(words) = self.bytes(position, len)?.filter(|_| len > 0) else {
                return Ok(None);
            };
            // Most of a tail is the zeros of the preallocation, which one comparison skips.
            for page in words.chunks(ZERO_PAGE.len()) {
                let mut words = page.chunks_exact(ALIGNMENT);
                if *page != ZERO_PAGE
                    && let Some(index) = words.position(FrameHeader::may_begin_with)
                {
                    return Ok(Some(position + index as u64 * WORD));
                }
                position += page.len() as u64;
            }
        }
    }
}
