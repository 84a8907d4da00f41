//! The tasks of openraft.
//!
//! A request to an ended instance joins its task. If that request is cancelled while it waits,
//! openraft panics in all later ones. The instance closes its channels in its last poll, so a join
//! that waits for a running poll never has to yield to its caller.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use parking_lot::Mutex;
use tokio::task::{
    JoinError,
    coop::{Unconstrained, unconstrained},
};

pub(crate) struct JoinHandle<T> {
    task: Unconstrained<tokio::task::JoinHandle<T>>,
    /// Locked during each poll of the task.
    has_ended: Arc<Mutex<bool>>,
}

pub(super) fn spawn<T: Send + 'static>(
    mut future: Pin<Box<dyn Future<Output = T> + Send>>,
) -> JoinHandle<T> {
    let has_ended = Arc::new(Mutex::new(false));
    let shared = Arc::clone(&has_ended);
    let task = tokio::spawn(poll_fn(move |context| {
        let mut has_ended = shared.lock();
        // A panic ends the task too.
        *has_ended = true;
        let poll = future.as_mut().poll(context);
        *has_ended = poll.is_ready();
        poll
    }));
    JoinHandle {
        task: unconstrained(task),
        has_ended,
    }
}

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        loop {
            let poll = Pin::new(&mut self.task).poll(context);
            if poll.is_ready() || !*self.has_ended.lock() {
                return poll;
            }
            // Another thread is about to store the result.
            std::thread::yield_now();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, time::Duration};

    use futures::FutureExt;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_task_in_its_last_poll_is_joined_at_once() {
        let (channel, closed) = mpsc::channel::<()>();
        let task = super::spawn(Box::pin(async move {
            drop(channel);
            // The thread loses its processor here.
            #[expect(clippy::disallowed_methods, reason = "the task must not yield")]
            std::thread::sleep(Duration::from_millis(50));
            7
        }));
        assert!(closed.recv().is_err());
        assert_eq!(task.now_or_never().unwrap().unwrap(), 7);
    }
}
