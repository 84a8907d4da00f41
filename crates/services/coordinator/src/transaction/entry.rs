//! The state of one transactional id, and the rules for its requests.

use std::{collections::BTreeSet, time::Duration};

use quipu_model::{
    Decision, PartitionKey, ProducerEpoch, ProducerId, ProducerIdentity, TimestampMs,
    TransactionNumber, TransactionalId, batch::Marker,
};

use super::request::{TransactionError, TransactionState, TransactionVersion, TransactionView};

/// No producer receives this epoch, so the coordinator can always fence the current one.
const FENCING_EPOCH: i16 = i16::MAX;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Entry {
    pub(super) producer: ProducerIdentity,
    /// The identity that the same producer had before, until it uses the new one.
    pub(super) previous: Option<(ProducerIdentity, Bump)>,
    pub(super) timeout: Duration,
    pub(super) number: TransactionNumber,
    pub(super) phase: Phase,
    /// Empty exactly if the phase is idle.
    pub(super) participants: BTreeSet<PartitionKey>,
    /// When the transaction began, or else when the id was last used.
    pub(super) since: TimestampMs,
}

/// The producer ids that a forced recovery skips. The records that only lost nodes had can have
/// reserved fewer.
pub const RECOVERY_GAP: i64 = 1 << 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// Has the decision of the producer's last transaction.
    Idle(Option<Decision>),
    Ongoing,
    Ending(Marker),
}

/// The reason for a new epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Bump {
    Requested,
    /// The producer ended a transaction of version 2.
    Ended,
    /// The coordinator aborted a transaction.
    Forced,
}

impl Entry {
    pub(super) fn new(id: ProducerId, timeout: Duration, now: TimestampMs) -> Self {
        Self {
            producer: ProducerIdentity {
                id,
                epoch: ProducerEpoch::new(0),
            },
            previous: None,
            timeout,
            number: TransactionNumber::default(),
            phase: Phase::Idle(None),
            participants: BTreeSet::new(),
            since: now,
        }
    }

    /// Starts a new epoch. If a transaction is open, aborts it and returns `StillEnding`.
    pub(super) fn init(
        &mut self,
        timeout: Duration,
        current: Option<ProducerIdentity>,
        spare_id: Option<ProducerId>,
    ) -> Result<(), TransactionError> {
        let missed = match current {
            Some(current) => self
                .missed_bump(current)
                .map_err(|_| TransactionError::Fenced)?,
            None => None,
        };
        self.check_spare_id(spare_id)?;
        if let Phase::Ending(_) = self.phase {
            return Err(TransactionError::StillEnding);
        }
        if missed.is_none() {
            self.bump(current.map(|_| Bump::Requested));
            if self.phase == Phase::Ongoing {
                self.decide(Decision::Abort);
                return Err(TransactionError::StillEnding);
            }
            self.phase = Phase::Idle(None);
        }
        self.replace_exhausted_id(spare_id);
        // After a forced recovery, partitions can know later epochs and numbers of the old id.
        if let Some(id) = spare_id.filter(|it| it.get() - self.producer.id.get() > RECOVERY_GAP) {
            self.producer = ProducerIdentity {
                id,
                epoch: ProducerEpoch::new(0),
            };
        }
        self.timeout = timeout;
        Ok(())
    }

    pub(super) fn add(
        &mut self,
        producer: ProducerIdentity,
        partitions: &[PartitionKey],
        now: TimestampMs,
    ) -> Result<(), TransactionError> {
        self.check_current(producer)?;
        match self.phase {
            Phase::Ending(_) => return Err(TransactionError::StillEnding),
            Phase::Idle(_) if !partitions.is_empty() => {
                self.phase = Phase::Ongoing;
                self.number = TransactionNumber::new(self.number.get() + 1);
                self.previous = None;
                self.since = now;
            }
            Phase::Idle(_) | Phase::Ongoing => {}
        }
        self.participants.extend(partitions);
        Ok(())
    }

    pub(super) fn verify(
        &self,
        producer: ProducerIdentity,
        partition: PartitionKey,
    ) -> Result<(), TransactionError> {
        self.check_current(producer)?;
        match self.phase == Phase::Ongoing && self.participants.contains(&partition) {
            true => Ok(()),
            false => Err(TransactionError::NotRegistered),
        }
    }

    pub(super) fn end(
        &mut self,
        producer: ProducerIdentity,
        decision: Decision,
        version: TransactionVersion,
        spare_id: Option<ProducerId>,
    ) -> Result<(), TransactionError> {
        use TransactionVersion::{V1, V2};

        let missed = self.missed_bump(producer)?;
        if version == V2 {
            self.check_spare_id(spare_id)?;
        }
        match (missed, version, self.phase, decision) {
            (None, V1, Phase::Ongoing, _) => self.decide(decision),
            (None, V2, Phase::Ongoing, _) => {
                self.bump(Some(Bump::Ended));
                self.decide(decision);
            }
            // The records of this transaction may still be on their way. A commit would omit them,
            // and an abort must fence them.
            (None, V2, _, Decision::Commit) | (None, V1, Phase::Idle(None), _) => {
                return Err(TransactionError::NotOpen);
            }
            (None, V2, Phase::Ending(_), Decision::Abort) => {
                return Err(TransactionError::StillEnding);
            }
            (None, V2, Phase::Idle(_), Decision::Abort) => {
                self.bump(Some(Bump::Ended));
                self.phase = Phase::Idle(Some(decision));
            }
            // The producer repeats its request, or accepts the coordinator's abort.
            (None, V1, ..) | (Some(Bump::Ended), ..) | (Some(Bump::Forced), V2, ..)
                if self.decision() == Some(decision) => {}
            (None, V1, ..) | (Some(Bump::Ended), .., Decision::Abort) => {
                return Err(TransactionError::AlreadyDecided);
            }
            (Some(Bump::Ended | Bump::Forced), ..) => return Err(TransactionError::Aborted),
            (Some(Bump::Requested), ..) => return Err(TransactionError::Fenced),
        }
        self.replace_exhausted_id(spare_id);
        Ok(())
    }

    /// Aborts the open transaction without its producer.
    pub(super) fn force_abort(&mut self) -> Result<(), TransactionError> {
        if self.phase != Phase::Ongoing {
            return Err(TransactionError::NotOpen);
        }
        self.bump(Some(Bump::Forced));
        self.decide(Decision::Abort);
        Ok(())
    }

    /// Returns the decision of the current or last transaction.
    pub(super) fn decision(&self) -> Option<Decision> {
        match self.phase {
            Phase::Idle(decision) => decision,
            Phase::Ongoing => None,
            Phase::Ending(marker) => Some(marker.decision),
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        matches!(self.phase, Phase::Idle(_))
    }

    pub(super) fn view(&self, id: &TransactionalId) -> TransactionView {
        TransactionView {
            id: id.clone(),
            producer: match self.phase {
                // The partitions know this producer id, even if it has just been replaced.
                Phase::Ending(marker) => marker.producer,
                Phase::Idle(_) | Phase::Ongoing => self.producer,
            },
            state: match self.phase {
                Phase::Idle(None) => TransactionState::Empty,
                Phase::Idle(Some(decision)) => TransactionState::Ended(decision),
                Phase::Ongoing => TransactionState::Ongoing,
                Phase::Ending(marker) => TransactionState::Ending(marker.decision),
            },
            timeout: self.timeout,
            started_at: (!self.is_idle()).then_some(self.since),
        }
    }

    /// Returns `None` for the current identity, and the reason for the bump for the previous one.
    fn missed_bump(&self, producer: ProducerIdentity) -> Result<Option<Bump>, TransactionError> {
        match self.previous {
            _ if producer == self.producer && producer.epoch.get() < FENCING_EPOCH => Ok(None),
            Some((previous, bump)) if previous == producer => Ok(Some(bump)),
            _ if producer.id == self.producer.id => Err(TransactionError::Fenced),
            _ => Err(TransactionError::UnknownId),
        }
    }

    fn check_current(&self, producer: ProducerIdentity) -> Result<(), TransactionError> {
        match self.missed_bump(producer)? {
            None => Ok(()),
            Some(Bump::Forced) => Err(TransactionError::Aborted),
            Some(Bump::Requested | Bump::Ended) => Err(TransactionError::Fenced),
        }
    }

    /// Increases the epoch. Without a reason, the new epoch belongs to another producer.
    fn bump(&mut self, reason: Option<Bump>) {
        self.previous = reason.map(|reason| (self.producer, reason));
        self.producer.epoch = ProducerEpoch::new(self.producer.epoch.get().saturating_add(1));
    }

    fn decide(&mut self, decision: Decision) {
        self.phase = Phase::Ending(Marker {
            producer: self.producer,
            number: self.number,
            decision,
        });
    }

    fn check_spare_id(&self, spare_id: Option<ProducerId>) -> Result<(), TransactionError> {
        match self.producer.epoch.get() >= FENCING_EPOCH - 1 && spare_id.is_none() {
            true => Err(TransactionError::NeedsProducerId),
            false => Ok(()),
        }
    }

    fn replace_exhausted_id(&mut self, spare_id: Option<ProducerId>) {
        if let (FENCING_EPOCH, Some(id)) = (self.producer.epoch.get(), spare_id) {
            self.producer = ProducerIdentity {
                id,
                epoch: ProducerEpoch::new(0),
            };
        }
    }
}
