//! Disk space for the withdrawals of the next stop, so that a full disk cannot hold it up.
//!
//! A node claims the space of a pop before it takes responsibility for the jobs. The space is that
//! of an allocated file, which is written in place: any append could take space that was freed.

use std::{
    io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;
use quipu_model::Position;
use quipu_replication::blocking;
use quipu_storage::{
    Store,
    io::{Disk, OpenMode},
};

const FILE: &str = "withdrawals.next";
/// The file grows in steps of this size.
const STEP_BYTES: usize = 4 << 20;

#[derive(Debug)]
pub(crate) struct Room {
    store: Arc<Store>,
    disk: Arc<dyn Disk>,
    claimed: AtomicUsize,
    /// Zero until this process has allocated the file.
    size: AtomicUsize,
    changing: Mutex<()>,
}

/// A part of the room, which is free again after the drop.
#[derive(Debug)]
pub(crate) struct Claim {
    room: Arc<Room>,
    bytes: usize,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.room.claimed.fetch_sub(self.bytes, SeqCst);
    }
}

impl Room {
    /// `disk` is that of the store. It is not used before the first claim.
    pub(crate) fn new(store: Arc<Store>, disk: Arc<dyn Disk>) -> Arc<Self> {
        Arc::new(Self {
            store,
            disk,
            claimed: AtomicUsize::new(0),
            size: AtomicUsize::new(0),
            changing: Mutex::default(),
        })
    }

    /// Fails if the file must grow, and cannot.
    pub(crate) async fn claim(self: &Arc<Self>, bytes: usize) -> io::Result<Claim> {
        let fitting = |it: usize| Some(it + bytes).filter(|it| *it <= self.size.load(SeqCst));
        while let Err(claimed) = self.claimed.try_update(SeqCst, SeqCst, fitting) {
            let room = Arc::clone(self);
            Box::pin(blocking(&self.store, move || room.grow(claimed + bytes))).await??;
        }
        let room = Arc::clone(self);
        Ok(Claim { room, bytes })
    }

    /// Claims space for what is stored already. The next [`Room::claim`] allocates it.
    pub(crate) fn owe(self: &Arc<Self>, bytes: usize) -> Claim {
        self.claimed.fetch_add(bytes, SeqCst);
        let room = Arc::clone(self);
        Claim { room, bytes }
    }

    fn grow(&self, needed: usize) -> io::Result<()> {
        let (_changing, path) = (self.changing.lock(), Path::new(FILE));
        let size = needed.next_multiple_of(STEP_BYTES);
        if size <= self.size.load(SeqCst) {
            return Ok(());
        }
        let open = |mode| self.disk.open_briefly(path, mode);
        // An earlier process has needed more, and a file cannot shrink.
        let is_inherited = self.size.load(SeqCst) == 0 && self.disk.exists(path);
        if is_inherited && open(OpenMode::Read)?.len()? > size as u64 {
            self.disk.remove_file(path)?;
        }
        let file = open(match self.disk.exists(path) {
            true => OpenMode::Write,
            false => OpenMode::CreateNew,
        })?;
        file.allocate(size as u64)?;
        self.size.store(size, SeqCst);
        Ok(())
    }

    /// Replaces a note of the store atomically and durably, and uses the room up. Empty lines
    /// follow the text. Blocks.
    pub(crate) fn turn_into(&self, note: &str, text: &str) -> io::Result<()> {
        let (_changing, path) = (self.changing.lock(), Path::new(FILE));
        let size = self.size.load(SeqCst);
        if size == 0 || text.len() > size {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let file = self.disk.open_briefly(path, OpenMode::Write)?;
        let padding = vec![b'\n'; size - text.len()];
        file.write_at(Position::default(), &[text.as_bytes(), &padding])?;
        file.sync()?;
        self.disk.rename(path, Path::new(note))?;
        self.size.store(0, SeqCst);
        self.disk.sync_dir(Path::new(""))
    }
}
