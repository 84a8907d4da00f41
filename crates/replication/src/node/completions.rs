//! Moves the work that follows a flush from the thread of the write-ahead log to one task.
//!
//! A flush completes the appends of many groups. That thread would wake a thread of the runtime for
//! each of them, while the next flush waits.

use std::{fmt, sync::Arc};

use parking_lot::Mutex;
use quipu_runtime::TaskOwner;
use quipu_storage::{Completion, StorageFailure};
use tokio::runtime::Handle;

type Completed = (Completion, Result<(), StorageFailure>);

#[derive(Default)]
pub(crate) struct Completions {
    /// `Some` while a task runs them. A second task could change their order.
    queue: Mutex<Option<Vec<Completed>>>,
    tasks: TaskOwner,
}

impl fmt::Debug for Completions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Completions")
    }
}

impl Completions {
    pub(crate) fn new(tasks: TaskOwner) -> Self {
        let queue = Mutex::default();
        Self { queue, tasks }
    }

    /// Runs `done` on `runtime`, after the completions that were passed before it.
    pub(crate) fn pass(
        self: Arc<Self>,
        runtime: &Handle,
        done: Completion,
        result: Result<(), StorageFailure>,
    ) {
        let mut queue = self.queue.lock();
        if let Some(queue) = queue.as_mut() {
            return queue.push((done, result));
        }
        *queue = Some(vec![(done, result)]);
        drop(queue);
        let running = Box::pin(Arc::clone(&self).run());
        runtime.spawn(self.tasks.own("completions of a flush", running));
    }

    async fn run(self: Arc<Self>) {
        while let Some(completed) = self.take() {
            for (done, result) in completed {
                done(result);
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    fn take(&self) -> Option<Vec<Completed>> {
        let mut queue = self.queue.lock();
        queue.take_if(|it| it.is_empty());
        queue.as_mut().map(std::mem::take)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_task_runs_the_completions_of_a_flush_in_order() {
        let completions = Arc::<Completions>::default();
        let (tx, mut rx) = tokio::sync::mpsc::unbounded_channel();
        for _flush in 0..2 {
            for number in 0..3 {
                let tx = tx.clone();
                let done = Box::new(move |_| tx.send((number, tokio::task::id())).unwrap());
                Arc::clone(&completions).pass(&Handle::current(), done, Ok(()));
            }
            let mut seen = Vec::new();
            rx.recv_many(&mut seen, 3).await;
            assert_eq!(seen, [0, 1, 2].map(|it| (it, seen[0].1)));
        }
    }
}
