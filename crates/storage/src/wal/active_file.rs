//! Writes frames to the current file of the log, in whole blocks.
//!
//! A write to a part of a block would first read that block, unless it is cached. Each write
//! therefore repeats the earlier bytes of its first block, and fills its last block with zeros. A
//! torn write leaves the repeated bytes as they were, because both versions of a sector have them.

use std::{convert::Infallible, io};

use bytes::BytesMut;
use quipu_model::Position;

use super::{
    Lsn, WalFile, WalRecord,
    format::{FILE_HEADER_LEN, encode_file_header, encode_frame, frame_len, payload_len},
    shared::room,
};
use crate::io::{Disk, WRITE_BLOCK_BYTES, block_buffer, overlapped};

/// A flush uses a thread to copy and checksum each part of this size. A writer that falls behind
/// has large flushes, and thus more cores.
const BYTES_PER_THREAD: usize = 1 << 20;
/// The buffer that an idle log keeps.
const MIN_BUFFER_BYTES: usize = 1 << 20;

/// The file to which the log is written.
pub(super) struct ActiveFile {
    pub(super) file: WalFile,
    /// The position of the next frame. 0 if the file still has the header of a preallocated file.
    pub(super) position: u64,
    /// It starts with the bytes that precede `position` in its block.
    buffer: BytesMut,
}

impl ActiveFile {
    /// Starts a file, with the buffer of the one before it.
    pub(super) fn new(file: WalFile, previous: Option<Self>) -> Self {
        let buffer = previous.map_or_else(|| block_buffer(WRITE_BLOCK_BYTES), |it| it.buffer);
        Self {
            file,
            position: 0,
            buffer,
        }
    }

    /// Continues a recovered file. Blocks.
    pub(super) fn resume(file: WalFile, position: u64) -> io::Result<Self> {
        let mut active = Self::new(file, None);
        active.position = position;
        let repeated = active.repeated_len();
        let block = Position::new(position - repeated as u64);
        // A file that was cut can end within the padding of its last frame.
        let stored = active.file.len.min(position).saturating_sub(block.get()) as usize;
        if stored > 0 {
            active
                .file
                .file
                .read_into(block, &mut active.buffer[..stored])?;
        }
        Ok(active)
    }

    pub(super) fn room(&self) -> u64 {
        room(self.file.len, self.position)
    }

    fn repeated_len(&self) -> usize {
        (self.position % WRITE_BLOCK_BYTES as u64) as usize
    }

    /// Frees the memory of large flushes.
    pub(super) fn shrink(&mut self) {
        if self.buffer.len() > MIN_BUFFER_BYTES {
            self.replace_buffer(WRITE_BLOCK_BYTES);
        }
    }

    fn replace_buffer(&mut self, len: usize) {
        let (mut buffer, repeated) = (block_buffer(len), self.repeated_len());
        buffer[..repeated].copy_from_slice(&self.buffer[..repeated]);
        self.buffer = buffer;
    }

    /// Writes frames with one call, and returns by how many bytes the log has grown. The first
    /// frame of a file is written together with the file header.
    pub(super) fn write(
        &mut self,
        disk: &dyn Disk,
        durable_to: Lsn,
        records: &[(Lsn, &WalRecord)],
    ) -> io::Result<u64> {
        let (repeated, sequence) = (self.repeated_len(), self.file.sequence);
        let start = if self.position == 0 {
            FILE_HEADER_LEN
        } else {
            repeated
        };
        let end = start + frames_len(records);
        let padded = end.next_multiple_of(WRITE_BLOCK_BYTES);
        if self.buffer.len() < padded {
            self.replace_buffer(padded.next_power_of_two());
        }
        if self.position == 0 {
            let first = records.first().map(|(lsn, _)| *lsn);
            self.buffer[..start].copy_from_slice(&encode_file_header(sequence, first));
        }
        let encoder = Encoder {
            sequence,
            durable_to,
        };
        match (end - start) / BYTES_PER_THREAD {
            0 | 1 => encoder.encode(&mut self.buffer[start..], records.iter().copied()),
            threads => encoder.encode_in_parts((disk, threads), &mut self.buffer, start, records),
        }
        self.buffer[end..padded].fill(0);

        let block = self.position - repeated as u64;
        let next = block + end as u64;
        if next > self.file.len {
            self.file.file.allocate(next)?;
            self.file.len = next;
        }
        let len = (self.file.len - block).min(padded as u64) as usize;
        self.file
            .file
            .write_blocks(Position::new(block), &self.buffer[..len])?;
        self.buffer
            .copy_within(end - end % WRITE_BLOCK_BYTES..end, 0);
        self.position = next;
        Ok((end - repeated) as u64)
    }
}

fn frames_len(records: &[(Lsn, &WalRecord)]) -> usize {
    let lens = records.iter().map(|it| frame_len(payload_len(it.1)));
    lens.sum::<u64>() as usize
}

/// What the frames of one write have in common.
#[derive(Clone, Copy)]
struct Encoder {
    sequence: u64,
    durable_to: Lsn,
}

impl Encoder {
    fn encode<'a>(self, out: &mut [u8], records: impl Iterator<Item = (Lsn, &'a WalRecord)>) {
        let mut at = 0;
        for (lsn, record) in records {
            at += encode_frame(&mut out[at..], self.sequence, lsn, self.durable_to, record);
        }
    }

    /// Lends each thread a part of the buffer. Adjacent parts are joined again without a copy.
    fn encode_in_parts(
        self,
        (disk, threads): (&dyn Disk, usize),
        buffer: &mut BytesMut,
        start: usize,
        records: &[(Lsn, &WalRecord)],
    ) {
        let mut rest = buffer.split_off(start);
        let mut parts: Vec<(BytesMut, Vec<(Lsn, WalRecord)>)> = Vec::new();
        for part in records.chunks(records.len().div_ceil(threads)) {
            let owned = part.iter().map(|&(lsn, record)| (lsn, record.clone()));
            parts.push((rest.split_to(frames_len(part)), owned.collect()));
        }
        let Ok(parts) = overlapped(disk, threads, parts, move |(mut out, records)| {
            self.encode(&mut out, records.iter().map(|(lsn, record)| (*lsn, record)));
            Ok::<_, Infallible>(out)
        });
        for part in parts.into_iter().chain([rest]) {
            buffer.unsplit(part);
        }
    }
}
