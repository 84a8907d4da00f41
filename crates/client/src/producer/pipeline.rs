//! The batches of one partition, from the buffer to their acknowledgement.
//!
//! A pipeline keeps its batches in order until each has a result. While it is *sending*, up to the
//! configured number of batches are in flight, always the first ones of the queue. After any
//! failure it *drains*, which means that it waits for the outstanding responses. Then it backs off,
//! looks up the leader, and resends the remaining batches in the same order with the same
//! sequences.

mod split;
#[cfg(test)]
mod tests;
mod timeouts;

use std::{collections::VecDeque, sync::Arc};

use quipu_model::{LeaderEpoch, Offset, ProducerIdentity, RecordBatch, Sequence};
use tokio::{task::JoinHandle, time::Instant};

use super::{
    ProducerConfig,
    accumulator::{Accumulator, Partition, PendingBatch, Reserved},
    delivery::{BatchResult, BatchState},
    identity::next_epoch,
};
use crate::{
    Outcome, Result,
    backoff::backoff,
    error::{Error, ErrorReason},
    topics::{NO_EPOCH, PartitionLeader},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Sending,
    /// A batch failed. The responses to the batches behind it are outstanding.
    Draining,
    /// Nothing is in flight. The pipeline may continue at this time if it has work.
    BackingOff(Instant),
    /// Waiting for the address of the leader.
    FindingLeader,
    /// Waiting for a new producer id.
    GettingIdentity,
}

#[derive(Debug)]
pub(super) struct PartitionPipeline {
    pub(super) partition: Arc<Partition>,
    pub(super) phase: Phase,
    /// The address of the leader, if known.
    pub(super) leader: Option<Box<str>>,
    /// The newest known leader epoch.
    pub(super) epoch: LeaderEpoch,
    /// The time since which the leader has not responded to in-flight batches. A broken connection
    /// does not reset it.
    pub(super) silent_since: Option<Instant>,
    /// The search for a new leader while the current one is silent.
    pub(super) leader_search: Option<LeaderSearch>,
    /// The next value of `leader`, which applies after draining. Set if a response showed that
    /// `leader` is outdated.
    redirected_to: Option<Option<Box<str>>>,
    /// Leader information must be newer than this.
    pub(super) leader_not_before: Option<Instant>,
    /// The client exceeded its quota. Nothing is sent to the leader before this time.
    throttled_until: Option<Instant>,
    /// The open batch waits for the answers to the last wave, at most until this time.
    pub(super) held_until: Option<Instant>,
    /// The time of this pipeline's entry in the timers of the sender.
    pub(super) timer_at: Option<Instant>,
    identity: Option<ProducerIdentity>,
    next_sequence: Sequence,
    /// The partition lacks an earlier sequence: the pipeline needs a new epoch or producer id.
    sequence_lost: bool,
    /// Another producer uses the same producer id.
    fenced: bool,
    queue: VecDeque<QueuedBatch>,
    attempt: u32,
    last_error: Option<Error>,
}

#[derive(Debug)]
struct QueuedBatch {
    batch: RecordBatch,
    state: Arc<BatchState>,
    reserved: Reserved,
    opened_at: Instant,
    request: Option<InFlightRequest>,
    /// The batch was sent, and no response proved that it was not stored.
    may_be_stored: bool,
    was_sent: bool,
}

#[derive(Debug)]
struct InFlightRequest {
    correlation_id: u64,
    sent_at: Instant,
    /// An earlier request for this batch may have stored it. The batch may therefore be stored even
    /// if this request fails.
    is_resend: bool,
}

/// A broker's confirmation that it has a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Acknowledgement {
    pub(super) base_offset: Option<Offset>,
    /// The broker had the batch before this request.
    pub(super) is_duplicate: bool,
}

/// A task that searches for a newer leader. Dropping it cancels the task.
#[derive(Debug)]
pub(super) struct LeaderSearch(pub(super) JoinHandle<()>);

impl Drop for LeaderSearch {
    fn drop(&mut self) {
        self.0.abort();
    }
}

fn settle(
    accumulator: &Accumulator,
    state: &Arc<BatchState>,
    reserved: Reserved,
    result: BatchResult,
) {
    if let Err(error) = &result {
        accumulator.note_failure(state, reserved.records, error);
    }
    accumulator.buffer_space.add_permits(reserved.bytes);
    state.settle(result);
}

impl PartitionPipeline {
    pub(super) fn new(partition: Arc<Partition>, identity: Option<ProducerIdentity>) -> Self {
        Self {
            partition,
            phase: Phase::BackingOff(Instant::now()),
            leader: None,
            epoch: NO_EPOCH,
            silent_since: None,
            leader_search: None,
            redirected_to: None,
            leader_not_before: None,
            throttled_until: None,
            held_until: None,
            timer_at: None,
            identity,
            next_sequence: Sequence::new(0),
            sequence_lost: false,
            fenced: false,
            queue: VecDeque::new(),
            attempt: 0,
            last_error: None,
        }
    }

    /// Creates a pipeline that must request its own producer id first.
    pub(super) fn without_identity(partition: Arc<Partition>) -> Self {
        Self {
            sequence_lost: true,
            ..Self::new(partition, None)
        }
    }

    /// Returns whether there are records to send or to wait for.
    pub(super) fn has_work(&self) -> bool {
        !self.queue.is_empty() || self.partition.oldest().is_some()
    }

    /// Returns whether the topic was forgotten and no caller can add records to this partition any
    /// more.
    pub(super) fn is_abandoned(&self) -> bool {
        Arc::strong_count(&self.partition) == 1 && !self.has_work()
    }

    pub(super) fn needs_identity(&self) -> bool {
        self.sequence_lost
    }

    pub(super) fn states(&self) -> Vec<Arc<BatchState>> {
        let queued = self.queue.iter().map(|entry| Arc::clone(&entry.state));
        queued.chain(self.partition.states()).collect()
    }

    pub(super) fn records(&self) -> usize {
        let sent = self.queue.iter().map(|entry| entry.batch.header());
        let sent: usize = sent.map(|header| header.record_count as usize).sum();
        sent + self.partition.records()
    }

    /// Returns the next batch to send, and marks it as in flight with `correlation_id`.
    pub(super) fn next_batch(
        &mut self,
        accumulator: &Accumulator,
        now: Instant,
        correlation_id: u64,
    ) -> Option<RecordBatch> {
        let config = &accumulator.config;
        let in_flight = self.in_flight();
        let throttled = self.throttled_until.is_some_and(|until| now < until);
        if self.phase != Phase::Sending || throttled || in_flight >= self.in_flight_limit(config) {
            return None;
        }
        loop {
            match self.queue.get(in_flight) {
                None => self.enqueue(self.partition.take_ready()?, accumulator),
                Some(entry) if self.must_split(entry) => self.split(in_flight, accumulator),
                Some(_) => break,
            }
        }
        let entry = self.queue.get_mut(in_flight)?;
        entry.request = Some(InFlightRequest {
            correlation_id,
            sent_at: now,
            is_resend: entry.may_be_stored,
        });
        entry.may_be_stored = true;
        let is_retry = std::mem::replace(&mut entry.was_sent, true);
        accumulator
            .counters
            .lock()
            .count_sent(entry.batch.bytes().len(), is_retry);
        self.silent_since.get_or_insert(now);
        Some(entry.batch.clone())
    }

    /// Returns the time from which the open batch may leave. It grows while an earlier one has no
    /// result, so the broker's speed decides the size of batches.
    pub(super) fn open_batch_due(&self, config: &ProducerConfig) -> Option<Instant> {
        if self.phase != Phase::Sending || !self.queue.is_empty() {
            return None;
        }
        let (opened_at, _) = self.partition.oldest().filter(|(_, is_open)| *is_open)?;
        Some(opened_at + config.linger).max(self.throttled_until.max(self.held_until))
    }

    /// The maximum number of in-flight batches. After a failure, the first one is sent alone,
    /// because the others would fail with it. A leader that throttles the client would not read
    /// them either.
    fn in_flight_limit(&self, config: &ProducerConfig) -> usize {
        match (self.attempt, self.throttled_until) {
            (0, None) => config.max_in_flight,
            _ => 1,
        }
    }

    pub(super) fn throttle_until(&mut self, until: Instant) {
        self.throttled_until = self.throttled_until.max(Some(until));
    }

    /// Ends the throttling if its time has passed.
    pub(super) fn clear_throttle(&mut self, now: Instant) {
        self.throttled_until = self.throttled_until.filter(|until| *until > now);
    }

    /// The number of in-flight batches. While sending, they are at the front of the queue.
    pub(super) fn in_flight(&self) -> usize {
        self.queue.iter().filter(|e| e.request.is_some()).count()
    }

    /// Assigns a sequence to a batch and adds it to the queue.
    fn enqueue(&mut self, pending: PendingBatch, accumulator: &Accumulator) {
        let PendingBatch {
            mut contents,
            state,
            reserved,
            opened_at,
        } = pending;
        if let Some(transaction) = &accumulator.transaction {
            contents.builder.set_transactional();
            let identity = transaction.identity();
            if self.identity != Some(identity) {
                debug_assert!(self.queue.is_empty(), "batches end with their transaction");
                self.set_identity(identity);
            }
        }
        match contents.finish(self.identity, self.next_sequence) {
            Ok(batch) => {
                let records = batch.header().record_count;
                self.next_sequence = self.next_sequence.plus(records);
                self.queue.push_back(QueuedBatch {
                    batch,
                    state,
                    reserved,
                    opened_at,
                    request: None,
                    may_be_stored: false,
                    was_sent: false,
                });
            }
            Err(error) => settle(accumulator, &state, reserved, Err(error)),
        }
    }

    /// Handles a confirmation that the broker has a batch.
    pub(super) fn on_acknowledged(
        &mut self,
        accumulator: &Accumulator,
        correlation_id: u64,
        stored: Acknowledgement,
        now: Instant,
    ) {
        let Some(at) = self.find(correlation_id) else {
            return;
        };
        let Some(entry) = self.queue.remove(at) else {
            return;
        };
        self.on_leader_response(now);
        let is_resend = entry.request.is_some_and(|request| request.is_resend);
        if stored.is_duplicate && !is_resend {
            let error = Error::producer_id_conflict(&self.partition.topic, self.partition.id);
            tracing::error!(%error, "another producer uses the same producer id");
            settle(accumulator, &entry.state, entry.reserved, Err(error));
            if accumulator.transaction.is_none() {
                self.sequence_lost = true;
                self.fenced = true;
            }
            self.phase = Phase::Draining;
            return;
        }
        let latency = now.saturating_duration_since(entry.opened_at);
        accumulator
            .counters
            .lock()
            .count_acknowledged(entry.reserved.records, latency);
        // This comes first, because the callers who get their results send further records.
        if self.queue.is_empty() {
            self.partition.on_idle();
        }
        settle(
            accumulator,
            &entry.state,
            entry.reserved,
            Ok(stored.base_offset),
        );
        self.attempt = 0;
        self.last_error = None;
    }

    pub(super) fn on_rejected(
        &mut self,
        accumulator: &Accumulator,
        correlation_id: u64,
        error: Error,
        now: Instant,
    ) {
        if error.is(ErrorReason::DuplicateSequence) {
            let stored = Acknowledgement {
                base_offset: None,
                is_duplicate: true,
            };
            return self.on_acknowledged(accumulator, correlation_id, stored, now);
        }
        let Some(at) = self.find(correlation_id) else {
            return;
        };
        let entry = &mut self.queue[at];
        let is_resend = entry
            .request
            .take()
            .is_some_and(|request| request.is_resend);
        self.on_leader_response(now);
        let entry = &mut self.queue[at];
        entry.may_be_stored = is_resend || error.outcome() == Outcome::Indefinite;
        let error = if is_resend {
            error.into_indefinite()
        } else {
            error
        };
        let out_of_sequence = self.identity.is_some()
            && (error.is(ErrorReason::OutOfOrderSequence) || error.is(ErrorReason::ProducerFenced));
        if out_of_sequence && at == 0 && accumulator.transaction.is_some() {
            // Only the coordinator may change the epoch, and that ends the transaction.
            return self.fail_all(accumulator, &error);
        }
        if out_of_sequence {
            // This error is expected if an earlier batch in the queue has failed. For the first
            // batch, it means that the broker lacks earlier sequence numbers.
            self.sequence_lost |= at == 0;
            self.fenced |= at == 0 && error.is(ErrorReason::ProducerFenced);
        } else if error.is(ErrorReason::BatchTooLarge) && self.queue[at].can_split() {
            let bytes = self.queue[at].batch.bytes().len();
            self.partition.on_batch_too_large(bytes);
        } else if !error.is_retryable() {
            if error.is_stale_metadata() {
                self.forget_topic(accumulator);
                self.redirected_to = Some(None);
                self.leader_not_before = Some(now);
            }
            if let Some(transaction) = &accumulator.transaction {
                // It cannot commit, and the broker would make later batches wait for this one.
                transaction.fail(&error);
                self.fail_all(accumulator, &error);
            } else if let Some(entry) = self.queue.remove(at) {
                settle(accumulator, &entry.state, entry.reserved, Err(error));
            }
            // The failed batch leaves a gap before the sequence numbers of later batches.
            self.phase = Phase::Draining;
            return;
        }
        if error.is_stale_metadata() {
            self.redirected_to = Some(error.leader().map(Into::into));
            self.leader_not_before = Some(now);
        }
        self.phase = Phase::Draining;
        self.last_error = Some(error);
    }

    /// Lets the next record look the topic up again. A topic that is created again starts with the
    /// first leader epoch.
    fn forget_topic(&mut self, accumulator: &Accumulator) {
        accumulator.forget_topic(&self.partition);
        self.epoch = NO_EPOCH;
    }

    /// Restarts the silence timeout after a response from the leader.
    fn on_leader_response(&mut self, now: Instant) {
        self.silent_since = (self.in_flight() > 0).then_some(now);
        self.leader_search = None;
    }

    fn find(&self, correlation_id: u64) -> Option<usize> {
        let same = |request: &InFlightRequest| request.correlation_id == correlation_id;
        let mut queue = self.queue.iter();
        queue.position(|entry| entry.request.as_ref().is_some_and(same))
    }

    /// Handles a lost connection. The result of each in-flight batch is usually unknown.
    pub(super) fn on_disconnected(&mut self, error: &Error, now: Instant) {
        // Before it ends a stream with this error, a broker responds to all requests that it read.
        let is_unread = error.is(ErrorReason::Unauthenticated);
        for entry in &mut self.queue {
            if let Some(request) = entry.request.take()
                && is_unread
            {
                entry.may_be_stored = request.is_resend;
            }
        }
        self.leader = None;
        self.throttled_until = None;
        self.leader_not_before = Some(now);
        self.phase = Phase::Draining;
        self.last_error = Some(error.clone());
    }

    /// Switches from a leader that has been silent since `since` to one with a newer epoch, and
    /// resends all batches to it. Returns the address of the old leader.
    pub(super) fn on_leader_replaced(
        &mut self,
        new_leader: PartitionLeader,
        since: Instant,
        now: Instant,
    ) -> Option<Box<str>> {
        // The leader has responded since. This search was cancelled, and another one may be
        // running.
        if self.silent_since != Some(since) {
            return None;
        }
        // This search has ended. If its result is outdated, the next one may start.
        self.leader_search = None;
        if new_leader.epoch <= self.epoch {
            return None;
        }
        for entry in &mut self.queue {
            entry.request = None;
        }
        self.silent_since = None;
        self.throttled_until = None;
        self.redirected_to = None;
        self.epoch = new_leader.epoch;
        self.attempt = self.attempt.max(1);
        self.phase = Phase::BackingOff(now);
        self.leader.replace(new_leader.address)
    }

    /// Handles a failed request for the leader or a producer id. A permanent error fails all
    /// batches.
    pub(super) fn on_lookup_failed(&mut self, accumulator: &Accumulator, error: Error) {
        if !error.is_retryable() {
            self.forget_topic(accumulator);
            // The topic's next pipelines would repeat the sequences of this transaction.
            accumulator.fail_transaction(&error);
            self.fail_all(accumulator, &error);
        }
        self.leader = None;
        // The cached information that there is no leader may be outdated.
        self.leader_not_before = Some(Instant::now());
        self.phase = Phase::Draining;
        self.last_error = Some(error);
    }

    pub(super) fn fail_all(&mut self, accumulator: &Accumulator, error: &Error) {
        self.silent_since = None;
        self.leader_search = None;
        for entry in self.queue.drain(..) {
            let error = match entry.may_be_stored {
                true => error.clone().into_indefinite(),
                false => error.clone(),
            };
            settle(accumulator, &entry.state, entry.reserved, Err(error));
        }
        self.partition.flush();
        while let Some(pending) = self.partition.take() {
            settle(
                accumulator,
                &pending.state,
                pending.reserved,
                Err(error.clone()),
            );
        }
    }

    /// Starts to back off if nothing is in flight after a failure.
    pub(super) fn finish_draining(&mut self, config: &ProducerConfig, now: Instant) {
        if self.phase == Phase::Draining && self.in_flight() == 0 {
            self.attempt = self.attempt.saturating_add(1);
            if let Some(leader) = self.redirected_to.take() {
                self.leader = leader;
            }
            let wait = backoff(self.attempt, config.retry_backoff, config.retry_backoff_max);
            self.phase = Phase::BackingOff(now + wait);
        }
    }

    /// Continues with the next epoch if the sequence was lost. Unlike a new producer id, a new
    /// epoch makes the broker reject late batches of the old epoch, for example from the socket
    /// buffer of a suspended node.
    pub(super) fn bump_epoch(&mut self) {
        let own = self.identity.filter(|_| self.sequence_lost && !self.fenced);
        if let Some(next) = own.and_then(next_epoch) {
            self.set_identity(next);
        }
    }

    /// Handles the result of a request for a producer id, unless the pipeline no longer waits for
    /// it. After a lost connection, there may be two requests. The late result must not change the
    /// sequences of batches in flight.
    pub(super) fn on_identity_assigned(
        &mut self,
        identity: Result<ProducerIdentity>,
        accumulator: &Accumulator,
    ) {
        if self.phase != Phase::GettingIdentity {
            return;
        }
        match identity {
            Ok(identity) => {
                self.set_identity(identity);
                self.phase = Phase::BackingOff(Instant::now());
            }
            Err(error) => self.on_lookup_failed(accumulator, error),
        }
    }

    /// Adopts a new identity. The queued batches are known not to be stored, and get new sequences.
    fn set_identity(&mut self, identity: ProducerIdentity) {
        self.identity = Some(identity);
        self.sequence_lost = false;
        self.fenced = false;
        self.next_sequence = Sequence::new(0);
        for entry in &mut self.queue {
            let records = entry.batch.header().record_count;
            let sequence = self.next_sequence;
            entry.batch = entry
                .batch
                .with_producer(identity.id, identity.epoch, sequence);
            self.next_sequence = sequence.plus(records);
        }
    }

    /// Handles the result of a leader lookup, unless a newer leader was found meanwhile.
    pub(super) fn on_leader_found(
        &mut self,
        leader: Result<PartitionLeader>,
        accumulator: &Accumulator,
    ) {
        if self.phase != Phase::FindingLeader {
            return;
        }
        match leader {
            Ok(new_leader) => {
                self.leader = Some(new_leader.address);
                self.epoch = self.epoch.max(new_leader.epoch);
                self.phase = Phase::Sending;
            }
            Err(error) => self.on_lookup_failed(accumulator, error),
        }
    }
}
