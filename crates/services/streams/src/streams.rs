//! The streams of one node.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quipu_coordinator::{StateMachine, group::GroupId, queue::Outcomes};
use quipu_keys::Keys;
use quipu_model::{
    LeaderEpoch, Offset, PartitionId, PartitionKey, TimestampMs, TopicId, TopicName,
};
use quipu_node::{
    Admission, Appender, CoordinatorHandle, Lanes, Machine, Node, Resting, RunningReplica, Runtime,
    Writer,
};
use quipu_replication::Watchable;

use crate::{
    cursor::Cursor,
    extent::Hidden,
    ledger::{Deadline, Ledger, LedgerMemory, Plan},
    producers::Producers,
};

pub(crate) const fn partition_of(topic: TopicId) -> PartitionKey {
    PartitionKey {
        topic,
        partition: PartitionId::new(0),
    }
}

/// Performs the operations of streams at their leaders.
pub struct Streams {
    pub(crate) node: Arc<Node>,
    pub(crate) appender: Arc<Appender>,
    pub(crate) admission: Arc<dyn Admission + Send>,
    /// The streams whose state has a replica on this node. The upkeep of a replica owns its entry.
    pub(crate) states: RwLock<HashMap<TopicId, Weak<StreamState>>>,
    /// A stream must not share its key with a value.
    pub(crate) keys: Arc<Keys>,
    pub(crate) last_lags: Mutex<Vec<StreamLag>>,
    pub(crate) lanes: Lanes<Self>,
    pub(crate) ledger_memory: LedgerMemory,
    pub(crate) producers: Producers,
}

impl std::fmt::Debug for Streams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Streams").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub struct StreamLag {
    pub topic: TopicName,
    /// The name whose ACLs apply to the group.
    pub group: GroupId,
    /// The name that Redis clients use, escaped.
    pub name: String,
    pub undelivered: u64,
    pub pending: u64,
    /// The time of the oldest entry that is undelivered or pending.
    pub oldest: Option<TimestampMs>,
    pub retention_ratio: f64,
    /// Whether these are earlier figures, or the time could not be read.
    pub is_incomplete: bool,
    /// The outcomes since the previous measurement.
    pub outcomes: Outcomes,
}

#[derive(Debug)]
pub(crate) struct StreamState {
    pub(crate) ledger: Machine<Ledger>,
    /// The epoch of the stream's leader for which the append times are ordered, and the deadline is
    /// known.
    pub(crate) prepared_in: Mutex<Option<LeaderEpoch>>,
    pub(crate) deadline: Deadline,
    /// Appends share it. A deletion that must not remove new entries excludes them. Those of other
    /// protocols take it before their acknowledgement.
    pub(crate) appends: tokio::sync::RwLock<()>,
    pub(crate) hidden: tokio::sync::Mutex<Hidden>,
    /// The consumers of a group read the log in turn. An entry ends with its last request.
    pub(crate) turns: Mutex<HashMap<Bytes, Weak<tokio::sync::Mutex<Turn>>>>,
    /// The lag of each group, with its first unfinished offset.
    pub(crate) measured: Resting<Box<[(StreamLag, Offset)]>>,
}

/// The state that a consumer of a group passes to the next one.
#[derive(Debug, Default)]
pub(crate) struct Turn {
    pub(crate) cursor: Cursor,
    /// The likely plan of the next consumer. The ledger checks it with the delivery.
    pub(crate) next_plan: Option<Plan>,
}

impl Streams {
    /// The groups of streams get an eighth of `memory_bytes`.
    pub fn new(
        appender: Arc<Appender>,
        admission: Arc<dyn Admission + Send>,
        writer: &Arc<Writer>,
        memory_bytes: usize,
        keys: Arc<Keys>,
    ) -> Arc<Self> {
        let streams = Arc::new(Self {
            node: Arc::clone(&appender.node),
            keys,
            appender,
            admission,
            states: RwLock::default(),
            last_lags: Mutex::default(),
            lanes: Lanes::new(writer),
            ledger_memory: LedgerMemory::new(memory_bytes / 8),
            producers: Producers::default(),
        });
        let completer = Arc::downgrade(&streams);
        streams.keys.completer.get_or_init(|| completer);
        let owner = Arc::downgrade(&streams);
        streams
            .appender
            .owners
            .set(quipu_node::Ending::BeforeTopic, owner);
        streams
    }

    /// Starts a state machine that runs whenever its replica leads.
    pub(crate) fn start_machine<S: StateMachine<Notification = ()>>(
        &self,
        topic: &'static str,
        running: &RunningReplica,
        create: impl Fn() -> S + Send + Sync + 'static,
    ) -> Machine<S> {
        let changes = Watchable::default();
        let handle =
            Arc::new(CoordinatorHandle::new(Arc::new(changes.clone())).reading_with_full_disk());
        Runtime::new(self.node.id_and_clock(), topic, running, &handle, create).spawn();

        let running = running.clone();
        Machine {
            handle,
            changes,
            running,
        }
    }

    /// Returns the last result of [`Self::measure_groups`].
    pub fn last_lags(&self) -> Vec<StreamLag> {
        self.last_lags.lock().clone()
    }
}
