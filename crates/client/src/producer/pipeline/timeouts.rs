//! The time limits of a pipeline.

use tokio::time::Instant;

use super::{PartitionPipeline, Phase, settle};
use crate::{
    Outcome,
    error::Error,
    leaders::LEADER_SILENCE_TIMEOUT,
    producer::{ProducerConfig, accumulator::Accumulator},
};

impl PartitionPipeline {
    /// Returns when to look for a new leader if the current one has not responded, or `None` if a
    /// search is running or no batch is in flight.
    fn leader_search_at(&self) -> Option<Instant> {
        let due = self.leader_search.is_none() && self.in_flight() > 0;
        let since = self.silent_since.filter(|_| due)?;
        Some(since + LEADER_SILENCE_TIMEOUT)
    }

    pub(in crate::producer) fn should_search_leader(&self, now: Instant) -> bool {
        self.leader_search_at().is_some_and(|at| now >= at)
    }

    /// Fails the batches that reached their delivery timeout. Returns `true` if one of them was in
    /// flight: the connection must then be closed, because it may still hold the batch in memory.
    pub(in crate::producer) fn expire(&mut self, accumulator: &Accumulator, now: Instant) -> bool {
        let mut unanswered = false;
        let config = &accumulator.config;
        let over = |opened_at: Instant| now >= opened_at + config.delivery_timeout;
        while self.queue.front().is_some_and(|e| over(e.opened_at)) {
            if let Some(entry) = self.queue.pop_front() {
                unanswered |= entry.request.is_some();
                let outcome = match entry.may_be_stored {
                    true => Outcome::Indefinite,
                    false => Outcome::Definite,
                };
                let error = self.expiry_error(config, outcome);
                settle(accumulator, &entry.state, entry.reserved, Err(error));
            }
        }
        if self.queue.is_empty() {
            self.silent_since = None;
            self.leader_search = None;
        }
        // Unsent batches have no sequence yet and leave no gap.
        while let Some((_, is_open)) = self.partition.oldest().filter(|(at, _)| over(*at)) {
            if is_open {
                self.partition.flush();
            }
            let Some(pending) = self.partition.take() else {
                break;
            };
            let error = self.expiry_error(config, Outcome::Definite);
            settle(accumulator, &pending.state, pending.reserved, Err(error));
        }
        unanswered
    }

    fn expiry_error(&self, config: &ProducerConfig, outcome: Outcome) -> Error {
        let stored = match outcome {
            Outcome::Definite => "it was not stored",
            Outcome::Indefinite => "it may have been stored",
        };
        let why = match &self.last_error {
            Some(error) => format!("last error: {error}"),
            None => "the broker did not respond in time".to_owned(),
        };
        let message = format_args!(
            "a record for {}/{} was not acknowledged within {:?}; {stored}; {why}",
            self.partition.topic, self.partition.id, config.delivery_timeout
        );
        Error::timed_out(message, outcome)
    }

    /// Returns when a request was sent, if it is still in flight.
    pub(in crate::producer) fn sent_at(&self, correlation_id: u64) -> Option<Instant> {
        let request = self.queue[self.find(correlation_id)?].request.as_ref()?;
        Some(request.sent_at)
    }

    /// Returns whether a request has been unanswered for longer than a working broker ever needs.
    pub(in crate::producer) fn is_stuck(&self, config: &ProducerConfig, now: Instant) -> bool {
        self.stuck_at(config).is_some_and(|at| now >= at)
    }

    fn stuck_at(&self, config: &ProducerConfig) -> Option<Instant> {
        let requests = self.queue.iter().filter_map(|e| e.request.as_ref());
        let oldest = requests.map(|request| request.sent_at).min()?;
        // The broker reports a timeout by itself after `request_timeout`. Leave time for that
        // response.
        Some(oldest + config.request_timeout + config.request_timeout / 4)
    }

    /// Returns when the pipeline must be driven again if no event occurs before.
    pub(in crate::producer) fn deadline(
        &self,
        config: &ProducerConfig,
        now: Instant,
    ) -> Option<Instant> {
        let waiting = self.partition.oldest();
        let queued = self.queue.front().map(|entry| entry.opened_at);
        let oldest = queued.into_iter().chain(waiting.map(|(at, _)| at)).min();
        let expiry = oldest.map(|at| at + config.delivery_timeout);
        let phase = match self.phase {
            Phase::BackingOff(until) if oldest.is_some() && until > now => Some(until),
            Phase::Sending if self.throttled_until.is_some_and(|until| until > now) => {
                self.throttled_until.filter(|_| oldest.is_some())
            }
            _ => self.open_batch_due(config).filter(|due| *due > now),
        };
        [
            expiry,
            phase,
            self.stuck_at(config),
            self.leader_search_at(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}
