//! Everything that has happened to the messages of the queues.

use std::time::Duration;

use quipu_coordinator::{group::GroupId, queue::SettleAction};
use quipu_model::{Offset, TimestampMs};
use tokio::time::Instant;

use crate::rng::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Queue {
    /// Ignores keys and headers, like a share group of Kafka.
    Plain,
    /// Observes keys, priorities and delivery times, and remembers message ids.
    Ordered,
    /// Like `Ordered` without keys, and with strict priorities.
    Urgent,
}

impl Queue {
    pub(crate) const ALL: [Self; 3] = [Self::Plain, Self::Ordered, Self::Urgent];

    pub(super) fn group(self) -> GroupId {
        GroupId::new(&format!("{self:?}")).expect("the name consists of letters")
    }
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The messages by offset.
    pub(crate) messages: Vec<Message>,
    /// The events in the order in which coordinators applied them. For stored events, this is also
    /// the order of the log.
    pub(crate) events: Vec<Event>,
    /// The times of day that coordinators have read from their clocks, in order.
    pub(crate) times: Vec<TimestampMs>,
    /// The memory of each coordinator.
    pub(crate) memory_bytes: usize,
    /// The offset from which the last coordinator refused messages.
    pub(crate) full_at: Option<Offset>,
}

impl History {
    pub(crate) fn new(mut rng: Rng) -> Self {
        Self {
            memory_bytes: *rng.pick(&[48 << 10, 80 << 10, 128 << 10]),
            ..Self::default()
        }
    }

    /// Returns the offset of the next message.
    pub(crate) fn end(&self) -> Offset {
        Offset::new(self.messages.len() as u64)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Message {
    pub(crate) key: u64,
    pub(crate) priority: u8,
    pub(crate) timestamp: TimestampMs,
    /// The offset of the first message with this id.
    pub(crate) id: Option<Offset>,
    pub(crate) deliver_at: Option<TimestampMs>,
    /// The length of [`History::times`] when the message was produced.
    pub(crate) earlier_times: usize,
}

/// A change of a message that a member has requested.
#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) queue: Queue,
    pub(crate) offset: Offset,
    pub(crate) delivery: u16,
    pub(crate) kind: EventKind,
    pub(crate) at: Instant,
    /// The coordinator's time of day.
    pub(crate) wall: TimestampMs,
    /// Whether most nodes' clocks have confirmed that time.
    pub(crate) is_wall_confirmed: bool,
    /// The length of [`History::times`] at the event.
    pub(crate) earlier_times: usize,
    /// Whether the coordinator has responded. Otherwise, the event may or may not be stored.
    pub(crate) is_confirmed: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    Delivered { failures: u16, lock: Duration },
    Settled(SettleAction),
}

/// A record of the dead-letter partition.
#[derive(Clone, Debug)]
pub(crate) struct Letter {
    pub(crate) queue: Queue,
    pub(crate) offset: Offset,
    pub(crate) failures: u16,
    pub(crate) cause: String,
}
