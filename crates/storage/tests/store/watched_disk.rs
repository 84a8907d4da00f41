//! A disk that tells a test of each call.

use std::{
    fmt, io,
    path::Path,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use quipu_model::Position;
use quipu_storage::io::{Disk, DiskFile, FaultyDisk, OpenMode};

/// Runs before each call, on its thread.
pub(crate) type Watcher = Arc<OnceLock<Box<dyn Fn() + Send + Sync>>>;

/// A disk, or one of its files.
pub(crate) struct Watched<T>(pub(crate) T, pub(crate) Watcher);

impl<T> Watched<T> {
    fn watched(&self) -> &T {
        self.1.get().inspect(|watch| watch());
        &self.0
    }
}

impl<T> fmt::Debug for Watched<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watched")
    }
}

impl Disk for Watched<FaultyDisk> {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.watched().open(path, mode)?;
        Ok(Arc::new(Watched(file, Arc::clone(&self.1))))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.watched().list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.watched().create_dir_all(dir)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.watched().remove_file(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.watched().remove_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.watched().rename(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.watched().sync_dir(dir)
    }
    fn sync_all(&self) -> io::Result<()> {
        self.watched().sync_all()
    }
    fn exists(&self, path: &Path) -> bool {
        self.watched().exists(path)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn fmt::Debug + Send + Sync>> {
        self.watched().lock(path)
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.watched().free_bytes()
    }
}

impl DiskFile for Watched<Arc<dyn DiskFile>> {
    fn len(&self) -> io::Result<u64> {
        self.watched().len()
    }
    fn write_at(&self, position: Position, slices: &[&[u8]]) -> io::Result<()> {
        self.watched().write_at(position, slices)
    }
    fn read(&self, position: Position, len: usize) -> io::Result<Bytes> {
        self.watched().read(position, len)
    }
    fn read_into(&self, position: Position, buffer: &mut [u8]) -> io::Result<()> {
        self.watched().read_into(position, buffer)
    }
    fn populate(&self, position: Position, len: usize) -> io::Result<()> {
        self.watched().populate(position, len)
    }
    fn sync(&self) -> io::Result<()> {
        self.watched().sync()
    }
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.watched().allocate(len)
    }
    fn start_writeback(&self, position: Position, len: u64) {
        self.watched().start_writeback(position, len);
    }
    fn evict_from_cache(&self, position: Position, len: u64) {
        self.watched().evict_from_cache(position, len);
    }
    fn deallocate_from(&self, position: Position) {
        self.watched().deallocate_from(position);
    }
}
