//! The observations of transactional producers and their readers.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use quipu_coordinator::transaction::TransactionError;
use quipu_model::{
    Decision, NodeId, Offset, PartitionId, PartitionKey, ProducerId, ProducerIdentity, TopicId,
    TransactionNumber, TransactionalId,
};

/// The fictitious topic that the applications copy.
pub(super) const INPUT_TOPIC: TopicId = TopicId::from_bytes([14; 16]);

/// The successive producers of one transactional id. They copy one input partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Application(u32);

impl Application {
    /// This application starts with a producer id that has few epochs left.
    pub(super) const LONG_RUNNING: Self = Self(0);

    pub(super) fn all() -> impl ExactSizeIterator<Item = Self> {
        (0..3).map(Self)
    }

    pub(super) fn id(self) -> TransactionalId {
        TransactionalId::new(&format!("application-{}", self.0)).expect("the id is short")
    }

    pub(super) fn input(self) -> PartitionKey {
        PartitionKey {
            topic: INPUT_TOPIC,
            partition: PartitionId::new(self.0),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// Each record contains the index of its transaction.
    pub(crate) transactions: Vec<Transaction>,
    pub(crate) logs: BTreeMap<PartitionKey, Log>,
    /// The committed input offsets at the end of the run.
    pub(crate) final_offsets: BTreeMap<Application, Offset>,
    /// The newest identity that a producer has received when it started.
    pub(super) initialized: BTreeMap<Application, ProducerIdentity>,
    last_producer_id: i64,
}

impl History {
    pub(super) fn log(&mut self, key: PartitionKey) -> &mut Log {
        self.logs.entry(key).or_default()
    }

    /// Returns whether a producer has requested a commit after its successor had started.
    pub(super) fn is_zombie(&self, producer: ProducerIdentity) -> bool {
        self.transactions
            .iter()
            .any(|it| it.producer == producer && it.is_fenced)
    }

    pub(super) fn next_producer_id(&mut self) -> ProducerId {
        self.last_producer_id += 1;
        ProducerId::new(self.last_producer_id)
    }
}

#[derive(Debug)]
pub(crate) struct Transaction {
    pub(crate) application: Application,
    pub(crate) producer: ProducerIdentity,
    /// The copied offsets, if any.
    pub(crate) inputs: Option<Range<Offset>>,
    /// The number that the first registration has returned.
    pub(crate) number: Option<TransactionNumber>,
    pub(crate) requested_commit: bool,
    /// Whether a successor had started before the producer requested the commit.
    pub(crate) is_fenced: bool,
    /// The distinct answers to all copies of the requests that end the transaction.
    pub(crate) answers: Vec<Result<Decision, TransactionError>>,
    /// Whether a reader has received one of its records.
    pub(crate) was_read: bool,
}

impl Transaction {
    pub(crate) fn was_answered(&self, decision: Decision) -> bool {
        self.answers.contains(&Ok(decision))
    }

    pub(crate) fn is_committed(&self) -> bool {
        self.was_read || self.was_answered(Decision::Commit)
    }
}

/// The observations of one partition. Each batch has one record.
#[derive(Debug, Default)]
pub(crate) struct Log {
    pub(crate) is_compacted: bool,
    pub(crate) acknowledged: BTreeMap<Offset, SentRecord>,
    /// The records in the responses to readers, including aborted ones.
    pub(crate) stored: BTreeMap<Offset, StoredRecord>,
    pub(crate) markers: BTreeMap<(ProducerId, TransactionNumber), Offset>,
    /// The offsets that a reader has passed on a node without receiving a record.
    pub(crate) skipped: BTreeSet<(Offset, NodeId)>,
    pub(crate) read_up_to: Offset,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct SentRecord {
    pub(crate) transaction: usize,
    pub(crate) key: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct StoredRecord {
    pub(crate) transaction: usize,
    /// The offset of the abort marker according to the list of aborted transactions.
    pub(crate) aborted_at: Option<Offset>,
    /// A replica has considered the record stable while it knew of no commit from this offset on.
    pub(crate) stable_at: Offset,
}
