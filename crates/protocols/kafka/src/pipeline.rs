//! Work that starts in order, and whose results are needed in order.
//!
//! The first poll of an append fixes its place in the partition, and its commit needs no further
//! poll. So only the oldest work wakes the task. An append needs polls to notice a lost quorum,
//! though, so late work gets a waker of its own.

use std::{
    collections::VecDeque,
    future::{Ready, poll_fn, ready},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, Either},
    stream::FuturesOrdered,
};
use tokio::{
    task::unconstrained,
    time::{Sleep, sleep},
};

const MAX_UNPOLLED_TIME: Duration = Duration::from_millis(500);

type Work<T> = Either<Ready<T>, BoxFuture<'static, T>>;

pub(crate) struct Pipeline<T> {
    /// Older than all recent work, and never empty.
    late: Option<FuturesOrdered<Work<T>>>,
    recent: VecDeque<Work<T>>,
    /// Runs while some work is not polled.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<T> Pipeline<T> {
    pub(crate) fn new() -> Self {
        Self {
            late: None,
            recent: VecDeque::new(),
            timer: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.late.as_ref().map_or(0, FuturesOrdered::len) + self.recent.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Polls work once, also if the task has used up its turn, and adds it.
    pub(crate) fn start(&mut self, mut work: BoxFuture<'static, T>) {
        match unconstrained(&mut work).now_or_never() {
            Some(result) => self.push_result(result),
            None => self.push(work),
        }
    }

    pub(crate) fn push(&mut self, work: BoxFuture<'static, T>) {
        self.recent.push_back(Either::Right(work));
    }

    pub(crate) fn push_result(&mut self, result: T) {
        self.recent.push_back(Either::Left(ready(result)));
    }

    /// Waits for the oldest work and removes it. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<T> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        loop {
            let oldest = self.poll_oldest(cx);
            if self.recent.len() <= usize::from(self.late.is_none()) {
                self.timer = None;
                return oldest;
            }
            let timer = || Box::pin(sleep(MAX_UNPOLLED_TIME));
            if oldest.is_ready()
                || self
                    .timer
                    .get_or_insert_with(timer)
                    .poll_unpin(cx)
                    .is_pending()
            {
                return oldest;
            }
            self.late
                .get_or_insert_default()
                .extend(self.recent.drain(..));
        }
    }

    fn poll_oldest(&mut self, cx: &mut Context<'_>) -> Poll<Option<T>> {
        if let Some(late) = &mut self.late {
            let result = late.poll_next_unpin(cx);
            self.late.take_if(|it| it.is_empty());
            return result;
        }
        let Some(oldest) = self.recent.front_mut() else {
            return Poll::Ready(None);
        };
        let result = std::task::ready!(oldest.poll_unpin(cx));
        self.recent.pop_front();
        Poll::Ready(Some(result))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::{sync::Mutex, time::Instant};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pipelined_work_starts_without_a_yield_overlaps_and_ends_in_order() {
        let (log, mut pipeline) = (
            Arc::new(Mutex::new(Vec::<u64>::new())),
            Pipeline::<u64>::new(),
        );
        let began = Instant::now();
        // A task yields after 128 locks.
        for number in 0..1000 {
            let log = Arc::clone(&log);
            pipeline.start(Box::pin(async move {
                log.lock().await.push(number);
                sleep(Duration::from_millis(1)).await;
                // Like the wait for a lost quorum, this one begins with a later poll.
                sleep(Duration::from_millis(2000 - number)).await;
                number
            }));
        }
        assert_eq!(*log.try_lock().unwrap(), Vec::from_iter(0..1000_u64));
        for number in 0..1000 {
            assert_eq!(pipeline.next().await, Some(number));
        }
        assert!(pipeline.is_empty());
        assert!(began.elapsed() <= Duration::from_secs(2) + MAX_UNPOLLED_TIME);
    }
}
