//! A compactor that a test runs step by step.

use std::{io, sync::Arc, time::Duration};

use parking_lot::Mutex;
use quipu_storage::io::{Schedule, Threads, Worker, WorkerHandle, Workers};

type Slot = Arc<Mutex<Option<Box<dyn Worker>>>>;

/// Runs all workers on threads, except the compactor.
#[derive(Clone, Default)]
pub(crate) struct ManualCompactor {
    compactor: Slot,
}

impl std::fmt::Debug for ManualCompactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ManualCompactor")
    }
}

impl ManualCompactor {
    /// Runs one step. Returns `false` if there is nothing to do at the moment.
    pub(crate) fn step(&self) -> bool {
        let mut slot = self.compactor.lock();
        let Some(compactor) = slot.as_mut() else {
            return false;
        };
        match compactor.step(false) {
            Schedule::Now => true,
            Schedule::After(rest) => rest < Duration::from_secs(10),
            Schedule::WhenWoken | Schedule::Never => false,
        }
    }

    /// Runs steps until there is nothing to do, and returns their number.
    pub(crate) fn finish(&self) -> usize {
        let mut steps = 0;
        while self.step() {
            steps += 1;
            assert!(steps < 100_000, "the compaction does not end");
        }
        steps
    }
}

impl Workers for ManualCompactor {
    fn start(
        &self,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> io::Result<Arc<dyn WorkerHandle>> {
        if name != "quipu-compactor" {
            return Threads.start(name, worker);
        }
        *self.compactor.lock() = Some(worker);
        Ok(Arc::new(self.clone()))
    }
}

impl WorkerHandle for ManualCompactor {
    fn wake(&self) {}
    fn join(&self) {
        drop(self.compactor.lock().take());
    }
}
