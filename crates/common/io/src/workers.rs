//! The interface for background work. A store runs it on threads, and a simulation runs it step by
//! step.

use std::{fmt, io, sync::Arc, time::Duration};

/// Background work that is divided into steps.
pub trait Worker: Send {
    /// Does one piece of work and returns when to continue. `timed_out` is true if the time of the
    /// last [`Schedule::After`] elapsed without a wake-up.
    fn step(&mut self, timed_out: bool) -> Schedule;
    /// Returns whether the worker runs with lower priority than everything else on the machine.
    fn is_low_priority(&self) -> bool {
        false
    }
}

/// When to run the next step of a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Schedule {
    /// Immediately.
    Now,
    /// After the next wake-up.
    WhenWoken,
    /// After the next wake-up, or after this time.
    After(Duration),
    /// Never. The worker is dropped.
    Never,
}

/// The handle of a running worker.
pub trait WorkerHandle: fmt::Debug + Send + Sync {
    /// Wakes the worker. If it is busy, the wake-up applies to its next wait.
    fn wake(&self);
    /// Waits until the worker has ended. Returns immediately if the worker itself calls it.
    fn join(&self);
}

/// Runs the workers of a store.
pub trait Workers: fmt::Debug + Send + Sync {
    /// Starts a worker.
    ///
    /// # Errors
    /// Returns an error if no thread can be started.
    fn start(
        &self,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> io::Result<Arc<dyn WorkerHandle>>;
    /// Called before the calling thread blocks until workers have finished something. An
    /// implementation with a single thread runs the other workers here until `done` returns true.
    fn before_blocking(&self, _done: &mut dyn FnMut() -> bool) {}
    /// Returns whether there is only one thread. Blocking work then has to run on the calling
    /// thread.
    fn is_single_threaded(&self) -> bool {
        false
    }
    /// Runs such blocking work. A simulation can thus tell it from a task that waits for the disk.
    fn run_inline(&self, work: &mut dyn FnMut()) {
        work();
    }
    /// Runs `work` once, and lets other threads have the processor first. Blocks.
    fn run_at_low_priority(&self, work: &mut (dyn FnMut() + Send)) {
        work();
    }
}
