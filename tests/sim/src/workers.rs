//! Runs the background workers of a store as tasks of the simulation. Each step is preceded by a
//! simulated disk delay.

use std::{
    cell::Cell,
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use quipu_storage::io::{FaultyDisk, Schedule, Worker, WorkerHandle, Workers};
use tokio::sync::Notify;

use crate::{
    blocking::{assert_may_block, may_block},
    mutants::Mutant,
    rng::Rng,
};

/// The name of the store's worker that waits for other workers.
const MAINTENANCE_WORKER: &str = "quipu-keeper";
/// The name of the worker that writes the write-ahead log.
pub(crate) const WAL_WRITER: &str = "wal-writer";

thread_local! {
    /// The name of the worker whose step is running.
    pub(crate) static RUNNING_WORKER: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// The workers of one store.
#[derive(Clone, Debug)]
pub(crate) struct NodeWorkers {
    all: Arc<Mutex<Vec<Arc<Task>>>>,
    disk_latency: Arc<DiskLatency>,
    disk: FaultyDisk,
    pub(crate) mutant: Option<Mutant>,
}

/// The simulated latency of a disk.
#[derive(Debug)]
pub(crate) struct DiskLatency {
    rng: Mutex<Rng>,
    slow_us: AtomicU64,
    steady_us: AtomicU64,
    hangs: AtomicBool,
}

impl DiskLatency {
    pub(crate) fn new(rng: Rng) -> Self {
        Self {
            rng: Mutex::new(rng),
            slow_us: AtomicU64::new(0),
            steady_us: AtomicU64::new(0),
            hangs: AtomicBool::new(false),
        }
    }

    /// Sets the average additional delay of each step.
    pub(crate) fn slow_down(&self, by: Duration) {
        self.slow_us.store(by.as_micros() as u64, Ordering::Relaxed);
        self.throttle(Duration::ZERO);
        self.hangs.store(false, Ordering::Relaxed);
    }

    /// Adds the same delay to each step until the next call of [`Self::slow_down`], so that no
    /// attempt is quick by chance.
    pub(crate) fn throttle(&self, by: Duration) {
        self.steady_us
            .store(by.as_micros() as u64, Ordering::Relaxed);
    }

    /// Holds back all steps until the next call of [`Self::slow_down`].
    pub(crate) fn hang(&self) {
        self.hangs.store(true, Ordering::Relaxed);
    }

    fn step(&self) -> Duration {
        let slow = self.slow_us.load(Ordering::Relaxed);
        let mut rng = self.rng.lock();
        rng.micros(200..3000 + 2 * slow)
            + Duration::from_micros(self.steady_us.load(Ordering::Relaxed))
    }
}

struct Task {
    name: &'static str,
    /// `None` after the worker has finished.
    worker: Mutex<Option<Box<dyn Worker>>>,
    woken: Notify,
    stepping: AtomicBool,
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl Task {
    /// Runs one step. Returns `None` if another step is in progress.
    fn step(&self, timed_out: bool) -> Option<Schedule> {
        let mut worker = self.worker.try_lock()?;
        let Some(working) = worker.as_mut() else {
            return Some(Schedule::Never);
        };
        self.stepping.store(true, Ordering::Relaxed);
        let caller = RUNNING_WORKER.replace(Some(self.name));
        let rest = may_block(|| working.step(timed_out));
        RUNNING_WORKER.set(caller);
        self.stepping.store(false, Ordering::Relaxed);
        let ended = (rest == Schedule::Never).then(|| worker.take()).flatten();
        drop(worker);
        drop(ended);
        Some(rest)
    }

    async fn run(self: Arc<Self>, disk_latency: Arc<DiskLatency>) {
        let mut timed_out = false;
        loop {
            tokio::time::sleep(disk_latency.step()).await;
            while disk_latency.hangs.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            // Another task is running a step of this worker and will finish it.
            match self.step(timed_out).unwrap_or(Schedule::Now) {
                Schedule::Now => timed_out = false,
                Schedule::WhenWoken => {
                    self.woken.notified().await;
                    timed_out = false;
                }
                Schedule::After(time) => {
                    let woken = tokio::time::timeout(time, self.woken.notified()).await;
                    timed_out = woken.is_err();
                }
                Schedule::Never => return,
            }
        }
    }
}

impl NodeWorkers {
    pub(crate) fn new(disk_latency: Arc<DiskLatency>, disk: FaultyDisk) -> Self {
        Self {
            all: Arc::default(),
            disk_latency,
            disk,
            mutant: None,
        }
    }

    /// Runs steps of the selected workers until `done` returns `true`. This replaces blocking,
    /// which would stop the only thread.
    fn work_until(&self, which: fn(&Task) -> bool, done: &mut dyn FnMut() -> bool) {
        let mut forced = false;
        let mut tasks = self.all.lock().clone();
        tasks.retain(|task| which(task));
        while !done() {
            let mut progress = false;
            for task in &tasks {
                while !done() && task.step(forced) == Some(Schedule::Now) {
                    progress = true;
                }
            }
            if progress || done() {
                continue;
            }
            // With threads, the workers would wait until the disk has space again. Here, time does
            // not advance meanwhile, so remove the limit.
            assert!(
                !forced,
                "the store waits for a task that none of its workers can run"
            );
            self.disk.set_capacity(u64::MAX);
            forced = true;
        }
    }
}

impl Workers for NodeWorkers {
    fn start(
        &self,
        name: &'static str,
        worker: Box<dyn Worker>,
    ) -> io::Result<Arc<dyn WorkerHandle>> {
        let task = Arc::new(Task {
            name,
            worker: Mutex::new(Some(worker)),
            woken: Notify::new(),
            stepping: AtomicBool::new(false),
        });
        self.all.lock().push(Arc::clone(&task));
        tokio::spawn(Arc::clone(&task).run(Arc::clone(&self.disk_latency)));
        Ok(Arc::new(TaskHandle {
            task,
            workers: self.clone(),
        }))
    }

    fn before_blocking(&self, done: &mut dyn FnMut() -> bool) {
        assert_may_block();
        // The caller waits for the write-ahead log, and may hold locks that the maintenance worker
        // needs.
        self.work_until(|task| task.name != MAINTENANCE_WORKER, done);
    }

    fn is_single_threaded(&self) -> bool {
        true
    }

    fn run_inline(&self, work: &mut dyn FnMut()) {
        match self.mutant {
            // A panic during the first start would end the simulation itself.
            Some(Mutant::BlocksRuntime) if self.disk_latency.hangs.load(Ordering::Relaxed) => {
                work()
            }
            _ => may_block(work),
        }
    }
}

#[derive(Debug)]
struct TaskHandle {
    task: Arc<Task>,
    workers: NodeWorkers,
}

impl WorkerHandle for TaskHandle {
    fn wake(&self) {
        self.task.woken.notify_one();
    }

    fn join(&self) {
        if self.task.stepping.load(Ordering::Relaxed) {
            return;
        }
        let task = Arc::clone(&self.task);
        self.workers.work_until(|_| true, &mut || {
            task.worker
                .try_lock()
                .is_some_and(|worker| worker.is_none())
        });
        // Wake the worker's task so that it ends.
        self.task.woken.notify_one();
    }
}
