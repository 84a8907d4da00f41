//! Visits every state that two producers of one transactional id can reach with two partitions.
//!
//! In each state, every request is sent with every identity that was ever issued. This includes all
//! repeated and late requests. Timeouts, reports of markers and reloads can occur at any time.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use quipu_coordinator::{
    Now, RequestId, StateMachine,
    transaction::{
        Accepted, Effects, Limits, MarkerOrder, Reply, Request, TransactionCoordinator,
        TransactionError, TransactionVersion,
    },
};
use quipu_model::{Decision, ProducerIdentity, TransactionNumber, TransactionalId, batch::Marker};

use crate::harness::*;

const MAX_PRODUCERS: u8 = 2;
const MAX_IDENTITIES: usize = 3;
const MAX_TRANSACTIONS: usize = 2;

/// `Err` names the broken promise.
type Check = Result<(), &'static str>;

fn ensure(holds: bool, violation: &'static str) -> Check {
    holds.then_some(()).ok_or(violation)
}

#[derive(Clone, Debug)]
enum Step {
    Send(Request),
    MarkersWritten(Marker),
    Timeout,
    Reload,
}

/// What the replies and markers have revealed about a transaction.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Transaction {
    producer: ProducerIdentity,
    registered: [bool; 2],
    /// The decision that the producer received.
    answer: Option<Decision>,
    marker: Option<Marker>,
    is_written: bool,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct World {
    id: TransactionalId,
    version: TransactionVersion,
    coordinator: TransactionCoordinator,
    log: CompactedLog,
    waiting: Option<Request>,
    /// The marker that the current coordinator is delivering.
    ordered: Option<Marker>,
    producers: u8,
    /// The producer that received each identity.
    owners: BTreeMap<ProducerIdentity, u8>,
    transactions: BTreeMap<TransactionNumber, Transaction>,
}

impl World {
    fn new(version: TransactionVersion, epoch: i16) -> Self {
        let (Harness { id, log, .. }, producer) = Harness::started(epoch);
        let mut world = Self {
            id,
            version,
            coordinator: TransactionCoordinator::default(),
            log,
            waiting: None,
            ordered: None,
            producers: 1,
            owners: [(producer, 1)].into(),
            transactions: BTreeMap::new(),
        };
        world.take(&Step::Reload).unwrap();
        world
    }

    fn steps(&self) -> Vec<Step> {
        let mut requests = vec![init(None), Request::Abort];
        for &producer in self.owners.keys() {
            requests.extend([
                init(Some(producer)),
                add(producer, &[0]),
                add(producer, &[1]),
            ]);
            requests.extend(
                [Decision::Commit, Decision::Abort]
                    .map(|decision| end(producer, decision, self.version)),
            );
            if self.version == TransactionVersion::V1 {
                requests.extend([verify(producer, 0), verify(producer, 1)]);
            }
        }
        let requests = requests
            .into_iter()
            .map(|it| Step::Send(with_spare_id(it, 2)));
        let markers = self.transactions.values().filter_map(|it| it.marker);
        requests
            .chain(markers.map(Step::MarkersWritten))
            .chain([Step::Timeout, Step::Reload])
            .collect()
    }

    fn take(&mut self, step: &Step) -> Check {
        // No time passes between timeouts, so that equal states compare equal.
        let (now, mut effects) = (at(Duration::ZERO), Effects::default());
        let coordinator = &mut self.coordinator;
        match step {
            Step::Send(request) => {
                coordinator.request(&self.id, request.clone(), RequestId(0), now, &mut effects)
            }
            Step::MarkersWritten(marker) => {
                self.transactions
                    .get_mut(&marker.number)
                    .unwrap()
                    .is_written = true;
                self.ordered.take_if(|ordered| ordered == marker);
                coordinator.markers_written(&self.id, *marker, now, &mut effects);
            }
            Step::Timeout => coordinator.tick(
                Now {
                    elapsed: TIMEOUT,
                    ..now
                },
                &mut effects,
            ),
            Step::Reload => {
                let limits = Limits {
                    waiting: 1,
                    ..Limits::default()
                };
                *coordinator = self.log.replay(TransactionCoordinator::new(limits));
                coordinator.on_loaded(now, Arc::default(), &mut effects);
                (self.waiting, self.ordered) = (None, None);
            }
        }
        self.log.append(&effects.records);
        match (step, &effects.replies[..]) {
            (Step::Send(request), []) => self.waiting = Some(request.clone()),
            (Step::Send(request), [(_, reply)]) => self.on_reply(request, *reply)?,
            (_, replies) => {
                for (_, reply) in replies {
                    let request = self.waiting.take().ok_or("a reply has no request")?;
                    self.on_reply(&request, *reply)?;
                }
            }
        }
        effects
            .notifications
            .iter()
            .try_for_each(|order| self.on_order(order))?;
        self.transactions.values().try_for_each(|it| {
            let decision = it.marker.map(|marker| marker.decision);
            ensure(
                it.answer.is_none() || it.answer == decision,
                "an answer differs from the marker",
            )
        })
    }

    fn on_reply(&mut self, request: &Request, reply: Reply) -> Check {
        let sender = match *request {
            Request::Init { current, .. } => current,
            Request::Add { producer, .. }
            | Request::Verify { producer, .. }
            | Request::End { producer, .. } => Some(producer),
            Request::Abort | Request::AwaitMarkers => return Ok(()),
        };
        let accepted = match reply {
            Ok(accepted) => accepted,
            Err(TransactionError::Aborted) => return self.on_answer(sender, Decision::Abort),
            Err(_) => return Ok(()),
        };
        self.on_identity(sender, accepted.producer)?;
        match request {
            Request::Add { partitions, .. } => {
                self.on_registered(sender, accepted, partitions[0].partition.get())
            }
            Request::Verify { partition, .. } => {
                self.on_registered(sender, accepted, partition.partition.get())
            }
            Request::End { decision, .. } => self.on_answer(sender, *decision),
            _ => ensure(
                self.is_all_written(),
                "a producer started before the markers",
            ),
        }
    }

    fn on_identity(&mut self, sender: Option<ProducerIdentity>, next: ProducerIdentity) -> Check {
        match sender {
            Some(sender) => ensure(
                self.owners[&sender] == self.producers,
                "a fenced producer succeeded",
            )?,
            None => self.producers += 1,
        }
        let owner = *self.owners.entry(next).or_insert(self.producers);
        ensure(owner == self.producers, "two producers share an identity")?;
        ensure(
            self.owners.keys().all(|it| *it <= next),
            "an epoch went back",
        )?;
        ensure(next.epoch.get() <= LAST_EPOCH, "no epoch is left to fence")
    }

    fn on_registered(
        &mut self,
        sender: Option<ProducerIdentity>,
        Accepted { producer, number }: Accepted,
        partition: u32,
    ) -> Check {
        for (_, other) in self.transactions.iter().filter(|(it, _)| **it != number) {
            ensure(other.is_written, "two transactions overlap")?;
            let marker = other.marker.unwrap();
            ensure(
                marker.number < number && marker.producer <= producer,
                "an earlier marker voids a transaction",
            )?;
        }
        let transaction = self.transactions.entry(number).or_insert(Transaction {
            producer,
            registered: [false; 2],
            answer: None,
            marker: None,
            is_written: false,
        });
        transaction.registered[partition as usize] = true;
        ensure(
            sender == Some(transaction.producer),
            "another epoch joined a transaction",
        )?;
        ensure(
            transaction.marker.is_none(),
            "a partition joined after the decision",
        )
    }

    /// The answer refers to the last transaction of the sender's epoch.
    fn on_answer(&mut self, sender: Option<ProducerIdentity>, decision: Decision) -> Check {
        match self
            .transactions
            .values_mut()
            .rfind(|it| Some(it.producer) == sender)
        {
            Some(it) => ensure(
                *it.answer.get_or_insert(decision) == decision,
                "an answer changed",
            ),
            None => ensure(
                decision == Decision::Abort,
                "an empty transaction committed",
            ),
        }
    }

    fn on_order(&mut self, order: &MarkerOrder) -> Check {
        let marker = *self.ordered.insert(order.marker);
        let it = self
            .transactions
            .get_mut(&marker.number)
            .ok_or("a marker has no transaction")?;
        let reached = [0, 1].map(|partition| order.participants.contains(&key(partition)));
        ensure(
            reached == it.registered,
            "a marker has the wrong partitions",
        )?;
        ensure(
            *it.marker.get_or_insert(marker) == marker,
            "a marker changed",
        )?;
        ensure(
            marker.producer.id == it.producer.id,
            "a marker has another producer id",
        )?;
        let is_requested = it.answer.is_some();
        ensure(
            is_requested || marker.decision == Decision::Abort,
            "a commit was not requested",
        )?;
        let keeps_epoch = is_requested && self.version == TransactionVersion::V1;
        ensure(
            keeps_epoch || marker.producer > it.producer,
            "a marker does not fence late batches",
        )
    }

    fn is_all_written(&self) -> bool {
        self.transactions.values().all(|it| it.is_written)
    }

    /// Checks that everything ends without further requests.
    fn settle(mut self) -> Check {
        self.take(&Step::Timeout)?;
        if let Some(marker) = self.ordered {
            self.take(&Step::MarkersWritten(marker))?;
        }
        ensure(self.waiting.is_none(), "a request has no reply")?;
        ensure(self.is_all_written(), "a transaction hangs")
    }

    fn is_within_bounds(&self) -> bool {
        self.producers <= MAX_PRODUCERS
            && self.owners.len() <= MAX_IDENTITIES
            && self.transactions.len() <= MAX_TRANSACTIONS
    }
}

/// Searches breadth first, so a violation is reported with its shortest history.
fn search(version: TransactionVersion, first_epoch: i16) {
    let start = World::new(version, first_epoch);
    let mut seen = HashSet::from([start.clone()]);
    let mut queue = VecDeque::from([(start, Vec::new())]);
    while let Some((world, history)) = queue.pop_front() {
        for step in world.steps() {
            let mut next = world.clone();
            assert_eq!(next.take(&step), Ok(()), "{step:?} after {history:?}");
            if next != world && next.is_within_bounds() && seen.insert(next.clone()) {
                queue.push_back((next, [&history[..], &[step]].concat()));
            }
        }
        assert_eq!(world.settle(), Ok(()), "after {history:?}");
    }
    println!(
        "{version:?} from epoch {first_epoch}: {} states",
        seen.len()
    );
    assert!(seen.len() > 1000, "the search has ended early");
}

#[test]
fn version_1() {
    search(TransactionVersion::V1, 0);
}

#[test]
fn version_2() {
    search(TransactionVersion::V2, 0);
}

#[test]
fn version_2_across_a_new_producer_id() {
    search(TransactionVersion::V2, LAST_EPOCH - 1);
}
