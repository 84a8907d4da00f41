//! Compaction is interrupted between any two disk operations.

use std::{
    io,
    path::Path,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use quipu_model::{Position, batch::Compression};
use quipu_storage::io::{Disk, DiskFile, FaultyDisk, OpenMode};

use super::harness::{Harness, RETENTION_MS};

/// Records a copy of the disk before each change.
#[derive(Clone, Debug)]
struct RecordingDisk {
    disk: FaultyDisk,
    before: Arc<Mutex<Option<Vec<FaultyDisk>>>>,
}

impl RecordingDisk {
    fn record_state(&self) {
        let mut before = self.before.lock().unwrap();
        if let Some(before) = before.as_mut() {
            before.push(self.disk.fork(before.len() as u64));
        }
    }

    fn record<T>(&self, act: impl FnOnce(&FaultyDisk) -> T) -> T {
        self.record_state();
        act(&self.disk)
    }
}

impl Disk for RecordingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = match mode {
            OpenMode::CreateNew => self.record(|disk| disk.open(path, mode)),
            _ => self.disk.open(path, mode),
        };
        let recording = self.clone();
        file.map(|file| Arc::new(RecordingFile { file, recording }) as _)
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }
    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.record(|disk| disk.remove_file(path))
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.remove_dir_all(dir)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.record(|disk| disk.rename(from, to))
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.record(|disk| disk.sync_dir(dir))
    }
    fn sync_all(&self) -> io::Result<()> {
        self.record(|disk| disk.sync_all())
    }
    fn exists(&self, path: &Path) -> bool {
        self.disk.exists(path)
    }
    fn lock(&self, path: &Path) -> io::Result<Box<dyn std::fmt::Debug + Send + Sync>> {
        self.disk.lock(path)
    }
    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }
}

#[derive(Debug)]
struct RecordingFile {
    file: Arc<dyn DiskFile>,
    recording: RecordingDisk,
}

impl DiskFile for RecordingFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn write_at(&self, position: Position, slices: &[&[u8]]) -> io::Result<()> {
        self.recording.record_state();
        self.file.write_at(position, slices)
    }
    fn read(&self, position: Position, len: usize) -> io::Result<Bytes> {
        self.file.read(position, len)
    }
    fn read_into(&self, position: Position, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_into(position, buffer)
    }
    fn populate(&self, position: Position, len: usize) -> io::Result<()> {
        self.file.populate(position, len)
    }
    fn sync(&self) -> io::Result<()> {
        self.recording.record_state();
        self.file.sync()
    }
    fn allocate(&self, len: u64) -> io::Result<()> {
        self.recording.record_state();
        self.file.allocate(len)
    }
    fn start_writeback(&self, position: Position, len: u64) {
        self.file.start_writeback(position, len);
    }
    fn evict_from_cache(&self, position: Position, len: u64) {
        self.file.evict_from_cache(position, len);
    }
    fn deallocate_from(&self, position: Position) {
        self.file.deallocate_from(position);
    }
}

/// Appends records with few keys and some tombstones, from several producers, in several segments.
pub(crate) fn fill(harness: &mut Harness, rounds: u8) {
    // After this checkpoint, recovery knows the segment size.
    harness.store.as_ref().unwrap().checkpoint().unwrap();
    for n in 0..rounds {
        let value =
            |at: u8| (!(n + at).is_multiple_of(5)).then(|| vec![n ^ at; 100 + usize::from(at)]);
        let records: Vec<_> = (0..8)
            .map(|at| (Some((n * 3 + at) % 10), value(at)))
            .collect();
        let codec = Compression::ALL[usize::from(n % 5)];
        harness.append(&records, codec, i64::from(n % 3));
        if n % 7 == 6 {
            harness.control();
        }
    }
}

/// Runs two compactions with checkpoints, and advances the clock after each. Nothing is appended,
/// so the newest records are the same at every crash point.
pub(crate) fn compact_twice(harness: &mut Harness) {
    for _ in 0..2 {
        harness.compact();
        let _ = harness.store.as_ref().unwrap().checkpoint();
        let wait = std::time::Duration::from_millis(RETENTION_MS as u64);
        harness.clock.advance(wait);
    }
}

#[test]
fn power_loss_at_any_point_preserves_newest_values() {
    let disk = FaultyDisk::new(1);
    let before = Arc::new(Mutex::new(None));
    let recording = RecordingDisk {
        disk: disk.clone(),
        before: Arc::clone(&before),
    };
    let mut harness = Harness::with_disk(disk, Arc::new(recording), 1 << 20);
    fill(&mut harness, 40);
    *before.lock().unwrap() = Some(Vec::new());
    compact_twice(&mut harness);
    let states = before.lock().unwrap().take().unwrap();
    assert!(states.len() > 60, "{} states", states.len());
    harness.check();
    for (seed, state) in (0..).zip(states) {
        harness.disk = state;
        harness.crash(seed);
        harness.check();
        harness.compact();
        harness.check();
        harness.check_compact();
    }
}

fn with_fault(plan: impl FnOnce(&FaultyDisk)) -> bool {
    let mut harness = Harness::new(2, 1 << 20);
    fill(&mut harness, 40);
    plan(&harness.disk);
    compact_twice(&mut harness);
    let failed = harness.store.as_ref().unwrap().failure().is_some();
    harness.crash(3);
    harness.check();
    compact_twice(&mut harness);
    harness.check();
    harness.check_compact();
    failed
}

#[test]
fn failed_writes_lose_no_records() {
    let failed = (1..120)
        .step_by(2)
        .filter(|n| with_fault(|disk| disk.fail_write_at(*n)));
    assert!(failed.count() > 10);
}

#[test]
fn failed_syncs_lose_no_records() {
    let failed = (1..100)
        .step_by(3)
        .filter(|n| with_fault(|disk| disk.fail_sync_at(*n)));
    assert!(failed.count() > 10);
}
