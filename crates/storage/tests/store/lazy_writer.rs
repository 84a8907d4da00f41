//! A writer of the write-ahead log that runs only while something waits for it. Appended batches
//! therefore stay unwritten for as long as the store allows it.

use std::{fmt, io, sync::Arc};

use parking_lot::Mutex;
use quipu_storage::io::{Schedule, Threads, Worker, WorkerHandle, Workers};

/// Runs all other workers on threads.
#[derive(Clone, Default)]
pub(crate) struct LazyWriter(Arc<Mutex<Option<Box<dyn Worker>>>>);

impl fmt::Debug for LazyWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LazyWriter")
    }
}

impl Workers for LazyWriter {
    fn start(
        &self,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> io::Result<Arc<dyn WorkerHandle>> {
        if name != "wal-writer" {
            return Threads.start(name, worker);
        }
        *self.0.lock() = Some(worker);
        Ok(Arc::new(self.clone()))
    }

    fn before_blocking(&self, done: &mut dyn FnMut() -> bool) {
        while !done() {
            let mut writer = self.0.lock();
            drop(writer.take_if(|it| it.step(true) == Schedule::Never));
            drop(writer);
            // The writer may wait for its next file.
            std::thread::yield_now();
        }
    }
}

impl WorkerHandle for LazyWriter {
    fn wake(&self) {}

    fn join(&self) {
        self.before_blocking(&mut || self.0.lock().is_none());
    }
}
