//! The disk of a node. It can lose power between any two operations, and it misbehaves for some
//! mutants. It asserts that no task of the runtime calls it.

use std::{
    fmt, io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use quipu_model::Position;
use quipu_storage::io::{Disk, DiskFile, FaultyDisk, OpenMode, is_unreadable};
use tokio::sync::Notify;

use crate::{
    blocking::assert_may_block,
    mutants::Mutant,
    workers::{RUNNING_WORKER, WAL_WRITER},
};

/// A node's disk from one start to the next crash. After the crash, every call returns an error.
#[derive(Clone, Debug)]
pub(crate) struct NodeDisk {
    faulty_disk: FaultyDisk,
    power: Arc<Power>,
}

#[derive(Debug)]
struct Power {
    lost: AtomicBool,
    loss_notify: Notify,
    operations: AtomicU64,
    /// The number of the operation before which the power is lost, or 0.
    loss_at_operation: AtomicU64,
    /// The contents of the disk after the crash.
    disk_after_loss: Mutex<Option<FaultyDisk>>,
    seed: u64,
    /// Whether syncs return without having an effect.
    ignores_syncs: AtomicBool,
    mutant: Option<Mutant>,
}

impl NodeDisk {
    pub(crate) fn new(faulty_disk: FaultyDisk, seed: u64, mutant: Option<Mutant>) -> Self {
        let power = Arc::new(Power {
            lost: AtomicBool::new(false),
            loss_notify: Notify::new(),
            operations: AtomicU64::new(0),
            loss_at_operation: AtomicU64::new(0),
            disk_after_loss: Mutex::new(None),
            seed,
            ignores_syncs: AtomicBool::new(false),
            mutant,
        });
        Self { faulty_disk, power }
    }

    /// Returns whether both values belong to the same start of a node.
    pub(crate) fn is_same_boot(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.power, &other.power)
    }

    pub(crate) fn faulty_disk(&self) -> &FaultyDisk {
        &self.faulty_disk
    }

    /// Crashes the node with a power loss. Unsynced writes are lost, torn or kept at random.
    pub(crate) fn lose_power(&self) -> FaultyDisk {
        self.end(true)
    }

    /// Crashes only the process. All written data remains.
    pub(crate) fn kill(&self) -> FaultyDisk {
        self.end(false)
    }

    fn end(&self, crash: bool) -> FaultyDisk {
        self.power.lost.store(true, Ordering::Relaxed);
        let mut disk_after_loss = self.power.disk_after_loss.lock();
        let disk_after_loss = disk_after_loss.get_or_insert_with(|| {
            let disk_after_loss = self.faulty_disk.fork(self.power.seed);
            if crash {
                disk_after_loss.crash();
            }
            disk_after_loss
        });
        disk_after_loss.clone()
    }

    /// Schedules a power loss before the `n`-th operation from now.
    pub(crate) fn lose_power_in(&self, n: u64) {
        let now = self.power.operations.load(Ordering::Relaxed);
        self.power
            .loss_at_operation
            .store(now + n, Ordering::Relaxed);
    }

    /// Makes all later syncs return without having an effect.
    pub(crate) fn ignore_syncs(&self) {
        self.power.ignores_syncs.store(true, Ordering::Relaxed);
    }

    /// Cancels the scheduled power loss.
    pub(crate) fn cancel_power_loss(&self) {
        self.power.loss_at_operation.store(0, Ordering::Relaxed);
    }

    /// Waits until the scheduled power loss has happened.
    pub(crate) async fn power_lost(&self) {
        self.power.loss_notify.notified().await;
    }

    fn count_operation(&self) -> io::Result<&FaultyDisk> {
        let operation = self.power.operations.fetch_add(1, Ordering::Relaxed) + 1;
        if !self.power.lost.load(Ordering::Relaxed)
            && operation == self.power.loss_at_operation.load(Ordering::Relaxed)
        {
            self.lose_power();
            self.power.loss_notify.notify_one();
        }
        self.begin_call()
    }

    /// Precedes each call that can wait for the disk.
    fn begin_call(&self) -> io::Result<&FaultyDisk> {
        assert_may_block();
        self.check_power()
    }

    fn check_power(&self) -> io::Result<&FaultyDisk> {
        if self.power.lost.load(Ordering::Relaxed) {
            return Err(io::Error::other("the disk has no power"));
        }
        Ok(&self.faulty_disk)
    }
}

impl Disk for NodeDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = self.count_operation()?.open(path, mode)?;
        let disk = self.clone();
        let is_segment = path.extension().is_some_and(|ending| ending == "log");
        Ok(Arc::new(NodeFile {
            file,
            disk,
            is_segment,
        }))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.begin_call()?.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.count_operation()?.create_dir_all(dir)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.count_operation()?.remove_file(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.count_operation()?.remove_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let disk = self.count_operation()?;
        let is_repair = to.extension().is_some_and(|ending| ending == "mended");
        if is_repair && self.power.mutant == Some(Mutant::SkipsRepair) {
            return Ok(());
        }
        disk.rename(from, to)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let disk = self.count_operation()?;
        if self.power.mutant == Some(Mutant::SkipsDirectorySyncs) {
            return Ok(());
        }
        disk.sync_dir(dir)
    }
    fn sync_all(&self) -> io::Result<()> {
        let disk = self.count_operation()?;
        if self.power.ignores_syncs.load(Ordering::Relaxed) {
            return Ok(());
        }
        disk.sync_all()
    }
    fn exists(&self, path: &Path) -> bool {
        assert_may_block();
        self.faulty_disk.exists(path)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn fmt::Debug + Send + Sync>> {
        self.count_operation()?.lock(path)
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.begin_call()?.free_bytes()
    }
}

#[derive(Debug)]
struct NodeFile {
    file: Arc<dyn DiskFile>,
    disk: NodeDisk,
    is_segment: bool,
}

impl NodeFile {
    fn read_error(&self, error: io::Error) -> io::Error {
        match self.disk.power.mutant == Some(Mutant::IgnoresBadSectors) && is_unreadable(&error) {
            true => io::Error::other(error.to_string()),
            false => error,
        }
    }
}

impl DiskFile for NodeFile {
    fn len(&self) -> io::Result<u64> {
        self.disk.begin_call()?;
        self.file.len()
    }
    fn write_at(&self, position: Position, slices: &[&[u8]]) -> io::Result<()> {
        self.disk.count_operation()?;
        self.file.write_at(position, slices)
    }
    fn write_blocks(&self, position: Position, bytes: &[u8]) -> io::Result<()> {
        self.disk.count_operation()?;
        self.file.write_blocks(position, bytes)
    }
    fn read(&self, position: Position, len: usize) -> io::Result<Bytes> {
        self.disk.begin_call()?;
        self.file
            .read(position, len)
            .map_err(|it| self.read_error(it))
    }
    fn read_into(&self, position: Position, buffer: &mut [u8]) -> io::Result<()> {
        self.disk.begin_call()?;
        self.file
            .read_into(position, buffer)
            .map_err(|it| self.read_error(it))
    }
    fn populate(&self, position: Position, len: usize) -> io::Result<()> {
        self.disk.begin_call()?;
        self.file
            .populate(position, len)
            .map_err(|it| self.read_error(it))
    }
    fn sync(&self) -> io::Result<()> {
        self.disk.count_operation()?;
        let power = &self.disk.power;
        let is_skipped = power.mutant == Some(Mutant::RefersToUnsyncedBatches)
            && self.is_segment
            && RUNNING_WORKER.get() == Some(WAL_WRITER);
        if is_skipped || power.ignores_syncs.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.file.sync()
    }
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.disk.count_operation()?;
        self.file.allocate(len)
    }
    fn start_writeback(&self, position: Position, len: u64) {
        assert_may_block();
        self.file.start_writeback(position, len);
    }
    fn evict_from_cache(&self, position: Position, len: u64) {
        assert_may_block();
        self.file.evict_from_cache(position, len);
    }
    fn deallocate_from(&self, position: Position) {
        if self.disk.count_operation().is_ok() {
            self.file.deallocate_from(position);
        }
    }
}
