//! The worker that keeps a file ready for the writer. It recycles files whose records are no longer
//! needed, or creates new ones.

use std::{io, path::Path, sync::Arc, time::Duration};

use quipu_model::Position;

use super::{
    DIRECTORY, WalConfig, WalFile,
    clearing::Piece,
    file_path,
    format::encode_file_header,
    shared::{Shared, State},
};
use crate::io::{Disk, OpenMode, Schedule, Worker, block_buffer, is_disk_full};

const ZERO_CHUNK_BYTES: usize = 1 << 20;
/// The position after the header, from which a file is filled with zeros.
const FILL_FROM: u64 = 4096;
/// The interval at which the worker tries again to create a file on a full disk.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(500);

enum Step {
    Recycle(WalFile, u64),
    Remove(WalFile),
    Create(u64),
    /// Write every block of a new file that is only allocated.
    Fill(WalFile),
    Clear(Piece),
    Schedule(Schedule),
}

/// The worker that prepares files.
pub(super) struct Preallocator {
    pub(super) shared: Arc<Shared>,
}

impl Worker for Preallocator {
    fn step(&mut self, timed_out: bool) -> Schedule {
        let shared = &*self.shared;
        let (path, result) = match next_step(shared, timed_out) {
            Step::Schedule(schedule) => return schedule,
            Step::Remove(file) => {
                let result = shared.disk.remove_file(&file.path).map(|()| None);
                (file.path, result)
            }
            Step::Recycle(file, sequence) => {
                let result = recycle(shared, &file, sequence);
                (file.path, result)
            }
            Step::Create(sequence) => (file_path(sequence), create(shared, sequence).map(Some)),
            Step::Fill(file) => {
                let result = fill_with_zeros(shared, &file).map(|()| None);
                (file.path, result)
            }
            Step::Clear(piece) => {
                let result = piece.clear(shared).map(|()| None);
                (piece.file.path, result)
            }
        };
        match result {
            Ok(spare) => add_preallocated(shared, spare),
            Err(error) if is_disk_full(&error) => {
                shared.state.lock().record_disk_full(&error);
                shared.wake_writer();
            }
            Err(error) => {
                shared.fail("prepare", &path, error);
            }
        }
        Schedule::Now
    }
}

fn next_step(shared: &Shared, timed_out: bool) -> Step {
    let mut state = shared.state.lock();
    if state.has_stopped() {
        return Step::Schedule(Schedule::Never);
    }
    if is_unneeded_while_closing(&state) {
        return Step::Schedule(Schedule::WhenWoken);
    }
    if let Some(file) = state.retired.pop() {
        if state.preallocated.len() >= max_retained_files(&shared.config) {
            return Step::Remove(file);
        }
        let sequence = state.allocate_sequence();
        state.stale.note_recycled(file.sequence, sequence);
        return Step::Recycle(file, sequence);
    }
    if let Some(file) = state.unfilled.take() {
        return Step::Fill(file);
    }
    if let Some(piece) = state.next_stale_piece() {
        Step::Clear(piece)
    } else if !state.preallocated.is_empty() {
        Step::Schedule(Schedule::WhenWoken)
    } else if state.disk_full.is_none() || timed_out {
        Step::Create(state.allocate_sequence())
    } else {
        Step::Schedule(Schedule::After(DISK_FULL_RETRY_INTERVAL))
    }
}

fn is_unneeded_while_closing(state: &State) -> bool {
    state.closing && !state.writer_needs_file
}

fn add_preallocated(shared: &Shared, spare: Option<WalFile>) {
    let mut state = shared.state.lock();
    if let Some(spare) = spare {
        state.disk_full = None;
        state.preallocated.push_back(spare);
    }
    drop(state);
    shared.wake_writer();
}

/// Prepares a used file for reuse. If its size is not the configured one, removes it and returns
/// `None`.
fn recycle(shared: &Shared, file: &WalFile, sequence: u64) -> io::Result<Option<WalFile>> {
    let disk = shared.disk.as_ref();
    let len = shared.config.file_bytes;
    if file.file.len()? != len {
        disk.remove_file(&file.path)?;
        return Ok(None);
    }
    let spare = WalFile {
        sequence,
        path: file_path(sequence),
        file: Arc::clone(&file.file),
        len,
    };
    disk.rename(&file.path, &spare.path)?;
    finish(disk, &spare)?;
    Ok(Some(spare))
}

/// Returns the number of used files to keep. These files can hold all records between two
/// checkpoints. Reuse is worthwhile because syncing overwritten blocks costs a third as much as
/// syncing new blocks.
fn max_retained_files(config: &WalConfig) -> usize {
    (config.max_bytes / 2 / config.file_bytes.max(1)).max(4) as usize
}

/// Creates a new file. It can be used immediately. Its blocks are written later, while the writer
/// does not need it.
fn create(shared: &Shared, sequence: u64) -> io::Result<WalFile> {
    let disk = shared.disk.as_ref();
    let spare = allocate(disk, sequence, shared.config.file_bytes)?;
    finish(disk, &spare).inspect_err(|_| remove_unused(disk, &spare.path))?;
    shared.state.lock().unfilled = Some(spare.clone());
    Ok(spare)
}

/// Writes zeros to every block of a new file. Stops when the writer takes the file, or when there
/// is a used file to recycle.
fn fill_with_zeros(shared: &Shared, spare: &WalFile) -> io::Result<()> {
    let zeros = block_buffer(ZERO_CHUNK_BYTES.min(spare.len as usize));
    let mut position = FILL_FROM;
    while position < spare.len {
        let mut state = shared.state.lock();
        let there = state
            .preallocated
            .iter()
            .any(|file| file.sequence == spare.sequence);
        if !there || !state.retired.is_empty() || state.abandoned || state.closing {
            break;
        }
        state.filling = Some(spare.sequence);
        drop(state);
        let step = (spare.len - position).min(ZERO_CHUNK_BYTES as u64);
        let filled = spare
            .file
            .write_blocks(Position::new(position), &zeros[..step as usize])
            .and_then(|()| spare.file.sync());
        shared.state.lock().filling = None;
        shared.wake_writer();
        filled?;
        position += step;
    }
    Ok(())
}

/// Creates a file whose blocks are only allocated. This is fast, but syncs into the file are
/// slower.
pub(super) fn allocate(disk: &dyn Disk, sequence: u64, len: u64) -> io::Result<WalFile> {
    let path = file_path(sequence);
    let file = disk.open(&path, OpenMode::CreateNew)?;
    if let Err(error) = file.allocate(len) {
        remove_unused(disk, &path);
        return Err(error);
    }
    Ok(WalFile {
        sequence,
        path,
        file,
        len,
    })
}

/// Writes the header of a preallocated file, and makes the file and its name durable.
pub(super) fn finish(disk: &dyn Disk, spare: &WalFile) -> io::Result<()> {
    let header = encode_file_header(spare.sequence, None);
    spare.file.write_at(Position::new(0), &[&header])?;
    spare.file.sync()?;
    disk.sync_dir(Path::new(DIRECTORY))
}

/// Removes a file without records. If this fails, the file only wastes space until the next start.
pub(super) fn remove_unused(disk: &dyn Disk, path: &Path) {
    if let Err(error) = disk.remove_file(path) {
        tracing::warn!(path = %path.display(), %error, "could not remove an unused file of the write-ahead log");
    }
}
