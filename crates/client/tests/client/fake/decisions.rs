//! The transactions that the fake broker coordinates. Each has its own epoch.

use super::{transactions::KNOWN_PRODUCER, *};

/// A group, a topic and a partition.
type OffsetKey = (String, String, u32);

/// The state of one transactional id.
#[derive(Default)]
pub struct Decisions {
    id: String,
    /// Whether each earlier epoch has committed. The length is the current epoch.
    committed: Vec<bool>,
    /// The epoch at which the newest producer began.
    first_epoch: usize,
    /// Whether the current transaction can only abort.
    is_expired: bool,
    pub offsets: BTreeMap<OffsetKey, u64>,
}

impl Decisions {
    pub fn check_write(&self, epoch: i32) -> Result<(), ErrorReason> {
        match (epoch as usize == self.committed.len(), self.is_expired) {
            (false, _) => Err(ErrorReason::ProducerFenced),
            (true, true) => Err(ErrorReason::TransactionAborted),
            (true, false) => Ok(()),
        }
    }

    /// Ends the current transaction, and returns the offsets that take effect.
    fn decide(&mut self, commit: bool) -> BTreeMap<OffsetKey, u64> {
        self.committed.push(commit);
        self.is_expired = false;
        self.offsets.retain(|_, _| commit);
        std::mem::take(&mut self.offsets)
    }
}

impl State {
    pub(super) fn decisions_of(&mut self, producer: i64) -> &mut Decisions {
        &mut self.decisions[(producer - KNOWN_PRODUCER) as usize]
    }

    pub(super) fn init_transactions(&mut self, id: String) -> TransactionalProducer {
        let known = self.decisions.iter().position(|it| it.id == id);
        let index = known.unwrap_or(self.decisions.len());
        if known.is_none() {
            self.decisions.push(Decisions {
                id: id.clone(),
                ..Decisions::default()
            });
        }
        let own = &mut self.decisions[index];
        own.decide(false);
        own.first_epoch = own.committed.len();
        TransactionalProducer {
            transactional_id: id,
            producer_id: KNOWN_PRODUCER + index as i64,
            producer_epoch: own.first_epoch as i32,
        }
    }

    pub(super) fn end_transaction(
        &mut self,
        producer: &TransactionalProducer,
        commit: bool,
    ) -> Result<(), ErrorReason> {
        let (own, epoch) = (
            self.decisions_of(producer.producer_id),
            producer.producer_epoch as usize,
        );
        match own.committed.get(epoch).copied() {
            _ if epoch < own.first_epoch => Err(ErrorReason::ProducerFenced),
            Some(decided) if decided == commit => Ok(()),
            Some(_) => Err(ErrorReason::InvalidTransactionState),
            None if commit && own.is_expired => Err(ErrorReason::TransactionAborted),
            None => {
                let offsets = own.decide(commit);
                self.offsets.extend(offsets);
                Ok(())
            }
        }
    }
}

impl Broker {
    /// Lets each current transaction reach its timeout.
    pub fn expire_transactions(&self) {
        for own in &mut self.state.lock().decisions {
            own.is_expired = true;
            own.offsets.clear();
        }
    }

    /// Delays the responses to commits and aborts, which take effect at once.
    pub fn delay_decisions(&self, delay: Duration) {
        self.state.lock().decision_delay = delay;
    }

    /// Returns the records of committed transactions in all partitions of a topic.
    pub fn committed_records(&self, topic: &str) -> Vec<Record> {
        let mut state = self.state.lock();
        let partitions = state.topics.get(topic).into_iter().flatten();
        let mut batches: Vec<_> = partitions.flat_map(|it| it.batches.clone()).collect();
        batches.retain(|batch| {
            let header = batch.header();
            assert!(header.is_transactional());
            let own = state.decisions_of(header.producer_id.get());
            own.committed.get(header.producer_epoch.get() as usize) == Some(&true)
        });
        let records = batches.iter().flat_map(|batch| batch.records().unwrap());
        records.map(Result::unwrap).collect()
    }
}
