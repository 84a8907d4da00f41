//! Frees the blocks of removed files in the background, at the pace of the disk.
//!
//! The thread that closes a removed file last frees its pages and blocks, and may wait for the disk
//! to discard them. That thread can be one that serves requests. The reclaimer therefore keeps the
//! file open until its other users are gone, and then shortens it piece by piece.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use rustix::fs::fstatvfs;

use super::{Schedule, Threads, Worker, WorkerHandle, Workers, kernel::Kernel, turns::Turns};

/// A smaller file is not worth a descriptor.
pub(super) const MIN_FILE_BYTES: u64 = 1 << 20;
const PIECE_BYTES: u64 = 4 << 20;
/// The disk discards the blocks of a piece after the call has returned, so the pace cannot time
/// that work. The pieces are therefore spread over this time.
const SPREAD: Duration = Duration::from_secs(30);
/// This frees 128 MiB in a second.
const MAX_PAUSE: Duration = Duration::from_millis(31);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A user that keeps a file for a minute frees it itself, so that an idle node stops polling.
const MAX_POLLS: u32 = 600;
/// With less than this share of its blocks free, a disk needs the space more than the pace.
const MIN_FREE_PERCENT: u64 = 10;
/// This much free space outlasts the [`SPREAD`], whatever its share is.
const AMPLE_BYTES: u64 = 8 << 30;

/// Removed files, each with the number of times that it was found in use.
type Queue = Mutex<VecDeque<(File, u32)>>;

#[derive(Debug)]
pub(super) struct Reclaimer {
    queue: Arc<Queue>,
    kernel: &'static dyn Kernel,
    turns: Arc<Turns>,
    /// Starts with the first file. `None` if the system had no thread for it.
    worker: OnceLock<Option<Arc<dyn WorkerHandle>>>,
}

impl Reclaimer {
    pub(super) fn new(kernel: &'static dyn Kernel, turns: Arc<Turns>) -> Self {
        Self {
            queue: Arc::default(),
            kernel,
            turns,
            worker: OnceLock::new(),
        }
    }

    pub(super) fn waiting_files(&self) -> usize {
        self.queue.lock().len()
    }

    /// Takes a file that was just removed. It must be open for writing, and never have been mapped
    /// through this descriptor, because the kernel would not count such a map as another user.
    pub(super) fn add(&self, file: File) {
        // The caller's next write can need the space, as in a start on a full disk.
        if is_nearly_full(&file) {
            return;
        }
        let worker = self.worker.get_or_init(|| {
            let freeing = Freeing {
                queue: Arc::downgrade(&self.queue),
                kernel: self.kernel,
                turns: Arc::clone(&self.turns),
            };
            Threads.start("quipu-reclaimer", Box::new(freeing)).ok()
        });
        if let Some(worker) = worker {
            let mut queue = self.queue.lock();
            queue.push_back((file, 0));
            if queue.len() == 1 {
                worker.wake();
            }
        }
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        // The worker ends when its queue is gone.
        self.queue = Arc::default();
        if let Some(Some(worker)) = self.worker.get() {
            worker.wake();
            worker.join();
        }
    }
}

struct Freeing {
    queue: Weak<Queue>,
    kernel: &'static dyn Kernel,
    turns: Arc<Turns>,
}

impl Worker for Freeing {
    fn step(&mut self, _timed_out: bool) -> Schedule {
        let Some(queue) = self.queue.upgrade() else {
            return Schedule::Never;
        };
        let waiting = queue.lock().len();
        for _ in 0..waiting {
            let Some((file, polls)) = queue.lock().pop_front() else {
                break;
            };
            // After any other result, the close frees what is left.
            let files = queue.lock().len() as u64 + 1;
            let freed = free(&file, files, self.kernel, &self.turns);
            if freed.is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock) && polls < MAX_POLLS {
                queue.lock().push_back((file, polls + 1));
            }
        }
        match queue.lock().is_empty() {
            true => Schedule::WhenWoken,
            false => Schedule::After(POLL_INTERVAL),
        }
    }
}

fn is_nearly_full(file: &File) -> bool {
    fstatvfs(file).is_ok_and(|it| {
        it.f_bavail < it.f_blocks / 100 * MIN_FREE_PERCENT
            && it.f_bavail.saturating_mul(it.f_frsize) < AMPLE_BYTES
    })
}

/// Returns the pause after a piece, while this many bytes wait.
fn pause(bytes: u64) -> Duration {
    MAX_PAUSE.min(SPREAD.div_f64(bytes.div_ceil(PIECE_BYTES).max(1) as f64))
}

/// Shortens one of the waiting `files` while the disk has flushes to protect.
///
/// # Errors
/// Returns `WouldBlock` if the file has another user.
#[expect(clippy::disallowed_methods, reason = "only a real disk rests")]
fn free(file: &File, files: u64, kernel: &dyn Kernel, turns: &Turns) -> io::Result<()> {
    // A hard link, such as one of a backup, keeps the contents.
    if file.metadata()?.nlink() > 0 {
        return Ok(());
    }
    kernel.claim(file)?;
    if is_nearly_full(file) {
        return Ok(());
    }
    let mut len = file.metadata()?.len();
    let pause = pause(len.saturating_mul(files));
    while len > 0 && turns.expect_flushes() {
        kernel.claim(file)?;
        len = len.saturating_sub(PIECE_BYTES);
        // A turn would let many cold readers delay this until the disk is full.
        turns.stretch(|| file.set_len(len))?;
        std::thread::sleep(pause);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::disallowed_methods, reason = "these tests need real files")]

    use std::{fs, path::Path};

    use quipu_model::TimestampMs;
    use tempfile::TempDir;

    use super::*;
    use crate::{ManualClock, NATIVE_KERNEL, OpenMode, descriptors::open_file, mmap::Map};

    const LEN: usize = PIECE_BYTES as usize + 1;

    /// Removes a file after `keep` has got hold of it. Returns the reclaimer's descriptor.
    fn remove<T>(keep: impl FnOnce(&Path) -> T) -> (T, File, TempDir) {
        // Unlike the directory for temporary files, this one is never an overlay.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
        let dir = dir.unwrap();
        let path = dir.path().join("segment");
        fs::write(&path, vec![7; LEN]).unwrap();
        let kept = keep(&path);
        let file = open_file(&path, OpenMode::Write).unwrap();
        fs::remove_file(&path).unwrap();
        (kept, file, dir)
    }

    #[test]
    fn a_larger_backlog_is_freed_more_quickly() {
        let micros = [0, 1 << 30, 12 << 30, 1 << 40].map(|bytes| pause(bytes).as_micros());
        assert_eq!(micros, [31_000, 31_000, 9_765, 114]);
    }

    /// Frees a file beside flushes. Returns `false` if it has another user.
    fn try_free(file: &File) -> bool {
        let turns = Turns::new(ManualClock::new(TimestampMs::new(0)));
        turns.record_flush(Duration::ZERO);
        !free(file, 1, NATIVE_KERNEL, &turns)
            .is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock)
    }

    /// A process that another test is starting shares all descriptors for a moment.
    fn free_when_unused(file: &File) {
        while !try_free(file) {
            std::thread::yield_now();
        }
    }

    fn len(file: &File) -> usize {
        file.metadata().unwrap().len() as usize
    }

    #[test]
    fn a_file_shrinks_only_after_its_last_map_is_gone() {
        let (map, file, _) = remove(|path| Map::new(&File::open(path).unwrap(), LEN).unwrap());
        try_free(&file);
        assert_eq!(len(&file), LEN);
        assert!(map.bytes().iter().all(|byte| *byte == 7));
        drop(map);
        free_when_unused(&file);
        assert_eq!(len(&file), if cfg!(target_os = "linux") { 0 } else { LEN });
    }

    #[test]
    fn a_file_with_another_descriptor_or_name_stays_whole() {
        for mode in [OpenMode::Read, OpenMode::Write] {
            let (_open, file, _) = remove(|path| open_file(path, mode).unwrap());
            try_free(&file);
            assert_eq!(len(&file), LEN, "{mode:?}");
        }
        let ((), file, _exists) =
            remove(|path| fs::hard_link(path, path.with_extension("backup")).unwrap());
        free_when_unused(&file);
        assert_eq!(len(&file), LEN);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn an_open_of_a_claimed_file_ends_the_claim_and_not_the_process() {
        use std::os::{fd::AsRawFd, unix::fs::OpenOptionsExt};

        let ((), file, _) = remove(|_| ());
        free_when_unused(&file);
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let mut options = File::options();
        let opened = options.read(true).custom_flags(libc::O_NONBLOCK).open(path);
        assert_eq!(opened.unwrap_err().kind(), io::ErrorKind::WouldBlock);
        let ended = NATIVE_KERNEL.claim(&file).unwrap_err();
        assert_eq!(ended.kind(), io::ErrorKind::Interrupted);
    }
}
