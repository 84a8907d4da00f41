//! Workers that run on threads.

use std::{
    io,
    sync::Arc,
    thread::{self, JoinHandle, ThreadId},
    time::Duration,
};

use parking_lot::{Condvar, Mutex};

use super::{Schedule, Worker, WorkerHandle, Workers};

/// Runs each worker on its own thread.
#[derive(Clone, Copy, Debug)]
pub struct Threads;

/// A wake-up signal for a thread. It stays set until the thread waits for it.
#[derive(Debug, Default)]
struct Signal {
    notified: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    fn notify(&self) {
        let mut notified = self.notified.lock();
        if !*notified {
            *notified = true;
            self.changed.notify_one();
        }
    }

    fn wait(&self) {
        let mut notified = self.notified.lock();
        self.changed
            .wait_while(&mut notified, |notified| !*notified);
        *notified = false;
    }

    /// Waits for the signal. Returns whether the time elapsed without one.
    fn wait_for(&self, time: Duration) -> bool {
        let mut notified = self.notified.lock();
        self.changed
            .wait_while_for(&mut notified, |notified| !*notified, time);
        !std::mem::take(&mut *notified)
    }
}

#[derive(Debug)]
struct ThreadHandle {
    signal: Arc<Signal>,
    thread: ThreadId,
    join_handle: Mutex<Option<JoinHandle<()>>>,
}

impl Workers for Threads {
    fn start(
        &self,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> io::Result<Arc<dyn WorkerHandle>> {
        let signal = Arc::<Signal>::default();
        let worker_signal = Arc::clone(&signal);
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || run(worker, &worker_signal))?;
        Ok(Arc::new(ThreadHandle {
            signal,
            thread: thread.thread().id(),
            join_handle: Mutex::new(Some(thread)),
        }))
    }
}

fn run(mut worker: Box<dyn Worker>, signal: &Signal) {
    if worker.is_low_priority() {
        super::NATIVE_KERNEL.lower_thread_priority();
    }
    let mut timed_out = false;
    loop {
        timed_out = match worker.step(timed_out) {
            Schedule::Now => false,
            Schedule::WhenWoken => {
                signal.wait();
                false
            }
            Schedule::After(time) => signal.wait_for(time),
            Schedule::Never => return,
        };
    }
}

impl WorkerHandle for ThreadHandle {
    fn wake(&self) {
        self.signal.notify();
    }

    fn join(&self) {
        // A worker can own its own handle. If it drops the handle, the thread must not wait for
        // itself.
        if self.thread == thread::current().id() {
            return;
        }
        let thread = self.join_handle.lock().take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("a thread of the store panicked");
        }
    }
}
