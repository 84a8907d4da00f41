//! Lets the batches of a busy node share their rounds through Raft.
//!
//! A round costs about the same for one small batch as for ten. So a busy node holds batches in
//! front of Raft, where those of a partition meet. An overload waits there too. Between the tasks
//! of Raft, it would delay heartbeats until leases expire.
//!
//! A held batch has its place in the order of its partition. To the sequencer it is in flight, like
//! a batch in the queue of Raft.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use futures::future::BoxFuture;
use quipu_model::{RecordBatch, Term};
use quipu_storage::Reservation;
use tokio::{
    sync::{Mutex, mpsc},
    task::unconstrained,
};

use crate::{
    instance::raft_handle::RaftHandle,
    node::load::{Gauge, Level},
    protocol::{
        pending_append::PendingAppend,
        type_config::{CallbackResponder, Proposal, WriteResult},
    },
};

/// So many bytes are worth a round of their own.
pub(crate) const MAX_HELD_BYTES: usize = 256 << 10;
/// Held batches have reserved room in the write-ahead log, which followers need too.
const MAX_NODE_HELD_BYTES: usize = 32 << 20;

/// A node with more batches in flight is busy, however many threads it has. Idle threads would
/// otherwise begin a round for each batch.
const MAX_UNHELD_BATCHES: usize = 32;

/// Puts the batches of a partition in order.
pub(crate) type AppendLock = Mutex<Appends>;

/// Returns whether batches are on their way to Raft.
pub(crate) fn is_appending(lock: &AppendLock) -> bool {
    !lock.try_lock().is_ok_and(|it| !it.holds_batches())
}

/// The groups that wait for a turn. The task that gives the turns owns it.
pub(crate) type Line<Group> = mpsc::UnboundedReceiver<Group>;

/// The batches of all groups that a node leads.
#[derive(Debug)]
pub(crate) struct Rounds<Group> {
    pub(crate) groups_per_turn: usize,
    /// The batches that may wait for a turn, and have no result yet.
    pub(crate) in_flight: Gauge,
    /// The end of the line, while the node takes turns.
    line: parking_lot::Mutex<Option<mpsc::UnboundedSender<Group>>>,
    held_bytes: AtomicUsize,
}

/// What the append lock protects.
#[derive(Debug, Default)]
pub(crate) struct Appends {
    held: Vec<Write>,
    held_bytes: usize,
    /// Whether this partition waits for a turn.
    pub(crate) is_in_line: bool,
}

/// A batch that is ready for Raft.
pub(crate) struct CheckedBatch {
    pub(crate) raft_handle: RaftHandle,
    /// The term in which the sequence was checked. Raft refuses the batch in any other.
    pub(crate) term: Term,
    pub(crate) batch: RecordBatch,
    pub(crate) pending_append: Arc<PendingAppend>,
    pub(crate) reservation: Reservation,
}

/// A batch with the receiver of its result.
pub(crate) struct Write {
    pub(crate) checked: CheckedBatch,
    /// Reports the result, also if the batch is dropped.
    pub(crate) responder: CallbackResponder<WriteResult>,
}

impl fmt::Debug for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Write")
    }
}

impl Write {
    pub(crate) async fn send(self) {
        let Self { checked, responder } = self;
        let hold = checked.raft_handle.clock.hold();
        checked.pending_append.enter_queue(hold);
        let proposal = Proposal::Batch {
            batch: checked.batch,
            pending_append: Some(checked.pending_append),
            reservation: Some(checked.reservation),
        };
        let writing = checked.raft_handle.raft.write(proposal);
        let writing = writing.responder(responder).with_leader(checked.term.get());
        drop(writing.await);
    }
}

impl<Group> Rounds<Group> {
    pub(crate) fn new(groups: usize) -> Self {
        Self {
            groups_per_turn: groups.max(1),
            in_flight: Gauge::new(MAX_UNHELD_BATCHES.min(groups / 2)),
            line: parking_lot::Mutex::default(),
            held_bytes: AtomicUsize::new(0),
        }
    }

    /// Returns whether so many batches are in flight that they should share their rounds.
    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight.level() >= Level::Crowded
    }

    /// Returns whether a new batch waits for a turn.
    pub(crate) fn must_hold(&self) -> bool {
        self.is_busy() || self.line.lock().is_some()
    }

    /// Puts a group in line. Returns the line if it is new, and needs a task.
    pub(crate) fn line_up(&self, group: Group) -> Option<Line<Group>> {
        let (mut end, mut new) = (self.line.lock(), None);
        let end = end.get_or_insert_with(|| {
            let (end, line) = mpsc::unbounded_channel();
            new = Some(line);
            end
        });
        // Only the end of the node drops an open line.
        drop(end.send(group));
        new
    }

    /// Closes the line if it is empty. Returns whether it did.
    pub(crate) fn close(&self, line: &Line<Group>) -> bool {
        self.line.lock().take_if(|_| line.is_empty()).is_some()
    }

    /// Holds a batch. Returns whether the held batches may wait for a turn.
    pub(crate) fn hold(&self, appends: &mut Appends, write: Write) -> bool {
        let bytes = write.checked.batch.bytes().len();
        let on_node = self.held_bytes.fetch_add(bytes, Relaxed) + bytes;
        appends.held_bytes += bytes;
        appends.held.push(write);
        appends.held_bytes < MAX_HELD_BYTES && on_node < MAX_NODE_HELD_BYTES
    }

    /// Passes the held batches to Raft. A holder of the append lock must do so before it waits for
    /// space, because they occupy some.
    pub(crate) fn send_held(&self, appends: &mut Appends) -> BoxFuture<'static, ()> {
        let bytes = std::mem::take(&mut appends.held_bytes);
        self.held_bytes.fetch_sub(bytes, Relaxed);
        let held = std::mem::take(&mut appends.held);
        // Raft would begin a round while this task yields.
        Box::pin(unconstrained(async move {
            for write in held {
                write.send().await;
            }
        }))
    }
}

impl Appends {
    pub(crate) fn holds_batches(&self) -> bool {
        !self.held.is_empty()
    }

    pub(crate) fn last_held(&self) -> Option<&CheckedBatch> {
        self.held.last().map(|it| &it.checked)
    }
}
