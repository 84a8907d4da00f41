//! The volatile queues of one node: exclusive, auto-delete and server-named ones.

mod state;

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use quipu_model::TimestampMs;
use quipu_model::budget::BudgetUse;
use quipu_proto::peer::v1::{
    VolatileCall, VolatileMessage, VolatileReply, volatile_call::Operation,
};
use quipu_queues::QueueFigures;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

pub(crate) use self::state::{LEASE, message_of};
use self::state::{Letter, MAX_SHARE, State};
use crate::{
    discards::{Discard, Discards},
    entries::queue_key,
    error::{ExchangeError, Refusal},
    message::Message,
    queue::Queue,
    topology::Topology,
};

#[derive(Debug)]
struct Slot {
    state: State,
    /// Changes when the queue stops being empty, and closes with it.
    changes: watch::Sender<()>,
    due: Option<Instant>,
    /// Whether the queue ends with its entry in the topology.
    is_listed: bool,
}

#[derive(Debug, Default)]
struct All {
    /// By id. Two queues have the same name while they compete for its entry.
    slots: HashMap<u64, Box<Slot>>,
    /// The server-named queues.
    by_key: HashMap<String, u64>,
    deadlines: BTreeSet<(Instant, u64)>,
    bytes: usize,
    letters: Vec<Letter>,
}

#[derive(Debug)]
pub(crate) struct VolatileQueues {
    all: Mutex<All>,
    max_bytes: usize,
    needs_tick: Notify,
    pub(crate) discards: Arc<Discards>,
}

/// A named queue whose entry is not stored yet. It is deleted unless it is finished.
#[derive(Debug)]
pub(crate) struct Creating<'a>(&'a VolatileQueues, u64);

impl Creating<'_> {
    pub(crate) fn finish(self) {
        if let Some(slot) = self.0.all.lock().slots.get_mut(&self.1) {
            slot.is_listed = true;
        }
    }
}

impl Drop for Creating<'_> {
    fn drop(&mut self) {
        let mut all = self.0.all.lock();
        if all.slots.get(&self.1).is_some_and(|it| !it.is_listed) {
            all.remove(self.1, Discard::Deleted);
        }
    }
}

impl All {
    fn id_of(&self, call: &VolatileCall) -> u64 {
        match call.id {
            0 => self
                .by_key
                .get(&queue_key(&call.vhost, &call.queue))
                .copied()
                .unwrap_or(0),
            id => id,
        }
    }

    fn remove(&mut self, id: u64, reason: Discard) {
        if let Some(slot) = self.slots.remove(&id) {
            let queue = &slot.state.queue;
            self.by_key.remove(&queue_key(&queue.vhost, queue.name()));
            self.bytes -= slot.state.bytes;
            slot.state.discard(reason, slot.state.messages());
            slot.due.map(|due| self.deadlines.remove(&(due, id)));
        }
    }

    /// Makes room for a message. The largest queue gives way, so a small one never suffers for it.
    fn make_room(&mut self, id: u64, bytes: usize, max_bytes: usize, now: Instant) {
        while let Some(Slot { state, .. }) = self.slots.get(&id).map(Box::as_ref)
            && !state.is_overrun()
            && !state.fits(bytes, max_bytes.saturating_sub(self.bytes))
        {
            let others = self.slots.iter().filter(|it| it.1.state.messages() > 0);
            let larger = others.filter(|it| it.1.state.bytes > state.bytes + bytes);
            let largest = larger.max_by_key(|it| (it.1.state.bytes, it.0));
            self.update(largest.map_or(id, |it| *it.0), now, State::overrun);
        }
    }

    /// Applies an event to a queue. Returns `None` if the queue does not exist afterwards.
    fn update<T>(
        &mut self,
        id: u64,
        now: Instant,
        event: impl FnOnce(&mut State) -> T,
    ) -> Option<T> {
        let slot = self.slots.get_mut(&id)?;
        let (before, was_empty) = (slot.state.bytes, slot.state.is_empty());
        if slot.changes.receiver_count() > 0 {
            slot.state.note_demand(now);
        }
        let result = event(&mut slot.state);
        slot.state.assert_counts();
        self.bytes = self.bytes + slot.state.bytes - before;
        self.letters.append(&mut slot.state.letters);
        if slot.state.has_ended(now) {
            self.remove(id, Discard::Deleted);
            return None;
        }
        if was_empty && !slot.state.is_empty() || slot.state.is_overrun() {
            slot.changes.send_replace(());
        }
        // An earlier deadline stays. Its tick then finds the later one.
        if let Some(due) = slot
            .state
            .next_deadline(now)
            .filter(|due| slot.due.is_none_or(|it| *due < it))
        {
            slot.due
                .replace(due)
                .map(|later| self.deadlines.remove(&(later, id)));
            self.deadlines.insert((due, id));
        }
        Some(result)
    }
}

impl VolatileQueues {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            all: Mutex::default(),
            max_bytes,
            needs_tick: Notify::new(),
            discards: Arc::default(),
        }
    }

    pub(crate) fn insert(&self, queue: Queue) -> Result<Arc<Queue>, ExchangeError> {
        let (queue, now, mut all) = (Arc::new(queue), Instant::now(), self.all.lock());
        let state = State::new(Arc::clone(&queue), Arc::clone(&self.discards), now);
        if all.bytes + state.bytes > self.max_bytes {
            return Err(Refusal::Precondition.error(format!("the temporary queues of this node use their {} bytes: delete some, or give the broker more --memory", self.max_bytes)));
        }
        all.bytes += state.bytes;
        if crate::names::is_server_named(queue.name()) {
            all.by_key
                .insert(queue_key(&queue.vhost, queue.name()), queue.id());
        }
        all.slots.insert(
            queue.id(),
            Box::new(Slot {
                state,
                changes: watch::Sender::new(()),
                due: None,
                is_listed: false,
            }),
        );
        if queue.options.expires.is_some() {
            all.update(queue.id(), now, |_| ());
            self.needs_tick.notify_one();
        }
        Ok(queue)
    }

    pub(crate) fn begin(&self, queue: Queue) -> Result<Creating<'_>, ExchangeError> {
        Ok(Creating(self, self.insert(queue)?.id()))
    }

    /// Returns a server-named queue.
    pub(crate) fn get(&self, vhost: &str, name: &str) -> Option<Arc<Queue>> {
        let all = self.all.lock();
        let slot = all.slots.get(all.by_key.get(&queue_key(vhost, name))?)?;
        Some(Arc::clone(&slot.state.queue))
    }

    pub(crate) fn contains(&self, id: u64) -> bool {
        self.all.lock().slots.contains_key(&id)
    }

    /// Deletes the queues whose entries the cluster has removed while it did not reach this node.
    pub(crate) fn remove_unlisted(&self, topology: &Topology) {
        let (mut all, mut gone) = (self.all.lock(), Vec::new());
        for (id, slot) in &mut all.slots {
            let queue = &slot.state.queue;
            let has_entry = topology
                .queue(&queue.vhost, queue.name())
                .is_some_and(|it| it.id() == *id);
            gone.extend((slot.is_listed && !has_entry).then_some(*id));
            slot.is_listed |= has_entry;
        }
        gone.into_iter()
            .for_each(|id| all.remove(id, Discard::Unreachable));
    }

    pub(crate) fn watch_if_empty(&self, call: &VolatileCall) -> Option<watch::Receiver<()>> {
        let all = self.all.lock();
        let slot = all
            .slots
            .get(&all.id_of(call))
            .filter(|it| it.state.is_empty() && !it.state.is_overrun());
        slot.map(|it| it.changes.subscribe())
    }

    pub(crate) fn call(&self, call: VolatileCall) -> VolatileReply {
        let (now, mut all) = (Instant::now(), self.all.lock());
        let (id, first) = (all.id_of(&call), all.deadlines.first().copied());
        if let Some(Operation::Publish(message)) = &call.operation {
            all.make_room(id, size_of_message(message), self.max_bytes, now);
        }
        let deletes = matches!(call.operation, Some(Operation::Delete(_)));
        let is_read = matches!(
            call.operation,
            Some(Operation::Describe(true) | Operation::Take(_) | Operation::Consume(_))
                | Some(Operation::Wait(_))
        );
        let mut lacks_memory = false;
        let reply = all.update(id, now, |state| {
            lacks_memory = is_read && state.report_overrun();
            (!lacks_memory).then(|| perform(state, call.operation, now))
        });
        let reply = reply.flatten();
        if deletes && reply.as_ref().is_some_and(|it| !it.is_refused) {
            all.remove(id, Discard::Deleted);
        }
        if !all.letters.is_empty()
            || all
                .deadlines
                .first()
                .is_some_and(|it| first.is_none_or(|first| *it < first))
        {
            self.needs_tick.notify_one();
        }
        reply.unwrap_or_else(|| VolatileReply {
            is_missing: true,
            lacks_memory,
            ..VolatileReply::default()
        })
    }

    pub(crate) async fn needs_tick(&self) {
        self.needs_tick.notified().await;
    }

    /// Applies the timeouts. Returns the dead letters, and the time until the next timeout.
    pub(crate) fn tick(&self) -> (Vec<Letter>, Option<Duration>) {
        let (now, mut all) = (Instant::now(), self.all.lock());
        while let Some(&(due, id)) = all.deadlines.first().filter(|it| it.0 <= now) {
            all.deadlines.remove(&(due, id));
            all.slots.entry(id).and_modify(|it| it.due = None);
            all.update(id, now, |state| state.tick(now));
        }
        (
            std::mem::take(&mut all.letters),
            all.deadlines.first().map(|it| it.0 - now),
        )
    }

    /// Leaves out the queues without messages and losses, because programs have very many.
    pub(crate) fn measure(&self, time: TimestampMs) -> Vec<(Arc<Queue>, QueueFigures)> {
        let (now, mut all) = (Instant::now(), self.all.lock());
        let states = all.slots.values_mut().map(|it| &mut it.state);
        states
            .filter_map(|it| Some((Arc::clone(&it.queue), it.measure(now, time)?)))
            .collect()
    }

    pub(crate) fn memory(&self) -> BudgetUse<Arc<Queue>> {
        let all = self.all.lock();
        let states = all.slots.values().map(|it| &it.state);
        let largest = states.max_by_key(|it| it.bytes);
        BudgetUse {
            used_bytes: all.bytes,
            max_bytes: self.max_bytes,
            largest: largest.map(|it| (Arc::clone(&it.queue), it.bytes)),
            multiple: MAX_SHARE,
        }
    }

    /// Returns the number of queues and their approximate memory.
    pub(crate) fn usage(&self) -> (usize, usize) {
        let all = self.all.lock();
        (all.slots.len(), all.bytes)
    }
}

fn size_of_message(given: &VolatileMessage) -> usize {
    let texts = given.exchange.len() + given.routing_key.len();
    Message::OVERHEAD_BYTES + texts + given.properties.len() + given.body.len()
}

fn perform(state: &mut State, operation: Option<Operation>, now: Instant) -> VolatileReply {
    let (mut is_accepted, mut messages, mut queue) = (true, Vec::new(), None);
    let mut outranking_nodes = Vec::new();
    match operation {
        Some(Operation::Describe(is_use)) => {
            state.expire_head(now);
            state.drop_overflow();
            if is_use {
                state.touch(now);
            }
            queue = Some(state.queue.stored.clone());
        }
        Some(Operation::Publish(message)) => is_accepted = state.publish(message, now),
        Some(Operation::Take(max)) => messages = state.take(max, now),
        Some(Operation::Settle(settle)) => state.settle(&settle, now),
        Some(Operation::Consume(consumer)) => {
            outranking_nodes = state.outranking_nodes(consumer.priority);
            is_accepted = state.consume(consumer, now);
        }
        Some(Operation::Cancel(id)) => state.cancel(id, now),
        Some(Operation::Purge(_)) => {
            let before = state.describe();
            state.purge();
            return before;
        }
        Some(Operation::Delete(is_forced)) => is_accepted = is_forced || !state.has_unread(),
        Some(Operation::Wait(_)) => {}
        None => is_accepted = false,
    }
    VolatileReply {
        is_refused: !is_accepted,
        messages,
        queue,
        outranking_nodes,
        ..state.describe()
    }
}

#[cfg(test)]
mod tests {
    use quipu_proto::peer::v1::VolatileConsumer;

    use super::*;
    use crate::volatile::call_of;

    fn add(all: &VolatileQueues, id: u64) -> Arc<Queue> {
        let mut queue = Queue::example("q", &[]);
        queue.stored.id = id;
        all.insert(queue).unwrap()
    }

    fn publish(all: &VolatileQueues, queue: &Queue, kibibytes: usize) {
        let message = VolatileMessage {
            body: vec![0; kibibytes << 10].into(),
            ..VolatileMessage::default()
        };
        let reply = all.call(call_of(queue, Operation::Publish(message)));
        assert!(!reply.is_refused && !reply.is_missing);
    }

    #[test]
    fn the_largest_queue_gives_way_and_ends_when_its_readers_know() {
        let all = VolatileQueues::new(1 << 20);
        let [stalled, small] = [1, 2].map(|id| add(&all, id));
        let consume = || Operation::Consume(VolatileConsumer::default());
        all.call(call_of(&stalled, consume()));
        publish(&all, &stalled, 700);
        publish(&all, &small, 150);
        publish(&all, &small, 150);
        publish(&all, &stalled, 1);
        assert_eq!(all.call(call_of(&small, Operation::Take(9))).locked, 2);
        assert!(all.usage().1 < 310 << 10);

        for read in [Operation::Take(9), consume(), Operation::Wait(true)] {
            assert!(all.call(call_of(&stalled, read)).lacks_memory);
        }
        all.call(call_of(&stalled, Operation::Cancel(0)));
        assert!(!all.contains(1));
    }

    #[test]
    fn a_message_that_can_never_fit_costs_no_other_queue_its_messages() {
        let all = VolatileQueues::new(1 << 20);
        let [other, target] = [1, 2].map(|id| add(&all, id));
        publish(&all, &other, 100);
        publish(&all, &target, 2000);
        assert_eq!(all.call(call_of(&other, Operation::Take(9))).locked, 1);
        assert!(all.call(call_of(&target, Operation::Take(9))).lacks_memory);
        assert!(!all.contains(2));
    }
}
