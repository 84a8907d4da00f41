//! The interface between a state machine and the runtime that drives it.

use std::{sync::Arc, time::Duration};

use quipu_model::TimestampMs;

use crate::topics::TopicsView;

/// The state of a coordinator, stored as the records of one partition.
///
/// The runtime creates an empty state machine and replays all committed records. Then it passes
/// events to the state machine: those of this trait, and the requests of clients, which are methods
/// of the implementation. An event changes the state immediately, and adds records and messages to
/// [`Effects`]. The state is therefore ahead of the log. If a write fails, the runtime discards the
/// state machine and replays the records again.
pub trait StateMachine: Sized + Send + 'static {
    /// A change of the state.
    type Record: StoredRecord;
    /// The reply to a request that can wait for later events.
    type Reply: Send + 'static;
    /// A message to another part of the node, which can respond with an event.
    type Notification: Send + 'static;

    /// If it is set, the runtime watches for pauses of its node. While there is a deadline, it
    /// calls [`StateMachine::tick`] after this time without an event.
    const WATCH_INTERVAL: Option<Duration> = None;

    /// Whether the records of an event can exceed a batch. The log must then not be compacted, and
    /// no key may begin with the byte `FF`.
    const HAS_LARGE_EVENTS: bool = false;

    /// Applies a stored record. Records come in the order of the log, but compaction may have
    /// removed all except the newest record of each key.
    fn replay(&mut self, record: Self::Record);

    /// Like [`StateMachine::replay`], with the time at which the record was written.
    fn replay_from(&mut self, _written_at: TimestampMs, record: Self::Record) {
        self.replay(record);
    }

    /// Starts the state machine after all records were replayed.
    fn on_loaded(&mut self, now: Now, topics: Arc<TopicsView>, effects: &mut EffectsOf<Self>);

    /// Processes a change of the topics.
    fn topics_changed(&mut self, now: Now, topics: Arc<TopicsView>, effects: &mut EffectsOf<Self>);

    /// Returns the time at which [`StateMachine::tick`] is due, as [`Now::elapsed`].
    fn next_deadline(&self) -> Option<Duration>;

    /// Precedes the first event after a time in which the node could serve no request.
    fn on_pause(&mut self, _pause: Duration) {}

    /// Returns whether the next [`StateMachine::tick`] can take too long for a thread of the async
    /// runtime.
    fn is_tick_slow(&self) -> bool {
        false
    }

    /// Processes all timeouts that have expired.
    fn tick(&mut self, now: Now, effects: &mut EffectsOf<Self>);

    /// Like [`StateMachine::tick`], while requests may wait that have arrived at `heard_until` or
    /// later. A timeout that one of them could prevent may stay due.
    fn tick_with_backlog(
        &mut self,
        now: Now,
        _heard_until: Duration,
        effects: &mut EffectsOf<Self>,
    ) {
        self.tick(now, effects);
    }
}

/// The effects of an event, in addition to its result.
#[derive(Debug)]
pub struct Effects<R, P, N> {
    /// The records to store, in this order and atomically.
    pub records: Vec<R>,
    /// The notifications to deliver once the records are committed, in this order.
    pub notifications: Vec<N>,
    /// The replies to waiting requests, to send once the records are committed.
    pub replies: Vec<(RequestId, P)>,
}

/// The effects of an event of the state machine `S`.
pub type EffectsOf<S> = Effects<
    <S as StateMachine>::Record,
    <S as StateMachine>::Reply,
    <S as StateMachine>::Notification,
>;

impl<R, P, N> Default for Effects<R, P, N> {
    fn default() -> Self {
        Self {
            records: Vec::new(),
            notifications: Vec::new(),
            replies: Vec::new(),
        }
    }
}

impl<R, P, N> Effects<R, P, N> {
    /// Replies to a waiting request.
    pub fn reply(&mut self, request_id: RequestId, reply: P) {
        self.replies.push((request_id, reply));
    }
}

/// Identifies a request whose reply may follow later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct RequestId(pub u64);

/// The time of an event: the monotonic time since a fixed moment, and the time of day, which can
/// jump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Now {
    pub elapsed: Duration,
    pub wall: TimestampMs,
    /// Whether most nodes' clocks confirm the time of day.
    pub confirmed: bool,
}

#[cfg(test)]
impl Now {
    /// Returns a confirmed time. The time of day counts from zero too.
    pub(crate) fn at(elapsed: Duration) -> Self {
        Self {
            elapsed,
            wall: TimestampMs::new(elapsed.as_millis() as i64),
            confirmed: true,
        }
    }
}

/// A record of an internal topic.
pub trait StoredRecord: Sized + Send + 'static {
    /// Returns the key and the value of the record. A record without a value deletes its key.
    fn encode(&self) -> (Vec<u8>, Option<Vec<u8>>);

    /// Decodes a record. Returns `None` if the key is empty.
    ///
    /// # Errors
    /// Returns an error if the record is invalid or was written by a later version.
    fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Option<Self>, DecodeError>;
}

/// The reason why a stored record cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error(transparent)]
    Message(#[from] prost::DecodeError),
    #[error("it has no key")]
    MissingKey,
    #[error(
        "its key has a type that this version does not know: run the newer version that wrote it"
    )]
    UnknownKeyKind,
    #[error("it has a format that this version does not know: run the newer version that wrote it")]
    UnknownFormat,
    #[error("{0} is invalid")]
    InvalidField(&'static str),
}
