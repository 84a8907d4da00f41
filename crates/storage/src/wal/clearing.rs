//! Clears the old records out of the log's files, because some of them were deleted.
//!
//! A request declares all files *stale*. A stale file with records is left by the writer, retired
//! by a checkpoint, and recycled. A stale spare file is overwritten with zeros. Its header is
//! durable by then and names no record, so a crash can leave any part of the old bytes.

use std::{collections::BTreeSet, io};

use quipu_model::Position;

use super::{
    Wal, WalFile, WalRecord,
    format::{FILE_HEADER_LEN, encode_file_header},
    shared::{Shared, State},
    stale_files::StaleFiles,
};
use crate::io::block_buffer;

/// The writer can wait for this many bytes when it needs the file.
const PIECE_BYTES: u64 = 1 << 20;

/// What the clearing waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Clearing {
    Checkpoint,
    Workers,
    Done,
}

/// A part of a spare file, which the writer does not take meanwhile.
pub(super) struct Piece {
    pub(super) file: WalFile,
    position: u64,
}

impl State {
    fn sequences(&self) -> BTreeSet<u64> {
        let live = self.live.iter().map(|it| &it.file);
        let files = live.chain(&self.retired).chain(&self.preallocated);
        files.map(|it| it.sequence).collect()
    }

    /// Returns the next piece to clear. No file may be between two of the lists.
    pub(super) fn next_stale_piece(&mut self) -> Option<Piece> {
        if self.stale.sequences.is_empty() || self.writer_needs_file {
            return None;
        }
        let (existing, stale) = (self.sequences(), &mut self.stale);
        stale.sequences.retain(|it| existing.contains(it));
        // The writer needs the last file last.
        let mut spares = self.preallocated.iter();
        let file = spares.rfind(|it| stale.sequences.contains(&it.sequence))?;
        let begun = stale.progress.filter(|it| it.0 == file.sequence);
        let position = begun.map_or(0, |it| it.1);
        stale.progress = Some((file.sequence, position + PIECE_BYTES));
        if position + PIECE_BYTES >= file.len {
            stale.sequences.remove(&file.sequence);
        }
        self.filling = Some(file.sequence);
        let file = file.clone();
        Some(Piece { file, position })
    }
}

impl Piece {
    /// Writes the zeros, unless they are there. Most of a quiet node's files are never used.
    pub(super) fn clear(&self, shared: &Shared) -> io::Result<()> {
        let cleared = self.overwrite();
        shared.state.lock().filling = None;
        cleared
    }

    fn overwrite(&self) -> io::Result<()> {
        let (file, position) = (&self.file, Position::new(self.position));
        let len = PIECE_BYTES.min(file.len - self.position) as usize;
        let (mut found, mut wanted) = (vec![0; len], block_buffer(len));
        if self.position == 0 {
            wanted[..FILE_HEADER_LEN].copy_from_slice(&encode_file_header(file.sequence, None));
        }
        // A write also heals a sector that cannot be read.
        if file.file.read_into(position, &mut found).is_ok() && found == wanted[..len] {
            return Ok(());
        }
        file.file.write_blocks(position, &wanted[..len])?;
        file.file.sync()
    }
}

impl Wal {
    /// Begins to clear all written records. [`Self::advance_clearing`] continues.
    pub(crate) fn begin_clearing(&self) {
        let mut state = self.shared.state.lock();
        let mut sequences = state.sequences();
        // The newest file is in no list while it is recycled.
        sequences.insert(state.next_sequence - 1);
        state.stale = StaleFiles {
            sequences,
            ..StaleFiles::default()
        };
    }

    /// Takes the next step that does not block.
    pub(crate) fn advance_clearing(&self) -> Clearing {
        self.shared.wake_preallocator();
        let mut state = self.shared.state.lock();
        let is_stale = |file: &WalFile| state.stale.sequences.contains(&file.sequence);
        let mut newest_first = state.live.iter().rev().map(|it| is_stale(&it.file));
        let is_active_stale = newest_first.next() == Some(true);
        if newest_first.any(|it| it) {
            return Clearing::Checkpoint;
        }
        if state.stale.sequences.is_empty() {
            return Clearing::Done;
        }
        if is_active_stale && state.preallocated.front().is_some_and(|it| !is_stale(it)) {
            state.stale.must_leave_active = true;
            drop(state);
            // A file stays until its successor has a record. The store reports its own failure.
            drop(self.submit(vec![WalRecord::mark()], Box::new(drop)));
        }
        Clearing::Workers
    }
}
