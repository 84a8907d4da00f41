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

    /// A thread cannot raise its priority again, so the work gets its own.
    fn run_at_low_priority(&self, work: &mut (dyn FnMut() + Send)) {
        let has_started = thread::scope(|scope| {
            let builder = thread::Builder::new().name("quipu-yielding".to_owned());
            let run = || {
                super::NATIVE_KERNEL.lower_thread_priority();
                work();
            };
            builder.spawn_scoped(scope, run).is_ok()
        });
        if !has_started {
            work();
        }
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

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[test]
    fn work_of_low_priority_runs_once_and_leaves_the_caller_as_it_was() {
        let nice = || getpriority_process(None).unwrap();
        let (before, mut during) = (nice(), Vec::new());
        Threads.run_at_low_priority(&mut || during.push(nice()));
        assert_eq!((during, nice()), (vec![(before + 10).min(19)], before));
    }
}
