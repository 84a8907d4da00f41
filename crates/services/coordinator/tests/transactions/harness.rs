//! Drives a transaction coordinator as the runtime does.

use std::{sync::Arc, time::Duration};

use quipu_coordinator::{
    Now, RequestId, StateMachine, StoredRecord,
    transaction::{
        Effects, Limits, MarkerOrder, Reply, Request, TransactionCoordinator, TransactionError,
        TransactionState, TransactionVersion,
    },
};
use quipu_model::{
    Decision, PartitionId, PartitionKey, ProducerEpoch, ProducerId, ProducerIdentity, TimestampMs,
    TopicId, TransactionalId,
};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The highest epoch that a producer receives.
pub(crate) const LAST_EPOCH: i16 = i16::MAX - 1;

pub(crate) fn at(elapsed: Duration) -> Now {
    Now {
        elapsed,
        wall: TimestampMs::new(elapsed.as_millis() as i64),
        confirmed: true,
    }
}

pub(crate) fn key(partition: u32) -> PartitionKey {
    PartitionKey {
        topic: TopicId::from_bytes([1; 16]),
        partition: PartitionId::new(partition),
    }
}

pub(crate) fn identity(id: i64, epoch: i16) -> ProducerIdentity {
    ProducerIdentity {
        id: ProducerId::new(id),
        epoch: ProducerEpoch::new(epoch),
    }
}

pub(crate) fn init(current: Option<ProducerIdentity>) -> Request {
    Request::Init {
        timeout: TIMEOUT,
        current,
        spare_id: None,
    }
}

pub(crate) fn add(producer: ProducerIdentity, partitions: &[u32]) -> Request {
    let partitions = partitions.iter().copied().map(key).collect();
    Request::Add {
        producer,
        partitions,
    }
}

pub(crate) fn verify(producer: ProducerIdentity, partition: u32) -> Request {
    let partition = key(partition);
    Request::Verify {
        producer,
        partition,
    }
}

pub(crate) fn end(
    producer: ProducerIdentity,
    decision: Decision,
    version: TransactionVersion,
) -> Request {
    Request::End {
        producer,
        decision,
        version,
        spare_id: None,
    }
}

pub(crate) fn with_spare_id(mut request: Request, id: i64) -> Request {
    if let Request::Init { spare_id, .. } | Request::End { spare_id, .. } = &mut request {
        *spare_id = Some(ProducerId::new(id));
    }
    request
}

/// A partition that keeps only the newest record of each key.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct CompactedLog(Vec<(Vec<u8>, Option<Vec<u8>>)>);

impl CompactedLog {
    pub(crate) fn append(&mut self, records: &[impl StoredRecord]) {
        for (key, value) in records.iter().map(StoredRecord::encode) {
            self.0.retain(|(other, _)| *other != key);
            self.0.push((key, value));
        }
    }

    pub(crate) fn replay<S: StateMachine>(&self, mut state_machine: S) -> S {
        for (key, value) in &self.0 {
            let record = S::Record::decode(Some(key), value.as_deref());
            state_machine.replay(record.unwrap().unwrap());
        }
        state_machine
    }
}

#[derive(Clone)]
pub(crate) struct Harness {
    coordinator: TransactionCoordinator,
    limits: Limits,
    last_producer_id: i64,
    /// The id to which requests are sent.
    pub(crate) id: TransactionalId,
    pub(crate) log: CompactedLog,
    pub(crate) now: Now,
    /// The markers that are not written yet.
    pub(crate) orders: Vec<MarkerOrder>,
}

/// Returns the identities in the replies of an event.
pub(crate) fn replies(effects: &Effects) -> Vec<Result<ProducerIdentity, TransactionError>> {
    let producer = |(_, reply): &(_, Reply)| reply.map(|accepted| accepted.producer);
    effects.replies.iter().map(producer).collect()
}

impl Harness {
    pub(crate) fn new(limits: Limits) -> Self {
        let mut harness = Self {
            coordinator: TransactionCoordinator::new(limits),
            limits,
            last_producer_id: 0,
            id: TransactionalId::new("a").unwrap(),
            log: CompactedLog::default(),
            now: at(Duration::ZERO),
            orders: Vec::new(),
        };
        harness.reload();
        harness
    }

    /// Starts producer 1 in an epoch.
    pub(crate) fn started(epoch: i16) -> (Self, ProducerIdentity) {
        let mut harness = Self::new(Limits::default());
        for epoch in 0..=epoch {
            assert_eq!(harness.ask(init(None)), Ok(identity(1, epoch)));
        }
        (harness, identity(1, epoch))
    }

    /// Starts producer 1 in an epoch, and begins a transaction in partition 0.
    pub(crate) fn ongoing(epoch: i16) -> (Self, ProducerIdentity) {
        let (mut harness, producer) = Self::started(epoch);
        harness.ask(add(producer, &[0])).unwrap();
        (harness, producer)
    }

    pub(crate) fn select(&mut self, id: &str) -> &mut Self {
        self.id = TransactionalId::new(id).unwrap();
        self
    }

    fn event(
        &mut self,
        event: impl FnOnce(&mut TransactionCoordinator, Now, &mut Effects),
    ) -> Effects {
        let mut effects = Effects::default();
        event(&mut self.coordinator, self.now, &mut effects);
        self.log.append(&effects.records);
        self.orders.extend_from_slice(&effects.notifications);
        effects
    }

    /// Sends a request, with a new producer id if it needs one. Returns `None` if it waits.
    pub(crate) fn send(
        &mut self,
        request: Request,
    ) -> Option<Result<ProducerIdentity, TransactionError>> {
        let (id, sent) = (self.id.clone(), request.clone());
        let effects =
            self.event(|it, now, effects| it.request(&id, sent, RequestId(0), now, effects));
        match replies(&effects).pop() {
            Some(Err(TransactionError::NeedsProducerId)) => {
                self.last_producer_id += 1;
                self.send(with_spare_id(request, self.last_producer_id))
            }
            reply => reply,
        }
    }

    #[track_caller]
    pub(crate) fn ask(&mut self, request: Request) -> Result<ProducerIdentity, TransactionError> {
        self.send(request).expect("the request must not wait")
    }

    pub(crate) fn write_markers(&mut self) -> Effects {
        let MarkerOrder { id, marker, .. } = self.orders.remove(0);
        self.event(|it, now, effects| it.markers_written(&id, marker, now, effects))
    }

    /// Lets time pass, and ticks only if the coordinator asks for it.
    pub(crate) fn advance(&mut self, time: Duration) -> Effects {
        self.now = Now {
            confirmed: self.now.confirmed,
            ..at(self.now.elapsed + time)
        };
        let mut all = Effects::default();
        while self
            .coordinator
            .next_deadline()
            .is_some_and(|due| due <= self.now.elapsed)
        {
            let effects = self.event(TransactionCoordinator::tick);
            all.records.extend(effects.records);
            all.replies.extend(effects.replies);
        }
        all
    }

    pub(crate) fn reload(&mut self) {
        self.coordinator = self.log.replay(TransactionCoordinator::new(self.limits));
        self.orders.clear();
        self.event(|it, now, effects| it.on_loaded(now, Arc::default(), effects));
    }

    pub(crate) fn state(&self) -> TransactionState {
        self.coordinator.describe(&self.id).unwrap().0.state
    }

    pub(crate) fn ids(&self) -> Vec<String> {
        self.coordinator
            .list()
            .map(|it| it.id.to_string())
            .collect()
    }
}
