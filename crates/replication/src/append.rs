//! Appends to a partition. The append lock puts them in order.

pub(crate) mod keys;
mod mirrored;
mod transactions;
pub(crate) mod turns;

use std::{
    sync::{Arc, atomic::Ordering},
    task::Poll,
    time::Duration,
};

use futures::{
    FutureExt,
    future::{BoxFuture, select},
    poll,
};
use quipu_model::{LeaderEpoch, Offset, RecordBatch, Term, TimestampMs, TransactionNumber};
use quipu_storage::{Reservation, ReserveError};
use tokio::{
    sync::oneshot,
    task::unconstrained,
    time::{Instant, error::Elapsed, timeout_at},
};
use tokio_util::task::AbortOnDropHandle;

use crate::{
    error::{Acks, AppendError, Appended},
    instance::rounds::CheckedBatch,
    partition::{Partition, quorum::QUORUM_CHECK_INTERVAL},
    producers::{
        batch_sequence::BatchSequence,
        key_writes::Written,
        sequencer::{SequenceCheck, SequenceError, Sequencer},
    },
    protocol::pending_append::{PendingAppend, ProposalFailure, ProposalResult},
};

/// The interval at which a reservation is retried while a checkpoint frees space.
const RESERVE_RETRY_INTERVAL: Duration = Duration::from_millis(5);
const HANG_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The result of proposing a batch.
pub(crate) enum ProposeOutcome {
    /// The batch was proposed, now or earlier. `outcome` receives the result.
    Proposed {
        outcome: oneshot::Receiver<ProposalResult>,
        duplicate: bool,
        append_time: Option<TimestampMs>,
    },
    /// The batch was proposed, and the caller does not wait for the result.
    Unacknowledged,
    /// The batch was already in the log.
    InLog { base: Offset, term: Term },
}

/// What a batch requires of the log.
#[derive(Debug)]
pub(crate) struct Precondition {
    /// This replica has led since this epoch.
    epoch: LeaderEpoch,
    requirement: Requirement,
}

#[derive(Debug)]
enum Requirement {
    /// The batch of a state machine needs only the epoch.
    Epoch,
    /// The log ends at this offset.
    Base(Offset),
    /// No batch with the key of a conditional append was proposed since its search.
    Unwritten(Written),
}

impl Partition {
    /// Appends a validated batch.
    ///
    /// The first poll of the returned future requests the append lock, and batches are proposed in
    /// the order of these requests. So a caller can pipeline appends with `FuturesOrdered`.
    pub async fn append(
        &self,
        batch: RecordBatch,
        acks: Acks,
        timeout: Duration,
    ) -> Result<Appended, AppendError> {
        let alone = || self.view().is_ok_and(|it| it.is_sole_voter());
        let acks = match acks {
            // There is no other replica. A batch that is not written yet would be lost with the
            // process.
            Acks::Leader if alone() => Acks::All,
            acks => acks,
        };
        self.append_with_timeout(None, batch, acks, timeout).await
    }

    /// Like [`Partition::append`] with [`Acks::All`], but only if this replica has led since
    /// `epoch`. Otherwise, it returns the same error as a replica that is not the leader.
    pub async fn append_in_epoch(
        &self,
        epoch: LeaderEpoch,
        batch: RecordBatch,
        timeout: Duration,
    ) -> Result<Appended, AppendError> {
        let requirement = Requirement::Epoch;
        let precondition = Some(Precondition { epoch, requirement });
        self.append_with_timeout(precondition, batch, Acks::All, timeout)
            .await
    }

    /// Like [`Partition::append_in_epoch`], but also fails unless the batch gets the offset `base`.
    /// The only writer of a partition can thus send a batch that depends on one in flight.
    pub async fn append_at(
        &self,
        (epoch, base): (LeaderEpoch, Offset),
        batch: RecordBatch,
        timeout: Duration,
    ) -> Result<Appended, AppendError> {
        let requirement = Requirement::Base(base);
        let precondition = Some(Precondition { epoch, requirement });
        self.append_with_timeout(precondition, batch, Acks::All, timeout)
            .await
    }

    async fn append_with_timeout(
        &self,
        precondition: Option<Precondition>,
        batch: RecordBatch,
        acks: Acks,
        timeout: Duration,
    ) -> Result<Appended, AppendError> {
        let deadline = Instant::now() + timeout;
        let partition = self.clone();
        let proposing = async move {
            partition
                .propose_batch(precondition, None, batch, acks, deadline)
                .await
        };
        let timed_out = |_| AppendError::TimedOut(timeout);
        let proposing = timeout_at(deadline, self.propose_independently(proposing.boxed()));
        let proposed = proposing.await.map_err(timed_out)??;
        self.acknowledge(proposed, acks, deadline)
            .await
            .map_err(timed_out)?
    }

    /// Waits until a proposed batch meets the condition of `acks`, or until `deadline`.
    pub(crate) async fn acknowledge(
        &self,
        proposed: ProposeOutcome,
        acks: Acks,
        deadline: Instant,
    ) -> Result<Result<Appended, AppendError>, Elapsed> {
        let (base, duplicate, append_time) = match proposed {
            ProposeOutcome::Unacknowledged => (Ok(None), false, None),
            ProposeOutcome::Proposed {
                outcome,
                duplicate,
                append_time,
            } => {
                let base = self.outcome_by(deadline, outcome).await?.map(Some);
                (
                    base.map_err(|it| self.proposal_error(it)),
                    duplicate,
                    append_time,
                )
            }
            ProposeOutcome::InLog { base, term } if acks == Acks::All => {
                let committing = timeout_at(deadline, self.wait_committed_in(term, base));
                (Box::pin(committing).await?.map(|()| Some(base)), true, None)
            }
            ProposeOutcome::InLog { base, .. } => (Ok(Some(base)), true, None),
        };
        if duplicate && base.is_ok() {
            self.inner().metrics.duplicates.inc();
        }
        Ok(base.map(|base| Appended {
            base_offset: base.filter(|_| acks != Acks::None),
            duplicate,
            append_time,
        }))
    }

    /// Nearly all outcomes arrive before the quorum is in doubt, and need only one timer.
    async fn outcome_by(
        &self,
        deadline: Instant,
        outcome: oneshot::Receiver<ProposalResult>,
    ) -> Result<ProposalResult, Elapsed> {
        let mut outcome = outcome.map(|it| it.unwrap_or(Err(ProposalFailure::Stopped)));
        let soon = deadline.min(Instant::now() + QUORUM_CHECK_INTERVAL);
        if let Ok(outcome) = timeout_at(soon, &mut outcome).await {
            return Ok(outcome);
        }
        let lost = self
            .quorum_lost()
            .map(|()| Err(ProposalFailure::Superseded));
        Ok(timeout_at(deadline, select(outcome, lost))
            .await?
            .factor_first()
            .0)
    }

    /// Proposes a batch. The caller may stop polling this future, for example because its client
    /// reads no responses. A future that is not polled must not hold the append lock, so a proposal
    /// that has to wait continues in its own task.
    pub(crate) async fn propose_independently<T: Send + 'static>(
        &self,
        mut proposing: BoxFuture<'static, Result<T, AppendError>>,
    ) -> Result<T, AppendError> {
        // A request with many batches would use up its task's budget, and each further batch would
        // need a task.
        if let Poll::Ready(outcome) = poll!(unconstrained(&mut proposing)) {
            return outcome;
        }
        let proposed = AbortOnDropHandle::new(tokio::spawn(proposing)).await;
        proposed.unwrap_or_else(|_| Err(self.proposal_error(ProposalFailure::Stopped)))
    }

    /// Checks the sequence of a batch, reserves space for it and proposes it, all under the append
    /// lock.
    pub(crate) async fn propose_batch(
        &self,
        precondition: Option<Precondition>,
        registered: Option<TransactionNumber>,
        batch: RecordBatch,
        acks: Acks,
        deadline: Instant,
    ) -> Result<ProposeOutcome, AppendError> {
        let batch_sequence = BatchSequence::of(&batch, registered)?;
        let epoch = precondition.as_ref().map(|it| it.epoch);
        let requirement = precondition.map(|it| it.requirement);
        let failures = &self.inner().failed_confirmations;
        let failures_before = failures.load(Ordering::Relaxed);
        let mut appends = self.inner().append_lock.lock().await;
        // A failed confirmation counts for all appends that waited behind it. Otherwise, they would
        // wait for a quorum one after another.
        let confirm_by = match failures.load(Ordering::Relaxed) == failures_before {
            true => deadline,
            false => Instant::now(),
        };
        // Record the rejection: this replica may be the leader when the producer's next batch
        // arrives.
        let leading = self.leading_in_epoch(epoch, confirm_by).await;
        let (raft_handle, term) = leading.map_err(|error| self.refuse(batch_sequence, error))?;
        if let Some(batch_sequence) = batch_sequence {
            let checked = self.check(batch_sequence, term);
            if checked.is_err() {
                // A producer can give up after such a verdict, so a deposed leader must give none.
                Box::pin(self.confirm_lease(&raft_handle, term, confirm_by)).await?;
            }
            match checked? {
                SequenceCheck::Next => {}
                SequenceCheck::Ended => {
                    let base = Offset::new(self.end_offset().get().saturating_sub(1));
                    return Ok(ProposeOutcome::InLog { base, term });
                }
                SequenceCheck::InLog(base) => return Ok(ProposeOutcome::InLog { base, term }),
                SequenceCheck::InFlight(pending_append) => {
                    return Ok(ProposeOutcome::Proposed {
                        outcome: pending_append.wait(acks != Acks::All),
                        duplicate: true,
                        append_time: None,
                    });
                }
            }
        }
        if matches!(&requirement, Some(Requirement::Unwritten(it)) if it.is_set()) {
            return Err(AppendError::KeyWritten(self.key()));
        }
        if self.awaits_eviction() {
            self.inner().rounds.send_held(&mut appends).await;
            Box::pin(self.wait_for_eviction(deadline)).await;
        }
        let bytes = batch.bytes().len() as u64;
        let reservation = match self.log().try_reserve(bytes) {
            Ok(Some(reservation)) => reservation,
            Ok(None) | Err(_) => {
                self.inner().rounds.send_held(&mut appends).await;
                let refuse = |error: AppendError| self.refuse(batch_sequence, error);
                let reserved = Box::pin(self.reserve_as_leader(bytes, deadline)).await;
                let reservation = reserved.map_err(refuse)?;
                // The lease has aged behind the new files of other partitions.
                let confirming = self.confirm_quorum(&raft_handle, deadline);
                confirming.await.map_err(refuse)?;
                reservation
            }
        };
        let (batch, append_time) = self.with_ordered_time(batch);
        let pending_append = match requirement {
            Some(Requirement::Base(base)) => PendingAppend::at(base),
            _ => PendingAppend::new(),
        };
        if let Some(batch_sequence) = batch_sequence {
            self.begin(batch_sequence, &pending_append)?;
        }
        let proposed = match acks {
            Acks::None => ProposeOutcome::Unacknowledged,
            acks => ProposeOutcome::Proposed {
                outcome: pending_append.wait(acks == Acks::Leader),
                duplicate: false,
                append_time,
            },
        };
        let checked = CheckedBatch {
            raft_handle,
            term,
            batch,
            pending_append,
            reservation,
        };
        // Coordinators and the controller combine their own changes, and have short timeouts.
        let may_wait = matches!(requirement, None | Some(Requirement::Unwritten(_)));
        self.submit(&mut appends, checked, may_wait).await;
        Ok(proposed)
    }

    /// Keeps the append times of this replica's later batches from falling below `time` or below
    /// each other.
    pub fn keep_append_times_from(&self, time: TimestampMs) {
        self.inner()
            .append_time
            .fetch_max(time.get().max(1), Ordering::Relaxed);
    }

    /// The caller holds the append lock, so the times have the order of the batches.
    fn with_ordered_time(&self, batch: RecordBatch) -> (RecordBatch, Option<TimestampMs>) {
        if !batch.header().timestamp_is_log_append() {
            return (batch, None);
        }
        let (time, latest) = (batch.header().max_timestamp, &self.inner().append_time);
        if latest.load(Ordering::Relaxed) == 0 {
            return (batch, Some(time));
        }
        match TimestampMs::new(latest.fetch_max(time.get(), Ordering::Relaxed)) {
            later if later > time => (batch.with_append_time(later), Some(later)),
            _ => (batch, Some(time)),
        }
    }

    /// Records that a batch was rejected, so that the producer's later batches are rejected too.
    pub(crate) fn refuse<E>(&self, batch_sequence: Option<BatchSequence>, error: E) -> E {
        if let Some(batch_sequence) = batch_sequence {
            let sequencer = &self.inner().replica.sequencer;
            sequencer.lock().refuse(batch_sequence, Instant::now());
        }
        error
    }

    /// Checks the sequence of a batch against the state of its producer in this term.
    fn check(
        &self,
        batch_sequence: BatchSequence,
        term: Term,
    ) -> Result<SequenceCheck<Arc<PendingAppend>>, AppendError> {
        let producer = batch_sequence.producer;
        let sequencer = &self.inner().replica.sequencer;
        let known = {
            let mut sequencer = sequencer.lock();
            sequencer.enter_term(term);
            sequencer.knows(producer)
        };
        if !known {
            // Do not hold the sequencer's lock here: the log may wait for the thread that reports
            // flushes, and that thread takes the same lock. The caller holds the append lock, so no
            // other task loads or evicts producers.
            let tail = self.log().producer_entry(producer);
            if tail.is_none() && !batch_sequence.is_marker() && !self.log().can_add_producer() {
                let full = AppendError::TooManyProducers(self.key());
                return Err(self.refuse(Some(batch_sequence), full));
            }
            sequencer.lock().load(producer, tail);
        }
        self.check_sequence(&mut sequencer.lock(), batch_sequence)
    }

    /// Adds a batch to those in flight, unless an earlier batch has failed since the check.
    fn begin(
        &self,
        batch_sequence: BatchSequence,
        pending_append: &Arc<PendingAppend>,
    ) -> Result<(), AppendError> {
        let mut sequencer = self.inner().replica.sequencer.lock();
        match self.check_sequence(&mut sequencer, batch_sequence)? {
            SequenceCheck::Next => {
                let number = sequencer.begin(batch_sequence, Arc::clone(pending_append));
                pending_append.set_sequencer_entry(batch_sequence.producer, number);
                Ok(())
            }
            // The append lock has been held since the check, so no other task can have added the
            // batch.
            SequenceCheck::InFlight(_) | SequenceCheck::InLog(_) | SequenceCheck::Ended => {
                Err(self.not_leader(None))
            }
        }
    }

    fn check_sequence(
        &self,
        sequencer: &mut Sequencer<Arc<PendingAppend>>,
        batch_sequence: BatchSequence,
    ) -> Result<SequenceCheck<Arc<PendingAppend>>, AppendError> {
        let (key, producer, given) = (self.key(), batch_sequence.producer, batch_sequence.first);
        let checked = sequencer.check(batch_sequence, Instant::now());
        checked.map_err(|refusal| match refusal {
            SequenceError::Fenced { current } => AppendError::Fenced {
                producer,
                given: batch_sequence.epoch,
                current,
            },
            SequenceError::EarlierBatchMissing { expected } => AppendError::EarlierBatchMissing {
                key,
                producer,
                given,
                expected,
            },
            SequenceError::OutOfOrder { expected } => AppendError::OutOfOrder {
                key,
                producer,
                given,
                expected,
            },
            SequenceError::NotInTransaction => AppendError::NotInTransaction { key, producer },
            SequenceError::DuplicateTooOld => AppendError::DuplicateTooOld {
                key,
                producer,
                given,
            },
        })
    }

    /// Like [`Self::reserve`], but gives up if the disk hangs and another replica can lead. The
    /// caller holds the append lock, which the transfer of the leadership needs.
    pub(crate) async fn reserve_as_leader(
        &self,
        bytes: u64,
        deadline: Instant,
    ) -> Result<Reservation, AppendError> {
        let (timing, lifecycle) = (&self.inner().network.timing, &self.inner().lifecycle);
        let hanging = async {
            while !timing.hangs_alone(|| lifecycle.members().clone()) {
                tokio::time::sleep(HANG_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = hanging => Err(self.not_leader(None)),
            reserved = self.reserve(bytes, deadline) => reserved,
        }
    }

    /// Reserves space for a batch. If a running checkpoint has to free space first, waits for it
    /// until the deadline.
    pub(crate) async fn reserve(
        &self,
        bytes: u64,
        deadline: Instant,
    ) -> Result<Reservation, AppendError> {
        loop {
            let timing = &self.inner().network.timing;
            match self.inner().replica.reserve(bytes, timing).await {
                Ok(reservation) => return Ok(reservation),
                Err(ReserveError::Busy) if Instant::now() + RESERVE_RETRY_INTERVAL < deadline => {
                    self.inner().metrics.append_backpressure.inc();
                    tokio::time::sleep(RESERVE_RETRY_INTERVAL).await;
                }
                Err(ReserveError::Failed(failure)) => return Err(failure.into()),
                Err(ReserveError::Damaged(damage)) => return Err(self.damage_error(damage)),
                Err(error) => {
                    if let ReserveError::DiskFull { .. } = error {
                        self.inner()
                            .metrics
                            .record_disk_full(&error, self.store(), self.tasks());
                    }
                    return Err(error.into());
                }
            }
        }
    }

    /// Waits until the record at `offset` is committed. The record was in the log while this
    /// replica was the leader of `term`.
    async fn wait_committed_in(&self, term: Term, offset: Offset) -> Result<(), AppendError> {
        let replica = &self.inner().replica;
        let mut mark = replica.watch_high_watermark();
        tokio::select! {
            biased;
            // This handle owns the sender, so the channel stays open.
            _ = mark.wait_for(|mark| *mark > offset) => {}
            () = self.quorum_lost() => return Err(self.proposal_error(ProposalFailure::Superseded)),
        }
        // A later leader changes the vote before it truncates the log. So if the vote is unchanged,
        // the record is still in the log.
        match replica.log.vote() {
            Some(vote) if vote.term == term => Ok(()),
            _ => Err(self.proposal_error(ProposalFailure::Superseded)),
        }
    }
}
