//! Overlaps operations that wait for the disk.

use std::{
    io,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};

use parking_lot::Mutex;

use super::DiskFile;

/// A network disk serves about this many requests in the time of one.
const MAX_THREADS: usize = 16;

/// See [`super::Disk::sync_files`]. A thread costs far less than the sync that it overlaps.
pub(super) fn sync(files: &[&dyn DiskFile]) -> Result<(), (usize, io::Error)> {
    let (next, failure) = (AtomicUsize::new(0), Mutex::new(None));
    let sync_rest = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(file) = files.get(index) else { return };
            if let Err(error) = file.sync() {
                failure.lock().get_or_insert((index, error));
            }
        }
    };
    overlap(files.len(), &sync_rest);
    failure.into_inner().map_or(Ok(()), Err)
}

/// See [`super::Disk::overlap`].
pub(super) fn overlap(threads: usize, work: &(dyn Fn() + Sync)) {
    thread::scope(|scope| {
        for _ in 1..threads.min(MAX_THREADS) {
            // If no thread can be started, the others do its part.
            drop(thread::Builder::new().spawn_scoped(scope, work));
        }
        work();
    });
}
