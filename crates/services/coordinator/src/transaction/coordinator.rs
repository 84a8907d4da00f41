//! The transactional ids of one partition: their records, timers, limits and waiting requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::Duration,
};

use quipu_model::budget::Places;
use quipu_model::{PartitionKey, TransactionalId, batch::Marker};

use super::{
    entry::{Bump, Entry, Phase},
    records::TransactionRecord,
    request::{
        Accepted, MAX_TRANSACTION_TIMEOUT, MarkerOrder, Reply, Request, TransactionError,
        TransactionView,
    },
};
use crate::{Now, RequestId, StateMachine, TopicsView, counts::resized};

/// The effects of an event.
pub type Effects = crate::Effects<TransactionRecord, Reply, MarkerOrder>;

/// The maximum time for which a request waits for the markers of the previous transaction.
const MARKER_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before the end of a transaction is stored. The next transaction usually replaces the
/// record first. Until then, a new coordinator only repeats markers that have no effect.
const IDLE_RECORD_DELAY: Duration = Duration::from_secs(1);
/// The time after which an unused id expires. It is Kafka's default.
const ID_EXPIRY: Duration = Duration::from_hours(7 * 24);
/// The time after which a new id can replace an unused one, if the coordinator is full.
const MIN_ID_RETENTION: Duration = Duration::from_hours(1);
const EXPIRY_INTERVAL: Duration = Duration::from_mins(10);
/// Limits the size of a batch, because the records of an event are stored together.
const MAX_RECORDS_PER_TICK: usize = 256;

/// The limits of one coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Limits {
    pub ids: usize,
    /// The number of partitions in one transaction.
    pub participants: usize,
    /// The number of partitions in all open transactions.
    pub total_participants: usize,
    /// The number of waiting requests. A request with several partitions counts once for each.
    pub waiting: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            ids: 10_000,
            participants: 10_000,
            total_participants: 200_000,
            waiting: 20_000,
        }
    }
}

/// The state machine of one partition of `__transaction_state`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct TransactionCoordinator {
    limits: Limits,
    entries: BTreeMap<TransactionalId, Entry>,
    participants: usize,
    /// An id has at most one timer. Its phase determines what happens at the deadline.
    timers: BTreeMap<TransactionalId, Duration>,
    deadlines: BTreeSet<(Duration, TransactionalId)>,
    /// The requests that wait for markers, in the order of their arrival.
    waiting: BTreeMap<TransactionalId, Vec<(RequestId, Request)>>,
    waiting_weight: usize,
    next_expiry: Duration,
}

impl TransactionCoordinator {
    /// Creates a coordinator without state.
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            ..Self::default()
        }
    }

    /// Handles a request. If it depends on the markers of the previous transaction, the reply
    /// follows when they are written, or after at most five seconds.
    pub fn request(
        &mut self,
        id: &TransactionalId,
        request: Request,
        request_id: RequestId,
        now: Now,
        effects: &mut Effects,
    ) {
        let reply = self.apply(id, &request, now, effects);
        let waiting_weight = self.waiting_weight + weight(&request);
        if reply != Err(TransactionError::StillEnding) || waiting_weight > self.limits.waiting {
            return effects.reply(request_id, reply);
        }
        self.waiting_weight = waiting_weight;
        self.waiting
            .entry(id.clone())
            .or_default()
            .push((request_id, request));
        if !self.timers.contains_key(id) {
            self.set_timer(id, Some(now.elapsed + MARKER_WAIT_TIMEOUT));
        }
    }

    /// Completes a transaction after all participants have its marker. Ignores a repeated report.
    pub fn markers_written(
        &mut self,
        id: &TransactionalId,
        marker: Marker,
        now: Now,
        effects: &mut Effects,
    ) {
        let Some(entry) = self
            .entries
            .get_mut(id)
            .filter(|entry| entry.phase == Phase::Ending(marker))
        else {
            return;
        };
        entry.phase = Phase::Idle(Some(marker.decision));
        entry.since = now.wall;
        let participants = mem::take(&mut entry.participants).len();
        self.participants = resized(self.participants, 0, participants);
        self.set_timer(id, Some(now.elapsed + IDLE_RECORD_DELAY));
        for (request_id, request) in self.take_waiting(id) {
            self.request(id, request, request_id, now, effects);
        }
    }

    /// Returns an id with the partitions of its transaction.
    pub fn describe(&self, id: &TransactionalId) -> Option<(TransactionView, Vec<PartitionKey>)> {
        let entry = self.entries.get(id)?;
        Some((entry.view(id), entry.participants.iter().copied().collect()))
    }

    /// Returns the places for ids, unless this one has its place. An id that a new one can replace
    /// takes none.
    pub fn places_for_new(&self, id: &TransactionalId, now: Now) -> Option<Places> {
        (!self.entries.contains_key(id)).then(|| Places {
            used: self.entries.len() - self.unused(MIN_ID_RETENTION, now).count(),
            total: self.limits.ids,
        })
    }

    /// Returns all ids in ascending order.
    pub fn list(&self) -> impl Iterator<Item = TransactionView> {
        self.entries.iter().map(|(id, entry)| entry.view(id))
    }

    fn apply(
        &mut self,
        id: &TransactionalId,
        request: &Request,
        now: Now,
        effects: &mut Effects,
    ) -> Reply {
        self.check_limits(id, request)?;
        let Some(entry) = self.entries.get_mut(id) else {
            return self.create(id, request, now, effects);
        };
        let (identity, timeout, phase) = (entry.producer, entry.timeout, entry.phase);
        let participants = entry.participants.len();
        let result = match *request {
            Request::Init {
                timeout,
                current,
                spare_id,
            } => entry.init(timeout, current, spare_id),
            Request::Add {
                producer,
                ref partitions,
            } => entry.add(producer, partitions, now.wall),
            Request::Verify {
                producer,
                partition,
            } => entry.verify(producer, partition),
            Request::End {
                producer,
                decision,
                version,
                spare_id,
            } => entry.end(producer, decision, version, spare_id),
            Request::Abort => entry.force_abort(),
            Request::AwaitMarkers if matches!(phase, Phase::Ending(_)) => {
                Err(TransactionError::StillEnding)
            }
            Request::AwaitMarkers => Ok(()),
        };
        let added = entry.participants.len() - participants;
        self.participants += added;
        if added > 0 || (identity, timeout, phase) != (entry.producer, entry.timeout, entry.phase) {
            if entry.is_idle() {
                entry.since = now.wall;
            }
            // One event can resume thousands of requests, and each record has all participants.
            effects.records.pop_if(|record| record.id == *id);
            effects
                .records
                .push(TransactionRecord::new(id, Some(entry)));
        }
        let reply = result.map(|()| accepted(entry));
        if entry.phase != phase {
            self.enter_phase(id, now, effects);
        }
        reply
    }

    fn check_limits(
        &self,
        id: &TransactionalId,
        request: &Request,
    ) -> Result<(), TransactionError> {
        match request {
            Request::Init { timeout, .. }
                if timeout.is_zero() || *timeout > MAX_TRANSACTION_TIMEOUT =>
            {
                Err(TransactionError::InvalidTimeout)
            }
            Request::Add { partitions, .. } => {
                let open = self
                    .entries
                    .get(id)
                    .filter(|entry| entry.phase == Phase::Ongoing);
                let is_new = |key: &&PartitionKey| {
                    open.is_none_or(|entry| !entry.participants.contains(key))
                };
                let added = partitions.iter().filter(is_new).count();
                if open.map_or(0, |entry| entry.participants.len()) + added
                    > self.limits.participants
                {
                    return Err(TransactionError::TooManyPartitions(
                        self.limits.participants,
                    ));
                }
                match self.participants + added > self.limits.total_participants {
                    true => Err(TransactionError::CoordinatorFull),
                    false => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }

    fn create(
        &mut self,
        id: &TransactionalId,
        request: &Request,
        now: Now,
        effects: &mut Effects,
    ) -> Reply {
        let Request::Init {
            timeout,
            current,
            spare_id,
        } = *request
        else {
            return Err(TransactionError::UnknownId);
        };
        if self.entries.len() >= self.limits.ids {
            let oldest = self
                .unused(MIN_ID_RETENTION, now)
                .min_by_key(|(_, entry)| entry.since);
            let oldest = oldest.ok_or(TransactionError::CoordinatorFull)?.0.clone();
            self.remove(&oldest, effects);
        }
        let mut entry = Entry::new(
            spare_id.ok_or(TransactionError::NeedsProducerId)?,
            timeout,
            now.wall,
        );
        // A producer whose id has expired must be able to repeat this request.
        entry.previous = current.map(|current| (current, Bump::Requested));
        effects
            .records
            .push(TransactionRecord::new(id, Some(&entry)));
        Ok(accepted(self.entries.entry(id.clone()).or_insert(entry)))
    }

    /// Starts the timeout of an ongoing transaction, or the markers of a decided one.
    fn enter_phase(&mut self, id: &TransactionalId, now: Now, effects: &mut Effects) {
        let Some(entry) = self.entries.get(id) else {
            return;
        };
        let remaining = match entry.phase {
            Phase::Idle(_) => None,
            Phase::Ongoing if now.confirmed => {
                Some(entry.timeout.saturating_sub(now.wall.since(entry.since)))
            }
            // A wrong clock must not abort a transaction early.
            Phase::Ongoing => Some(entry.timeout),
            Phase::Ending(marker) => {
                let participants = entry.participants.iter().copied().collect();
                effects.notifications.push(MarkerOrder {
                    id: id.clone(),
                    marker,
                    participants,
                });
                None
            }
        };
        self.set_timer(id, remaining.map(|remaining| now.elapsed + remaining));
    }

    fn set_timer(&mut self, id: &TransactionalId, deadline: Option<Duration>) {
        if let Some((id, old)) = self.timers.remove_entry(id) {
            self.deadlines.remove(&(old, id));
        }
        if let Some(deadline) = deadline {
            self.timers.insert(id.clone(), deadline);
            self.deadlines.insert((deadline, id.clone()));
        }
    }

    fn timer_expired(&mut self, id: &TransactionalId, now: Now, effects: &mut Effects) {
        self.set_timer(id, None);
        let entry = self.entries.get(id);
        match entry.map(|entry| entry.phase) {
            Some(Phase::Ongoing) => drop(self.apply(id, &Request::Abort, now, effects)),
            Some(Phase::Ending(_)) => {
                for (request_id, _) in self.take_waiting(id) {
                    effects.reply(request_id, Err(TransactionError::StillEnding));
                }
            }
            Some(Phase::Idle(_)) | None => effects.records.push(TransactionRecord::new(id, entry)),
        }
    }

    fn take_waiting(&mut self, id: &TransactionalId) -> Vec<(RequestId, Request)> {
        let waiting = self.waiting.remove(id).unwrap_or_default();
        let weights = waiting.iter().map(|(_, request)| weight(request));
        self.waiting_weight = resized(self.waiting_weight, 0, weights.sum());
        waiting
    }

    /// Returns the ids that have been idle for this long, if the time of day is confirmed.
    fn unused(
        &self,
        duration: Duration,
        now: Now,
    ) -> impl Iterator<Item = (&TransactionalId, &Entry)> {
        self.entries.iter().filter(move |(_, entry)| {
            now.confirmed && entry.is_idle() && now.wall.since(entry.since) >= duration
        })
    }

    fn remove(&mut self, id: &TransactionalId, effects: &mut Effects) {
        self.entries.remove(id);
        self.set_timer(id, None);
        effects.records.push(TransactionRecord::new(id, None));
    }
}

fn accepted(entry: &Entry) -> Accepted {
    Accepted {
        producer: entry.producer,
        number: entry.number,
    }
}

/// Returns how much a request counts towards [`Limits::waiting`].
fn weight(request: &Request) -> usize {
    match request {
        Request::Add { partitions, .. } => partitions.len().max(1),
        _ => 1,
    }
}

impl StateMachine for TransactionCoordinator {
    type Record = TransactionRecord;
    type Reply = Reply;
    type Notification = MarkerOrder;

    fn replay(&mut self, record: TransactionRecord) {
        match record.entry {
            Some(entry) => self.entries.insert(record.id, entry),
            None => self.entries.remove(&record.id),
        };
    }

    fn on_loaded(&mut self, now: Now, _: Arc<TopicsView>, effects: &mut Effects) {
        self.next_expiry = now.elapsed + EXPIRY_INTERVAL;
        self.participants = self
            .entries
            .values()
            .map(|entry| entry.participants.len())
            .sum();
        let open = self.entries.iter().filter(|(_, entry)| !entry.is_idle());
        for id in open.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
            self.enter_phase(&id, now, effects);
        }
    }

    /// A missing topic may be newer than this node's metadata, so it remains a participant.
    fn topics_changed(&mut self, _: Now, _: Arc<TopicsView>, _: &mut Effects) {}

    fn next_deadline(&self) -> Option<Duration> {
        let timer = self.deadlines.first().map(|(deadline, _)| *deadline);
        let expiry = (!self.entries.is_empty()).then_some(self.next_expiry);
        timer.into_iter().chain(expiry).min()
    }

    fn tick(&mut self, now: Now, effects: &mut Effects) {
        while effects.records.len() < MAX_RECORDS_PER_TICK
            && let Some((deadline, id)) = self.deadlines.first()
            && *deadline <= now.elapsed
        {
            self.timer_expired(&id.clone(), now, effects);
        }
        if self.next_expiry <= now.elapsed {
            let expired = self.unused(ID_EXPIRY, now).take(MAX_RECORDS_PER_TICK);
            let expired: Vec<_> = expired.map(|(id, _)| id.clone()).collect();
            if expired.len() < MAX_RECORDS_PER_TICK {
                self.next_expiry = now.elapsed + EXPIRY_INTERVAL;
            }
            for id in expired {
                self.remove(&id, effects);
            }
        }
    }
}
