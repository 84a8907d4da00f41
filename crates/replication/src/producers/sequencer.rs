//! Checks the sequence numbers of idempotent producers.
//!
//! The state of a producer consists of its newest batches in the log and its batches in flight,
//! which were proposed but are not known to be committed yet. A batch is accepted if its first
//! sequence follows the newest of them.
//!
//! **No gap after a failure.** If a proposal fails before it is appended, the producer's later
//! batches in flight must not be appended either. They would leave a gap in the log that no retry
//! can fill. So [`Sequencer::fail`] removes them together with the failed batch, which makes the
//! retry of that batch the next expected one. The caller then cancels them, and the log store
//! writes blank entries in their place if they still reach it. openraft reports failures and
//! appends entries on the same task, so no later batch can be appended between the failure and the
//! cancellation. (If a request is dropped before it is sent, the failure is reported on another
//! task. But no batch can follow it, because the request still holds the append lock.)
//!
//! **Gaps.** A batch that arrives before its predecessor is rejected. The module `gaps` decides
//! whether the producer still has the missing batch and should send both again.
//!
//! **Unknown producers.** The log has no state of a new producer, or of one that was inactive for
//! so long that its state expired. A new producer starts at sequence 0, so any other sequence is
//! first treated as a gap. If such a batch were accepted, earlier batches that are still on their
//! way to this leader would be mistaken for duplicates and lost. Once the producer has shown that
//! it has no earlier batch, it may start at any sequence, as in Kafka.
//!
//! **One term.** The state is valid for one term of leadership, because another leader may have
//! appended batches of the same producers since. Each proposal is bound to the term in which its
//! sequence was checked, and is refused in any other term.
//!
//! **Five batches.** As in Kafka, the last five appended batches of a producer are remembered. A
//! producer with at most five batches in flight always receives the original offset of a duplicate.
//! A producer may have more in flight. Its duplicates may then be rejected as too old, but are
//! never appended twice.
//!
//! **Bounded memory.** Besides producers with batches in flight, only a limited number of producers
//! is kept in memory. The state of the others is loaded from the log again.

use std::{
    cmp::Ordering,
    collections::{HashMap, VecDeque},
};

use quipu_model::{Offset, ProducerEpoch, ProducerId, Sequence, Term};
use quipu_storage::{MAX_PRODUCER_BATCHES, ProducerBatch, ProducerEntry};
use tokio::time::Instant;

use crate::producers::{
    batch_sequence::{BatchKind, BatchSequence, ProducerPosition},
    gaps::Gaps,
};

/// The number of producers without batches in flight at which eviction starts.
const MAX_IDLE_PRODUCERS: usize = 64;

/// The result of a successful sequence check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SequenceCheck<T> {
    /// The batch is the next expected one. Propose it.
    Next,
    /// The batch is already in flight.
    InFlight(T),
    /// The batch is already in the log at this base offset, but may not be committed yet.
    InLog(Offset),
    /// The log has a marker of this transaction or a later one, which may not be committed yet.
    Ended,
}

/// The reason why a batch is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SequenceError {
    Fenced {
        current: ProducerEpoch,
    },
    /// An earlier batch has not arrived yet. The producer must send both again.
    EarlierBatchMissing {
        expected: Sequence,
    },
    /// The producer has lost an earlier batch.
    OutOfOrder {
        expected: Sequence,
    },
    DuplicateTooOld,
    /// See [`ProducerPosition::admits`].
    NotInTransaction,
}

#[derive(Debug)]
struct InFlight<T> {
    number: u64,
    batch: BatchSequence,
    after: ProducerPosition,
    token: T,
}

#[derive(Debug)]
struct Producer<T> {
    /// The state after the newest batch in the log.
    logged: ProducerPosition,
    /// The newest batches in the log, oldest first.
    tail: VecDeque<ProducerBatch>,
    in_flight: VecDeque<InFlight<T>>,
}

/// The state of a partition's idempotent producers in one term.
#[derive(Debug)]
pub(crate) struct Sequencer<T> {
    term: Term,
    next_number: u64,
    producers: HashMap<ProducerId, Producer<T>>,
    /// Gaps remain valid in the next term, because another leader may have caused them.
    gaps: Gaps,
}

impl<T: Clone> Sequencer<T> {
    pub(crate) fn new() -> Self {
        Self {
            term: Term::default(),
            next_number: 0,
            producers: HashMap::new(),
            gaps: Gaps::default(),
        }
    }

    /// Enters a term and discards the state of any other term.
    pub(crate) fn enter_term(&mut self, term: Term) {
        if self.term != term {
            self.term = term;
            self.producers.clear();
        }
    }

    pub(crate) fn knows(&self, producer: ProducerId) -> bool {
        self.producers.contains_key(&producer)
    }

    /// Loads the log's state of a producer that has no batches in flight.
    pub(crate) fn load(&mut self, producer: ProducerId, tail: Option<ProducerEntry>) {
        self.evict_idle();
        let (logged, tail) = tail.map_or_else(Default::default, |tail| {
            let logged = ProducerPosition {
                epoch: Some(tail.epoch),
                last: tail.batches.last().map(|batch| batch.last),
                in_transaction: tail.open_since.is_some(),
                last_ended: tail.last_ended,
            };
            (logged, tail.batches.into())
        });
        let state = Producer {
            logged,
            tail,
            in_flight: VecDeque::new(),
        };
        self.producers.insert(producer, state);
    }

    /// Forgets the producers without batches in flight, whose state is in the log.
    pub(crate) fn shrink(&mut self) {
        self.producers.retain(|_, it| !it.in_flight.is_empty());
        self.producers.shrink_to_fit();
    }

    fn evict_idle(&mut self) {
        if self.producers.len() < MAX_IDLE_PRODUCERS {
            return;
        }
        let busy = |p: &Producer<T>| !p.in_flight.is_empty();
        let idle = self.producers.values().filter(|p| !busy(p)).count();
        // Evict only if this at least halves the map, so the cost of the scans is amortized.
        if idle >= MAX_IDLE_PRODUCERS && idle * 2 >= self.producers.len() {
            self.producers.retain(|_, p| busy(p));
        }
    }

    /// Checks the sequence and the transaction of a batch. The producer must have been loaded.
    pub(crate) fn check(
        &mut self,
        batch: BatchSequence,
        now: Instant,
    ) -> Result<SequenceCheck<T>, SequenceError> {
        if !batch.is_marker() {
            match self.check_sequence(batch, now)? {
                SequenceCheck::Next => {}
                duplicate => return Ok(duplicate),
            }
        }
        let producer = self.producers.get(&batch.producer);
        if producer
            .map(Producer::newest)
            .unwrap_or_default()
            .admits(batch)
        {
            return Ok(SequenceCheck::Next);
        }
        let (BatchKind::Marker(number), Some(producer)) = (batch.kind, producer) else {
            return Err(SequenceError::NotInTransaction);
        };
        let in_flight = producer
            .in_flight
            .iter()
            .find(|f| f.after.last_ended >= number);
        Ok(in_flight.map_or(SequenceCheck::Ended, |f| {
            SequenceCheck::InFlight(f.token.clone())
        }))
    }

    fn check_sequence(
        &mut self,
        batch: BatchSequence,
        now: Instant,
    ) -> Result<SequenceCheck<T>, SequenceError> {
        let first = Sequence::new(0);
        let producer = self.producers.get(&batch.producer);
        let Some((state, current)) = producer.and_then(|p| Some((p, p.newest().epoch?))) else {
            return match batch.first == first || self.gaps.is_loss(batch, first, now) {
                true => Ok(SequenceCheck::Next),
                false => Err(SequenceError::EarlierBatchMissing { expected: first }),
            };
        };
        let last = state.newest().last;
        let expected = match batch.epoch.cmp(&current) {
            Ordering::Less => return Err(SequenceError::Fenced { current }),
            Ordering::Greater => first,
            Ordering::Equal => match (state.find(batch), last) {
                (Some(verdict), _) => return Ok(verdict),
                // A marker has started this epoch.
                (None, None) => first,
                (None, Some(last)) => last.plus(1),
            },
        };
        if batch.first == expected {
            return Ok(SequenceCheck::Next);
        }
        // Clients treat a duplicate as stored. So a batch that is partly new is not a duplicate.
        let is_old = batch.first.precedes(expected) && batch.last.precedes(expected);
        if is_old && batch.epoch == current && last.is_some() {
            return Err(SequenceError::DuplicateTooOld);
        }
        match self.gaps.is_loss(batch, expected, now) {
            true => Err(SequenceError::OutOfOrder { expected }),
            false => Err(SequenceError::EarlierBatchMissing { expected }),
        }
    }

    /// Records a batch that was rejected for a reason other than its sequence. The producer has to
    /// send it again before any later batch.
    pub(crate) fn refuse(&mut self, batch: BatchSequence, now: Instant) {
        if !batch.is_marker() {
            self.gaps.refused(batch, now);
        }
    }

    /// Adds a batch to those in flight. [`Sequencer::check`] must have returned
    /// [`SequenceCheck::Next`] for it. Returns a number that identifies the batch in
    /// [`Sequencer::complete`] and [`Sequencer::fail`].
    pub(crate) fn begin(&mut self, batch: BatchSequence, token: T) -> u64 {
        let number = self.next_number;
        self.next_number += 1;
        self.gaps.close(batch.producer);
        let state = self.producers.entry(batch.producer).or_insert(Producer {
            logged: ProducerPosition::default(),
            tail: VecDeque::new(),
            in_flight: VecDeque::new(),
        });
        let after = state.newest().after(batch);
        state.in_flight.push_back(InFlight {
            number,
            batch,
            after,
            token,
        });
        number
    }

    /// Moves a batch from those in flight to those in the log. Does nothing if the batch is from an
    /// earlier term.
    pub(crate) fn complete(&mut self, producer: ProducerId, number: u64, base: Offset) {
        let Some(state) = self.producers.get_mut(&producer) else {
            return;
        };
        let Some(at) = state.in_flight.iter().position(|f| f.number == number) else {
            return;
        };
        let Some(done) = state.in_flight.remove(at) else {
            return;
        };
        if state.logged.epoch != done.after.epoch {
            state.tail.clear();
        }
        state.logged = done.after;
        if done.batch.is_marker() {
            return;
        }
        if state.tail.len() == MAX_PRODUCER_BATCHES {
            state.tail.pop_front();
        }
        state.tail.push_back(ProducerBatch {
            first: done.batch.first,
            last: done.batch.last,
            base_offset: base,
        });
    }

    /// Removes a failed batch and all later ones from those in flight. Returns the later ones,
    /// which must fail too.
    pub(crate) fn fail(&mut self, producer: ProducerId, number: u64, now: Instant) -> Vec<T> {
        let Some(state) = self.producers.get_mut(&producer) else {
            return Vec::new();
        };
        let Some(at) = state.in_flight.iter().position(|f| f.number == number) else {
            return Vec::new();
        };
        let mut failed: Vec<InFlight<T>> = state.in_flight.drain(at..).collect();
        let behind = failed.split_off(1);
        for first in failed {
            self.refuse(first.batch, now);
        }
        behind.into_iter().map(|f| f.token).collect()
    }
}

impl<T: Clone> Producer<T> {
    /// Returns the state after the newest batch.
    fn newest(&self) -> ProducerPosition {
        self.in_flight.back().map_or(self.logged, |f| f.after)
    }

    /// Returns where an identical batch was found, or `None` if it is new.
    fn find(&self, batch: BatchSequence) -> Option<SequenceCheck<T>> {
        let range = |it: BatchSequence| (it.epoch, it.first, it.last);
        if let Some(same) = self
            .in_flight
            .iter()
            .find(|f| range(f.batch) == range(batch))
        {
            return Some(SequenceCheck::InFlight(same.token.clone()));
        }
        if self.logged.epoch != Some(batch.epoch) {
            return None;
        }
        let mut tail = self.tail.iter();
        tail.find(|seen| (seen.first, seen.last) == (batch.first, batch.last))
            .map(|seen| SequenceCheck::InLog(seen.base_offset))
    }
}

#[cfg(test)]
mod tests;
