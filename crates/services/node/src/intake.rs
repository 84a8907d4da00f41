//! Admits the batches of producers by how long they would wait.
//!
//! The memory for requests holds a million small batches. Inside the node, each has timers and
//! wakers, and delays the messages of Raft. So a node has only as much work in flight as it has
//! finished in about a second. The rest waits in the sockets, and the connections take turns.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quipu_replication::Timing;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};

/// The time for which admitted work should wait at most, on a node with quick disks and links.
const TARGET_WAIT: Duration = Duration::from_secs(1);
/// A node that was idle has finished nothing, and admits this much work at once.
const MIN_WINDOW: usize = 1024;
/// So many bytes cost about as much as a further batch.
const BYTES_PER_BATCH: usize = 32 << 10;

/// The work of some batches.
#[derive(Clone, Copy, Debug)]
pub struct Work(usize);

impl Work {
    /// Up to this work in flight, a connection does not wait behind those that overload its node.
    const MAX_LIGHT: usize = 16;

    pub fn of(batches: usize, bytes: usize) -> Self {
        Self(batches + bytes / BYTES_PER_BATCH)
    }

    /// Returns whether a connection with so many such requests in flight needs no [`Ticket`].
    pub fn is_light(self, requests: usize) -> bool {
        self.0.saturating_mul(requests) <= Self::MAX_LIGHT
    }
}

#[derive(Debug)]
pub struct Intake {
    timing: Arc<Timing>,
    state: Mutex<State>,
    /// Has one further reference for each batch of a broker.
    broker_batches: Arc<()>,
}

#[derive(Debug)]
struct State {
    period: usize,
    period_end: Instant,
    /// The unfinished work from this period and from the one before. Older work waits for something
    /// else, such as a disk that hangs, and must not stop all other partitions.
    in_flight: [usize; 2],
    /// The work that has finished in these periods.
    finished: [usize; 2],
    /// Each gets the period in which it is admitted.
    waiting: VecDeque<(Work, oneshot::Sender<usize>)>,
}

impl State {
    fn has_room(&self) -> bool {
        self.in_flight.iter().sum::<usize>() < self.finished.into_iter().fold(MIN_WINDOW, Ord::max)
    }

    fn admit_waiting(&mut self, timing: &Timing) {
        let now = Instant::now();
        if now >= self.period_end {
            // Work that waits for a disk or a link does not load the node.
            let delays = timing.delays();
            let passive = delays.disk + delays.link.map_or(Duration::ZERO, |it| it.0);
            self.period += 1;
            self.period_end = now + TARGET_WAIT + (passive * 2).min(TARGET_WAIT * 4);
            (self.in_flight, self.finished) = ([0, self.in_flight[0]], [0, self.finished[0]]);
        }
        while self.has_room()
            && let Some((work, admitted)) = self.waiting.pop_front()
        {
            if admitted.send(self.period).is_ok() {
                self.in_flight[0] += work.0;
            }
        }
    }
}

/// Counts admitted work until it is dropped.
#[derive(Debug)]
pub struct Ticket {
    intake: Arc<Intake>,
    work: Work,
    period: usize,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let state = &mut *self.intake.state.lock();
        if let Some(in_flight) = state.in_flight.get_mut(state.period - self.period) {
            *in_flight -= self.work.0;
        }
        state.finished[0] += self.work.0;
        state.admit_waiting(&self.intake.timing);
    }
}

impl Intake {
    pub fn new(timing: Arc<Timing>) -> Self {
        let state = Mutex::new(State {
            period: 0,
            period_end: Instant::now() + TARGET_WAIT,
            in_flight: [0; 2],
            finished: [0; 2],
            waiting: VecDeque::new(),
        });
        Self {
            timing,
            state,
            broker_batches: Arc::default(),
        }
    }

    /// Admits a batch that a broker has built for its clients, until the result is dropped. All
    /// such batches count as one connection, so a few of them never wait.
    pub async fn admit_from_broker(self: &Arc<Self>, bytes: usize) -> (Arc<()>, Option<Ticket>) {
        let (work, counted) = (Work::of(1, bytes), Arc::clone(&self.broker_batches));
        if work.is_light(Arc::strong_count(&counted) - 1) {
            return (counted, None);
        }
        let ticket = match self.admit(work) {
            Ok(ticket) => ticket,
            Err(turn) => turn.await,
        };
        (counted, Some(ticket))
    }

    /// Admits work at once.
    ///
    /// # Errors
    /// Returns a place in the queue if the node has no time. The connection must start no later
    /// request until its turn, and must go on with its earlier ones.
    pub fn admit(self: &Arc<Self>, work: Work) -> Result<Ticket, BoxFuture<'static, Ticket>> {
        let (intake, mut state) = (Arc::clone(self), self.state.lock());
        if state.waiting.is_empty() && state.has_room() {
            state.in_flight[0] += work.0;
            let period = state.period;
            return Ok(Ticket {
                intake,
                work,
                period,
            });
        }
        let (admitted, mut turn) = oneshot::channel();
        state.waiting.push_back((work, admitted));
        Err(Box::pin(async move {
            loop {
                // The queue drops a sender only after its use.
                if let Ok(Ok(period)) = timeout(TARGET_WAIT, &mut turn).await {
                    return Ticket {
                        intake,
                        work,
                        period,
                    };
                }
                intake.state.lock().admit_waiting(&intake.timing);
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::{sync::Semaphore, time::sleep};

    use super::*;

    async fn ticket(intake: &Arc<Intake>, batches: usize) -> Ticket {
        match intake.admit(Work::of(batches, 0)) {
            Ok(ticket) => ticket,
            Err(turn) => turn.await,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_overloaded_node_stays_busy_and_admitted_work_waits_about_a_second() {
        let (intake, processor) = (Arc::new(Intake::new(Arc::default())), Semaphore::new(1));
        let (began, service) = (Instant::now(), Duration::from_millis(10));
        let requests = (0..2000).map(|_| async {
            let (_ticket, admitted_at) = (ticket(&intake, 100).await, Instant::now());
            let _turn = processor.acquire().await;
            sleep(service).await;
            admitted_at.elapsed()
        });
        let longest = join_all(requests).await.into_iter().max().unwrap();
        assert!(
            longest > TARGET_WAIT / 2 && longest < TARGET_WAIT * 2,
            "{longest:?}"
        );
        assert_eq!(began.elapsed(), service * 2000);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_few_batches_of_brokers_pass_an_overload() {
        let (intake, began) = (Arc::new(Intake::new(Arc::default())), Instant::now());
        let _overload = ticket(&intake, MIN_WINDOW).await;
        let _few = join_all((0..Work::MAX_LIGHT).map(|_| intake.admit_from_broker(0))).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        let _next = intake.admit_from_broker(0).await;
        assert_eq!(began.elapsed(), TARGET_WAIT * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn work_that_hangs_or_leaves_the_queue_holds_up_others_only_briefly() {
        let (intake, began) = (Arc::new(Intake::new(Arc::default())), Instant::now());
        let _hanging = ticket(&intake, MIN_WINDOW).await;
        assert!(intake.admit(Work::of(MIN_WINDOW, 0)).is_err());
        ticket(&intake, 1).await;
        assert_eq!(began.elapsed(), TARGET_WAIT * 2);
    }
}
