//! The worker that creates and grows files for callers that must not wait for the disk. Each store
//! has its own, so a disk that hangs occupies no thread that another disk needs.

use std::{
    io,
    sync::{
        Arc,
        mpsc::{self, TryRecvError},
    },
};

use crate::{
    context::Context,
    io::{Schedule, Worker, WorkerHandle},
};

/// `None` stops the worker.
type Message = Option<Box<dyn FnOnce() + Send>>;

#[derive(Debug)]
pub(super) struct FileJobs {
    queue: mpsc::Sender<Message>,
    worker: Arc<dyn WorkerHandle>,
}

struct FileWorker(mpsc::Receiver<Message>);

impl Worker for FileWorker {
    fn step(&mut self, _timed_out: bool) -> Schedule {
        loop {
            match self.0.try_recv() {
                Ok(Some(job)) => job(),
                Ok(None) | Err(TryRecvError::Disconnected) => return Schedule::Never,
                Err(TryRecvError::Empty) => return Schedule::WhenWoken,
            }
        }
    }
}

impl FileJobs {
    pub(super) fn start(context: &Context) -> io::Result<Self> {
        let (queue, jobs) = mpsc::channel();
        let (workers, worker) = (&*context.workers, Box::new(FileWorker(jobs)));
        let worker = context.wal.start_worker(workers, "quipu-files", worker)?;
        Ok(Self { queue, worker })
    }

    pub(super) fn add(&self, job: Box<dyn FnOnce() + Send>) {
        self.send(Some(job));
    }

    /// Waits for the queued jobs. Later ones are dropped.
    pub(super) fn stop(&self) {
        self.send(None);
        self.worker.join();
    }

    fn send(&self, message: Message) {
        drop(self.queue.send(message));
        self.worker.wake();
    }
}
