//! The main task of a worker: receives messages, starts attempts, and settles their outcomes.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::oneshot,
    task::{Id, JoinError, JoinSet},
    time::{Instant, sleep_until, timeout_at},
};

use super::{
    attempt::{attempt, panic_failure},
    breaker::{Attempt, Breaker, Permit},
    config::WorkerConfig,
    statistics::Counters,
    work::{Failure, Handler, Work},
};
use crate::{Message, Receiver, Result, duration::bounded};

/// How long before the end of a pause the worker starts to collect messages for its probes. For the
/// rest of the pause, it leaves all messages to other workers.
const PROBE_LEAD_TIME: Duration = Duration::from_secs(1);
/// How long a closing worker waits until its cancelled handlers have ended.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of failed messages that the worker holds to reach new ones behind them.
const MAX_SKIPPED_RETRIES: usize = 10_000;

pub(super) struct WorkerTask<H> {
    config: WorkerConfig,
    handler: Arc<H>,
    receiver: Receiver,
    breaker: Breaker,
    waiting: VecDeque<Message>,
    /// The number of messages in `waiting` that have failed before.
    waiting_retries: usize,
    running: HashMap<Id, (Message, Attempt)>,
    tasks: JoinSet<Result<(), Failure>>,
    counters: Counters,
}

impl<H: Handler> WorkerTask<H> {
    pub(super) fn new(
        config: WorkerConfig,
        receiver: Receiver,
        handler: H,
        counters: Counters,
    ) -> Self {
        Self {
            breaker: Breaker::new(config.breaker, config.concurrency),
            config,
            handler: Arc::new(handler),
            receiver,
            waiting: VecDeque::new(),
            waiting_retries: 0,
            running: HashMap::new(),
            tasks: JoinSet::new(),
            counters,
        }
    }

    /// Runs until the worker is closed or cannot continue.
    pub(super) async fn run(mut self, mut closed: oneshot::Receiver<()>) -> Result<()> {
        let result = loop {
            let now = Instant::now();
            self.dispatch(now);
            let wake_at = self.adjust_prefetch(now);
            tokio::select! {
                biased;
                _ = &mut closed => break Ok(()),
                Some(done) = self.tasks.join_next_with_id() => self.settle(done),
                message = self.receiver.recv() => match message {
                    Ok(message) => {
                        self.waiting_retries += usize::from(message.failures > 0);
                        self.waiting.push_back(message);
                    }
                    Err(error) => break Err(error),
                },
                () = sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
            }
        };
        result.and(self.drain().await)
    }

    /// Waits for the running attempts, and requeues all other messages.
    async fn drain(mut self) -> Result<()> {
        self.stop_receiving();
        let deadline = Instant::now() + bounded(self.config.drain_timeout);
        while let Ok(Some(done)) = timeout_at(deadline, self.tasks.join_next_with_id()).await {
            self.settle(done);
        }
        if !self.running.is_empty() {
            tracing::warn!(
                records = self.running.len(),
                "records are still being processed: another worker will process them again"
            );
        }
        // A handler that blocks its thread cannot be cancelled.
        let _ = tokio::time::timeout(CANCEL_TIMEOUT, self.tasks.shutdown()).await;
        for (message, _) in self.running.into_values() {
            drop(message.requeue());
        }
        self.receiver.close().await
    }

    fn stop_receiving(&mut self) {
        self.receiver.set_prefetch(0);
        self.waiting_retries = 0;
        for message in self.waiting.drain(..) {
            drop(message.requeue());
        }
    }

    /// Adapts the receiver to the state of the breaker. Returns when that state changes next.
    fn adjust_prefetch(&mut self, now: Instant) -> Option<Instant> {
        // The queue delivers the oldest messages first, which in an outage are the failed ones.
        // Probing with them would use up their attempts, so the worker receives past them.
        let retries = (2 * self.waiting_retries).min(MAX_SKIPPED_RETRIES);
        let (extra, wake_at) = match self.breaker.permit(now) {
            Permit::All => (0, None),
            Permit::After(until) if until > now + PROBE_LEAD_TIME => {
                self.stop_receiving();
                return Some(until - PROBE_LEAD_TIME);
            }
            Permit::After(until) => (retries, Some(until)),
            Permit::Probe | Permit::ProbeFurther | Permit::Probing => (retries, None),
        };
        self.receiver
            .set_prefetch(self.config.receiver().prefetch.saturating_add(extra));
        wake_at
    }

    /// Starts as many attempts as the concurrency and the breaker allow.
    fn dispatch(&mut self, now: Instant) {
        while self.running.len() < self.config.concurrency
            && let Some(index) = self.choose(now)
            && let Some(message) = self.waiting.remove(index)
        {
            self.waiting_retries -= usize::from(message.failures > 0);
            if !message.is_locked(self.config.lock_duration) {
                // Another worker may already be processing later messages with this key.
                drop(message.requeue());
                continue;
            }
            let work = Work {
                record: message.record.clone(),
                attempt: message.failures.saturating_add(1),
                first_failed_at: message.first_failed_at,
            };
            let handler = Arc::clone(&self.handler);
            #[cfg(feature = "otel")]
            let span = super::attempt::process_span(&self.config.group, &work);
            let attempting = attempt(handler, work, self.config.attempt_timeout);
            #[cfg(feature = "otel")]
            let attempting = super::attempt::traced(span, attempting);
            let task = self.tasks.spawn(attempting);
            let begun = self.breaker.begin_attempt(message.failures == 0);
            self.running.insert(task.id(), (message, begun));
        }
    }

    /// Returns the index of the waiting message that may start next.
    fn choose(&mut self, now: Instant) -> Option<usize> {
        match self.breaker.permit(now) {
            Permit::All => Some(0),
            Permit::Probe => (0..self.waiting.len()).min_by_key(|at| self.waiting[*at].failures),
            Permit::ProbeFurther => match self.waiting.iter().position(|it| it.failures == 0) {
                None if self.breaker.end_round(now) => self.choose(now),
                index => index,
            },
            Permit::After(_) | Permit::Probing => None,
        }
    }

    fn settle(&mut self, done: Result<(Id, Result<(), Failure>), JoinError>) {
        let (id, outcome) = done.unwrap_or_else(|error| (error.id(), Err(panic_failure(error))));
        let Some((message, attempt)) = self.running.remove(&id) else {
            return;
        };
        self.counters.count_attempt(&outcome);
        let failed = matches!(outcome, Err(Failure::Transient(_)));
        self.breaker.record_outcome(attempt, failed, Instant::now());
        // If the settlement fails, the receiver logs it and the message is delivered again.
        drop(match outcome {
            Ok(()) => message.accept(),
            Err(Failure::Transient(cause)) => message.retry(None, cause),
            Err(Failure::Permanent(cause)) => message.reject(cause),
        });
    }
}
