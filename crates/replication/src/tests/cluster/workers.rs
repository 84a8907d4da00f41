//! Threads for the workers of a store, for which a paused clock waits. A flush then takes no time,
//! however busy the machine is.

use std::{
    io,
    sync::{Arc, OnceLock, Weak, mpsc},
};

use parking_lot::Mutex;
use quipu_storage::io::{Schedule, Threads, Worker, WorkerHandle, Workers};
use tokio::{runtime::Handle, task::AbortHandle, time::sleep};

/// Keeps a paused clock from advancing until it is dropped.
#[derive(Debug)]
struct Brake {
    _sender: mpsc::Sender<()>,
}

impl Brake {
    /// Tokio does not advance a paused clock while a blocking task runs.
    fn new(runtime: &Handle) -> Self {
        let (sender, dropped) = mpsc::channel();
        runtime.spawn_blocking(move || dropped.recv());
        Self { _sender: sender }
    }
}

#[derive(Debug, Default)]
struct State {
    /// Lasts from a wake-up until the next step.
    woken: Option<Brake>,
    has_timed_out: bool,
    is_held: bool,
    has_ended: bool,
}

#[derive(Debug)]
struct Shared {
    runtime: Handle,
    thread: OnceLock<Arc<dyn WorkerHandle>>,
    state: Mutex<State>,
}

impl WorkerHandle for Shared {
    fn wake(&self) {
        let mut state = self.state.lock();
        if !state.has_ended {
            state.woken.get_or_insert_with(|| Brake::new(&self.runtime));
        }
        drop(state);
        self.thread.wait().wake();
    }

    fn join(&self) {
        self.thread.wait().join();
    }
}

struct PacedWorker {
    worker: Box<dyn Worker>,
    shared: Arc<Shared>,
    /// Lasts until the worker waits.
    working: Option<Brake>,
    timer: Option<AbortHandle>,
}

impl Worker for PacedWorker {
    fn step(&mut self, timed_out: bool) -> Schedule {
        let runtime = &self.shared.runtime;
        let _context = runtime.enter();
        self.timer.take().inspect(AbortHandle::abort);
        let mut state = self.shared.state.lock();
        let working = state.woken.take().or(self.working.take());
        let timed_out = std::mem::take(&mut state.has_timed_out) || timed_out;
        if state.is_held {
            return Schedule::WhenWoken;
        }
        drop(state);
        let working = working.unwrap_or_else(|| Brake::new(runtime));
        let schedule = self.worker.step(timed_out);
        match schedule {
            Schedule::Now => self.working = Some(working),
            // The real timer runs too, because a test that closes a store blocks the clock.
            Schedule::After(time) => {
                let shared = Arc::clone(&self.shared);
                let timer = runtime.spawn(async move {
                    sleep(time).await;
                    shared.state.lock().has_timed_out = true;
                    shared.wake();
                });
                self.timer = Some(timer.abort_handle());
            }
            Schedule::WhenWoken | Schedule::Never => {}
        }
        schedule
    }
}

impl Drop for PacedWorker {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        (state.woken, state.has_ended) = (None, true);
    }
}

#[derive(Debug)]
pub(super) struct PacedThreads {
    runtime: Handle,
    wal_writer: OnceLock<Weak<Shared>>,
}

impl PacedThreads {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            runtime: Handle::current(),
            wal_writer: OnceLock::new(),
        })
    }

    /// Lets no further flush begin, like a disk that hangs.
    pub(super) fn hold_flushes(&self) {
        self.set_held(true);
    }

    pub(super) fn release_flushes(&self) {
        self.set_held(false);
    }

    fn set_held(&self, is_held: bool) {
        let writer = self.wal_writer.get().and_then(Weak::upgrade).unwrap();
        writer.state.lock().is_held = is_held;
        writer.wake();
    }
}

impl Workers for PacedThreads {
    fn start(
        &self,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> io::Result<Arc<dyn WorkerHandle>> {
        let shared = Arc::new(Shared {
            runtime: self.runtime.clone(),
            thread: OnceLock::new(),
            state: Mutex::default(),
        });
        let paced = PacedWorker {
            worker,
            shared: Arc::clone(&shared),
            working: Some(Brake::new(&self.runtime)),
            timer: None,
        };
        let thread = Threads.start(name, Box::new(paced))?;
        shared.thread.set(thread).unwrap();
        if name == "wal-writer" {
            self.wal_writer.set(Arc::downgrade(&shared)).unwrap();
        }
        Ok(shared)
    }
}
