//! Limits the groups of a node that replicate at the same time.
//!
//! A round through Raft costs about the same for one small batch as for ten. Without a limit, an
//! overload on many partitions queues up between the tasks of Raft, where it delays heartbeats
//! until leases expire. With the limit, it queues up in front of Raft, where the batches of a
//! partition meet and then share a round.
//!
//! A held batch has its place in the order of its partition. To the sequencer it is in flight, like
//! a batch in the queue of Raft.

use std::{
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use futures::future::BoxFuture;
use quipu_model::{RecordBatch, Term};
use quipu_storage::Reservation;
use tokio::{
    sync::{Mutex, OwnedSemaphorePermit, Semaphore},
    task::unconstrained,
};

use crate::{
    pending_append::PendingAppend,
    raft_handle::RaftHandle,
    type_config::{CallbackResponder, Proposal, WriteResult},
};

/// An overloaded node has fewer turns than places, so that little work queues before heartbeats.
const PLACES_PER_TURN: usize = 4;
/// So many bytes are worth a round of their own.
pub(crate) const MAX_HELD_BYTES: usize = 256 << 10;
/// Held batches have reserved room in the write-ahead log, which followers need too.
const MAX_NODE_HELD_BYTES: usize = 32 << 20;

/// Puts the batches of a partition in order.
pub(crate) type AppendLock = Mutex<Appends>;

/// Returns whether batches are on their way to Raft.
pub(crate) fn is_appending(lock: &AppendLock) -> bool {
    !lock.try_lock().is_ok_and(|it| !it.holds_batches())
}

/// The places for the rounds of all groups that a node leads.
#[derive(Debug)]
pub(crate) struct Rounds {
    /// For groups whose batches go to Raft at once. A group without a quorum keeps its place.
    direct: Arc<Semaphore>,
    /// For groups that have held their batches.
    pub(crate) turns: Semaphore,
    held_bytes: AtomicUsize,
}

/// What the append lock protects.
#[derive(Debug, Default)]
pub(crate) struct Appends {
    /// The place that the batches in flight share.
    place: Weak<OwnedSemaphorePermit>,
    held: Vec<Write>,
    held_bytes: usize,
    /// Whether a task waits for the turn of this partition.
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

impl Rounds {
    pub(crate) fn new(groups: usize) -> Self {
        Self {
            direct: Arc::new(Semaphore::new(groups)),
            turns: Semaphore::new((groups / PLACES_PER_TURN).max(1)),
            held_bytes: AtomicUsize::new(0),
        }
    }

    /// Returns a place for a batch, or `None` if it must be held.
    pub(crate) fn place_for(&self, appends: &mut Appends) -> Option<Arc<OwnedSemaphorePermit>> {
        if !appends.held.is_empty() || self.turns.available_permits() == 0 {
            return None;
        }
        appends.place.upgrade().or_else(|| {
            let place = Arc::new(Arc::clone(&self.direct).try_acquire_owned().ok()?);
            appends.place = Arc::downgrade(&place);
            Some(place)
        })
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
