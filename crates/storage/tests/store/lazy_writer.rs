//! Writers that do as little as the store allows. That of the write-ahead log runs only while
//! something waits for it, and that of the segments only if a test asks for it.

use std::{fmt, io, sync::Arc};

use parking_lot::Mutex;
use quipu_storage::io::{Schedule, Threads, Worker, WorkerHandle, Workers};

/// Runs all other workers on threads.
#[derive(Clone, Debug, Default)]
pub(crate) struct LazyWriter {
    pub(crate) log: Arc<Stepped>,
    pub(crate) segments: Arc<Stepped>,
}

#[derive(Default)]
pub(crate) struct Stepped(Mutex<Option<Box<dyn Worker>>>);

impl fmt::Debug for Stepped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Stepped")
    }
}

impl Stepped {
    pub(crate) fn step(&self) {
        drop(self.0.lock().take_if(|it| it.step(true) == Schedule::Never));
        // The writer may wait for its next file.
        std::thread::yield_now();
    }
}

impl Workers for LazyWriter {
    fn start(
        &self,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> io::Result<Arc<dyn WorkerHandle>> {
        let stepped = match name {
            "wal-writer" => Arc::clone(&self.log),
            "quipu-segments" => Arc::clone(&self.segments),
            _ => return Threads.start(name, worker),
        };
        *stepped.0.lock() = Some(worker);
        Ok(stepped)
    }

    fn before_blocking(&self, done: &mut dyn FnMut() -> bool) {
        while !done() {
            self.log.step();
        }
    }
}

impl WorkerHandle for Stepped {
    fn wake(&self) {}

    fn join(&self) {
        while self.0.lock().is_some() {
            self.step();
        }
    }
}
