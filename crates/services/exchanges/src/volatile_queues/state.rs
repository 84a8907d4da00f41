//! The state machine of one volatile queue.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
    mem::take,
    sync::Arc,
    time::Duration,
};

use quipu_coordinator::queue::{Outcomes, QueueCoordinator};
use quipu_model::TimestampMs;
use quipu_proto::peer::v1::{VolatileConsumer, VolatileMessage, VolatileReply, VolatileSettle};
use quipu_queues::{Completeness, QueueFigures, QueueLength};
use tokio::time::Instant;

use crate::{
    death::Death,
    discards::{Discard, Discards},
    message::Message,
    options::{MIN_TTL, Overflow},
    properties::Properties,
    queue::Queue,
};

/// The time for which a lock or a consumer lasts without a renewal.
pub(crate) const LEASE: Duration = Duration::from_secs(30);
/// A queue may have this multiple of the memory that it leaves free. Full queues therefore leave
/// room for shorter ones.
pub(super) const MAX_SHARE: usize = 3;
const TIME_TO_TAKE: Duration = QueueCoordinator::TIME_TO_TAKE;
const OVERHEAD_BYTES: usize = 2048;
const MAX_TAKE_BYTES: usize = 1 << 20;
/// The interval at which a queue looks for leases that have ended.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) type Letter = (Arc<Queue>, Message, Death);

/// The progress of the end of a queue that has exceeded its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Overrun {
    /// The queue stays, without messages, so that its next reader learns what has happened.
    Unreported,
    Reported,
}

#[derive(Debug)]
struct Held {
    message: Message,
    priority: u8,
    deliveries: u32,
    due: Instant,
    expires_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct State {
    pub(super) queue: Arc<Queue>,
    waiting: BTreeMap<(Reverse<u8>, u64), Held>,
    /// The size of the bodies of the waiting messages.
    waiting_bytes: u64,
    delayed: BTreeMap<(Instant, u64), Held>,
    locked: HashMap<u64, (Held, Instant)>,
    /// The oldest first, with the ends of their leases.
    consumers: Vec<(VolatileConsumer, Instant)>,
    has_had_consumer: bool,
    used_at: Instant,
    checked_at: Instant,
    /// Until this time, a consumer waits for new messages or is about to ask for them.
    wanted_until: Instant,
    last_id: u64,
    /// The approximate memory.
    pub(super) bytes: usize,
    /// The dead letters that the owner has not taken yet.
    pub(super) letters: Vec<Letter>,
    discards: Arc<Discards>,
    /// Since the last measurement.
    accepted: u64,
    lost: u64,
    overrun: Option<Overrun>,
}

pub(crate) fn message_of(message: VolatileMessage) -> Message {
    let VolatileMessage {
        exchange,
        routing_key,
        properties,
        body,
        ..
    } = message;
    Message {
        exchange,
        routing_key,
        properties: Properties::parse(properties).unwrap_or_default(),
        body,
    }
}

impl State {
    pub(super) fn new(queue: Arc<Queue>, discards: Arc<Discards>, now: Instant) -> Self {
        Self {
            bytes: OVERHEAD_BYTES + queue.stored.arguments.len(),
            queue,
            waiting: BTreeMap::new(),
            waiting_bytes: 0,
            delayed: BTreeMap::new(),
            locked: HashMap::new(),
            consumers: Vec::new(),
            has_had_consumer: false,
            used_at: now,
            checked_at: now,
            wanted_until: now,
            last_id: 0,
            letters: Vec::new(),
            discards,
            accepted: 0,
            lost: 0,
            overrun: None,
        }
    }

    pub(super) fn has_unread(&self) -> bool {
        !self.is_empty() || !self.delayed.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn describe(&self) -> VolatileReply {
        VolatileReply {
            waiting: self.waiting.len() as u64,
            locked: self.locked.len() as u64,
            consumers: self.consumers.len() as u32,
            first_consumer: self.consumers.first().map_or(0, |it| it.0.id),
            ..VolatileReply::default()
        }
    }

    /// Returns `None` if the queue has no message and has lost none. `time` is the time of day.
    pub(super) fn measure(&mut self, now: Instant, time: TimestampMs) -> Option<QueueFigures> {
        let outcomes = Outcomes {
            accepted: take(&mut self.accepted),
            lost: take(&mut self.lost),
            ..Outcomes::default()
        };
        // Each priority has its oldest message first.
        let heads = std::iter::successors(self.waiting.first_key_value(), |(key, _)| {
            self.waiting.range((key.0, u64::MAX)..).next()
        });
        let held = heads
            .map(|it| it.1)
            .chain(self.locked.values().map(|it| &it.0));
        let age = held.map(|it| now.saturating_duration_since(it.due)).max();
        (self.messages() > 0 || self.is_overrun()).then(|| QueueFigures {
            length: QueueLength {
                waiting: self.waiting.len() as u64,
                waiting_bytes: self.waiting_bytes,
                locked: self.locked.len() as u64,
                delayed: self.delayed.len() as u64,
                dead: 0,
                oldest: age.map(|it| TimestampMs::new(time.get() - it.as_millis() as i64)),
                first_written: None,
                is_age_unknown: false,
                loaded_for: None,
            },
            retention_ratio: 0.0,
            completeness: Completeness::Whole,
            outcomes,
        })
    }

    /// Checks the sums against the lists.
    pub(super) fn assert_counts(&self) {
        assert!(!self.waiting.is_empty() || self.waiting_bytes == 0);
        assert_eq!(
            self.messages() == 0,
            self.bytes == OVERHEAD_BYTES + self.queue.stored.arguments.len()
        );
    }

    pub(super) fn messages(&self) -> usize {
        self.waiting.len() + self.delayed.len() + self.locked.len()
    }

    pub(super) fn discard(&self, reason: Discard, messages: usize) {
        self.discards
            .note(reason, self.queue.name(), messages as u64);
    }

    pub(super) fn touch(&mut self, now: Instant) {
        self.used_at = now;
    }

    pub(super) fn note_demand(&mut self, now: Instant) {
        self.wanted_until = now + TIME_TO_TAKE;
    }

    fn exceeds_limits(&self, messages: u64, bytes: u64) -> bool {
        let options = &self.queue.options;
        options
            .max_length
            .is_some_and(|max| self.waiting.len() as u64 + messages > max)
            || options
                .max_bytes
                .is_some_and(|max| self.waiting_bytes + bytes > max)
    }

    /// Returns whether `bytes` more leave enough of `room`, the free memory of the node.
    pub(super) fn fits(&self, bytes: usize, room: usize) -> bool {
        self.bytes + bytes <= room.saturating_sub(bytes).saturating_mul(MAX_SHARE)
    }

    pub(super) fn is_overrun(&self) -> bool {
        self.overrun.is_some()
    }

    /// Gives up all messages, and takes no further ones. A reader must not see a gap.
    pub(super) fn overrun(&mut self) {
        self.lose(self.messages());
        let (waiting, delayed) = (take(&mut self.waiting), take(&mut self.delayed));
        let locked = take(&mut self.locked).into_values().map(|it| it.0);
        let all = waiting.into_values().chain(delayed.into_values());
        all.chain(locked).for_each(|it| self.finish(it, None));
        self.waiting_bytes = 0;
        self.overrun.get_or_insert(Overrun::Unreported);
    }

    /// Returns whether a reader must get an error. The queue then ends with its last consumer.
    pub(super) fn report_overrun(&mut self) -> bool {
        self.overrun = self.overrun.map(|_| Overrun::Reported);
        self.is_overrun()
    }

    fn lose(&mut self, messages: usize) {
        self.discard(Discard::Memory, messages);
        self.lost += messages as u64;
    }

    /// Returns `false` if the arguments of the queue refuse the message.
    pub(super) fn publish(&mut self, given: VolatileMessage, now: Instant) -> bool {
        if self.is_overrun() {
            self.lose(1);
            return true;
        }
        let due = now + Duration::from_millis(given.delay_ms);
        let (message, queue) = (message_of(given).detached(), Arc::clone(&self.queue));
        let options = &queue.options;
        let size = message.size();
        if options.overflow != Overflow::DropHead
            && self.exceeds_limits(1, message.body.len() as u64)
        {
            if options.overflow == Overflow::RejectToDeadLetters {
                self.letters
                    .push((Arc::clone(&queue), message, Death::TooLong));
            }
            return false;
        }
        let ttl = message.expiration().into_iter().chain(options.ttl).min();
        let min_ttl = match now < self.wanted_until {
            true => TIME_TO_TAKE,
            false => MIN_TTL,
        };
        let held = Held {
            priority: options.priority_of(&message).unwrap_or(0),
            deliveries: 0,
            due,
            expires_at: ttl.map(|it| due + it.max(min_ttl)),
            message,
        };
        self.bytes += size;
        self.last_id += 1;
        match due > now {
            true => drop(self.delayed.insert((due, self.last_id), held)),
            false => self.enqueue(self.last_id, held),
        }
        // A consumer gets a moment to take the message before it counts.
        if self.consumers.is_empty() {
            self.drop_overflow();
        }
        true
    }

    fn enqueue(&mut self, id: u64, held: Held) {
        self.waiting_bytes += held.message.body.len() as u64;
        self.waiting.insert((Reverse(held.priority), id), held);
    }

    fn dequeue(&mut self) -> Option<(u64, Held)> {
        let ((_, id), held) = self.waiting.pop_first()?;
        self.waiting_bytes -= held.message.body.len() as u64;
        Some((id, held))
    }

    fn finish(&mut self, held: Held, death: Option<Death>) {
        self.bytes -= held.message.size();
        match (death, &self.queue.options.dead_letter_exchange) {
            (None, _) => {}
            (Some(death), None) => self.discard(death.discard(), 1),
            (Some(death), Some(_)) => {
                self.letters
                    .push((Arc::clone(&self.queue), held.message, death))
            }
        }
    }

    fn overflows(&self) -> bool {
        self.queue.options.overflow == Overflow::DropHead && self.exceeds_limits(0, 0)
    }

    pub(super) fn drop_overflow(&mut self) {
        while self.overflows()
            && let Some((_, held)) = self.dequeue()
        {
            self.finish(held, Some(Death::TooLong));
        }
    }

    fn head_expires_at(&self) -> Option<Instant> {
        self.waiting.first_key_value()?.1.expires_at
    }

    pub(super) fn expire_head(&mut self, now: Instant) {
        while self.head_expires_at().is_some_and(|at| at <= now)
            && let Some((_, held)) = self.dequeue()
        {
            self.finish(held, Some(Death::Expired));
        }
    }

    pub(super) fn take(&mut self, max: u32, now: Instant) -> Vec<VolatileMessage> {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        self.touch(now);
        while taken.len() < max as usize && bytes < MAX_TAKE_BYTES {
            self.expire_head(now);
            let Some((id, mut held)) = self.dequeue() else {
                break;
            };
            held.deliveries = held.deliveries.saturating_add(1);
            bytes += held.message.size();
            let Message {
                exchange,
                routing_key,
                properties,
                body,
            } = held.message.clone();
            let properties = properties.bytes().clone();
            taken.push(VolatileMessage {
                id,
                deliveries: held.deliveries,
                exchange,
                routing_key,
                properties,
                body,
                delay_ms: 0,
            });
            self.locked.insert(id, (held, now + LEASE));
        }
        if (1..max as usize).contains(&taken.len()) {
            self.note_demand(now);
        }
        taken
    }

    pub(super) fn settle(&mut self, settle: &VolatileSettle, now: Instant) {
        for id in &settle.renewed {
            self.locked.entry(*id).and_modify(|it| it.1 = now + LEASE);
        }
        for (ids, death) in [
            (&settle.accepted, None),
            (&settle.rejected, Some(Death::Rejected)),
        ] {
            for id in ids {
                if let Some((held, _)) = self.locked.remove(id) {
                    self.accepted += u64::from(death.is_none());
                    self.finish(held, death);
                }
            }
        }
        for id in &settle.requeued {
            if let Some((held, _)) = self.locked.remove(id) {
                self.enqueue(*id, held);
            }
        }
    }

    pub(super) fn purge(&mut self) {
        self.discard(Discard::Purged, self.waiting.len());
        while let Some((_, held)) = self.dequeue() {
            self.finish(held, None);
        }
    }

    /// Returns `false` if the consumer is refused.
    pub(super) fn consume(&mut self, new: VolatileConsumer, now: Instant) -> bool {
        if let Some(known) = self.consumers.iter_mut().find(|it| it.0.id == new.id) {
            known.1 = now + LEASE;
            return true;
        }
        if new.renews
            || self
                .consumers
                .iter()
                .any(|it| it.0.exclusive || new.exclusive)
        {
            return false;
        }
        self.consumers.push((new, now + LEASE));
        self.has_had_consumer = true;
        true
    }

    /// Returns the nodes of the consumers with a higher priority.
    pub(super) fn outranking_nodes(&self, priority: i64) -> Vec<u64> {
        let higher = self.consumers.iter().filter(|it| it.0.priority > priority);
        Vec::from_iter(higher.map(|it| it.0.node).collect::<BTreeSet<_>>())
    }

    pub(super) fn cancel(&mut self, id: u64, now: Instant) {
        self.consumers.retain(|it| it.0.id != id);
        self.touch(now);
    }

    fn unused_until(&self) -> Option<Instant> {
        let expires = self
            .queue
            .options
            .expires
            .filter(|_| self.consumers.is_empty());
        expires.map(|it| self.used_at + it)
    }

    /// Returns whether the queue has deleted itself.
    pub(super) fn has_ended(&self, now: Instant) -> bool {
        let is_spent = self.overrun == Some(Overrun::Reported)
            || self.queue.stored.auto_delete && self.has_had_consumer;
        let is_left = is_spent && self.consumers.is_empty();
        is_left || self.unused_until().is_some_and(|at| at <= now)
    }

    /// Returns the time at which [`Self::tick`] has work.
    pub(super) fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let has_leases = !self.locked.is_empty() || !self.consumers.is_empty();
        let times = [
            self.head_expires_at(),
            self.delayed.first_key_value().map(|it| it.0.0),
            self.unused_until(),
            has_leases.then(|| self.checked_at + LEASE_CHECK_INTERVAL),
            self.overflows().then(|| now + MIN_TTL),
        ];
        times.into_iter().flatten().min()
    }

    pub(super) fn tick(&mut self, now: Instant) {
        while let Some(due) = self.delayed.first_entry().filter(|it| it.key().0 <= now) {
            let ((_, id), held) = due.remove_entry();
            self.enqueue(id, held);
        }
        // A missed check shows a pause of this node, in which nobody could renew a lease.
        if self.checked_at + 2 * LEASE_CHECK_INTERVAL <= now {
            let locks = self.locked.values_mut().map(|it| &mut it.1);
            for end in locks.chain(self.consumers.iter_mut().map(|it| &mut it.1)) {
                *end = now + LEASE;
            }
        }
        if self.checked_at + LEASE_CHECK_INTERVAL <= now {
            self.checked_at = now;
            if !self.consumers.is_empty() {
                self.touch(now);
            }
            self.consumers.retain(|it| it.1 > now);
            for (id, (held, _)) in self
                .locked
                .extract_if(|_, it| it.1 <= now)
                .collect::<Vec<_>>()
            {
                self.enqueue(id, held);
            }
        }
        self.expire_head(now);
        self.drop_overflow();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Value;

    fn publish(state: &mut State, body: &'static str, now: Instant) -> bool {
        let message = VolatileMessage {
            body: body.into(),
            ..VolatileMessage::default()
        };
        state.publish(message, now)
    }

    fn deaths(state: &mut State) -> Vec<(bytes::Bytes, Death)> {
        state
            .letters
            .drain(..)
            .map(|it| (it.1.body, it.2))
            .collect()
    }

    #[test]
    fn limits_spare_locked_messages_and_a_lock_ends_with_its_lease() {
        let arguments = [
            ("x-max-length", Value::integer(1)),
            ("x-message-ttl", Value::integer(60_000)),
            ("x-dead-letter-exchange", Value::text("dead")),
        ];
        let now = Instant::now();
        let mut state = State::new(
            Arc::new(Queue::example("q", &arguments)),
            Arc::default(),
            now,
        );
        let empty = state.bytes;
        assert!(publish(&mut state, "a", now));
        assert_eq!(state.take(9, now)[0].deliveries, 1);
        assert!(publish(&mut state, "b", now) && publish(&mut state, "c", now));
        assert_eq!(deaths(&mut state), [("b".into(), Death::TooLong)]);
        while let Some(due) = state.next_deadline(now).filter(|it| *it <= now + LEASE) {
            state.tick(due);
        }
        assert_eq!(deaths(&mut state), [("a".into(), Death::TooLong)]);
        assert_eq!(state.next_deadline(now), Some(now + 2 * LEASE));
        state.tick(now + 2 * LEASE);
        assert_eq!(deaths(&mut state), [("c".into(), Death::Expired)]);
        assert_eq!(
            (state.bytes, state.waiting_bytes, state.next_deadline(now)),
            (empty, 0, None)
        );
    }

    #[test]
    fn a_pause_of_the_node_ends_no_lease() {
        let now = Instant::now();
        let mut state = State::new(Arc::new(Queue::example("q", &[])), Arc::default(), now);
        state.consume(VolatileConsumer::default(), now);
        publish(&mut state, "running", now);
        state.take(1, now);
        state.tick(now + 2 * LEASE);
        assert_eq!((state.locked.len(), state.consumers.len()), (1, 1));
    }

    #[test]
    fn a_waiting_consumer_has_time_to_take_a_message_without_time_to_live() {
        let arguments = [("x-message-ttl", Value::integer(0))];
        let (queue, now) = (Arc::new(Queue::example("q", &arguments)), Instant::now());
        let mut state = State::new(queue, Arc::default(), now);
        publish(&mut state, "unwanted", now);
        state.note_demand(now);
        publish(&mut state, "wanted", now);
        let taken = state.take(9, now + 4 * MIN_TTL);
        assert_eq!(
            Vec::from_iter(taken.into_iter().map(|it| it.body)),
            ["wanted"]
        );
    }

    #[test]
    fn full_queues_leave_room_for_another() {
        let (now, mut room) = (Instant::now(), 1 << 20);
        for least in [700 << 10, 170 << 10, 40 << 10] {
            let mut state = State::new(Arc::new(Queue::example("q", &[])), Arc::default(), now);
            while state.fits(Message::default().size(), room - state.bytes) {
                publish(&mut state, "", now);
            }
            assert!((least..room).contains(&state.bytes));
            room -= state.bytes;
        }
    }
}
