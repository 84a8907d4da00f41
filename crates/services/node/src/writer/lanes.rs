//! Carries the writes of a front's clients to their partitions.
//!
//! Each partition has a *lane*: an idempotent producer with one batch in flight. The writes of all
//! connections share its batches, and keep their order across a failover.

use std::{
    collections::HashMap,
    fmt,
    pin::pin,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{future::maybe_done, poll};
use parking_lot::RwLock;
use quipu_metadata::{BrokerError, Outcome, Reason};
use quipu_model::{PartitionKey, RecordBatch, batch::BatchHeader};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    Records, Writer,
    epochs::{ProducerEpochs, Sequenced},
    gathering::Gathering,
    lane::{Lane, Waiting},
};
use crate::node::{LeaderCall, is_transient};

const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const DISK_FULL_BACKOFF: Duration = Duration::from_millis(250);
/// A lane keeps all its writes for this time, which covers an election. Then it keeps its share.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);

/// The reply of the leader for a batch, and the index of a write's first record in that batch.
pub type Stored<P> = Result<(P, u32), BrokerError>;

/// The part of a broker that writes for the clients of a protocol.
pub trait WriteSource: Sized + Send + Sync + 'static {
    type Write: Records;
    /// The position of a stored batch.
    type Position: Copy + Send + Sync;

    /// The time from the arrival of a write until it fails.
    const TIMEOUT: Duration;
    /// Readers decode a batch from its start, so writes share only batches up to this size.
    const BATCH_BYTES: usize = 256 << 10;
    /// Whether writes wait for space on a full disk. That time does not count.
    const WAITS_FOR_SPACE: bool = false;

    fn lanes(&self) -> &Lanes<Self>;

    /// Returns the call that appends a batch.
    fn append(&self, batch: RecordBatch) -> impl LeaderCall<Reply = Self::Position> + Send;

    /// Returns how many writes a batch may have, at least one. An error refuses all its writes.
    fn admit<'a>(
        &self,
        _first: &Self::Write,
        _all: impl Iterator<Item = &'a Self::Write> + Send,
    ) -> impl Future<Output = Result<usize, BrokerError>> + Send {
        std::future::ready(Ok(usize::MAX))
    }

    /// Receives the outcome of a write. If the node stops, the write is dropped instead.
    fn end(self: &Arc<Self>, write: Self::Write, stored: Stored<Self::Position>);

    /// Enqueues a write. It is stored once or not at all, and never before an earlier one.
    fn submit(self: &Arc<Self>, key: PartitionKey, write: Self::Write) {
        let lanes = self.lanes();
        // The lock of the table keeps an idle lane from ending meanwhile.
        if let Some(lane) = lanes.open.read().get(&key) {
            return lane.push(write);
        }
        let mut open = lanes.open.write();
        let lane = open.entry(key).or_insert_with(|| {
            let (front, lane) = (Arc::clone(self), Arc::new(Lane::new(Self::BATCH_BYTES)));
            let carrier = Carrier {
                front,
                lane: Arc::clone(&lane),
                key,
            };
            lanes
                .writer
                .node
                .tasks
                .spawn("lane", Box::pin(carrier.run()));
            lane
        });
        lane.push(write);
    }
}

/// The open lanes of a front.
pub struct Lanes<F: WriteSource> {
    writer: Arc<Writer>,
    open: RwLock<HashMap<PartitionKey, Arc<Lane<F::Write>>>>,
    /// The lanes share an id, and each start takes its next epoch.
    producers: ProducerEpochs,
    /// The number of lanes that wait for space on a disk.
    pub stalled: watch::Sender<usize>,
}

impl<F: WriteSource> fmt::Debug for Lanes<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lanes").finish_non_exhaustive()
    }
}

impl<F: WriteSource> Lanes<F> {
    pub fn new(writer: &Arc<Writer>) -> Self {
        Self {
            writer: Arc::clone(writer),
            open: RwLock::default(),
            producers: ProducerEpochs::default(),
            stalled: watch::Sender::new(0),
        }
    }

    /// Waits until the earlier writes for a partition have their outcome.
    pub async fn flush(&self, key: PartitionKey) {
        let lane = self
            .open
            .read()
            .get(&key)
            .map(|it| (it.backlog.lock().submitted, it.ended.subscribe()));
        if let Some((submitted, mut ended)) = lane {
            drop(ended.wait_for(|it| *it >= submitted).await);
        }
    }
}

/// Counts a lane as stalled.
struct Stall<'a>(&'a watch::Sender<usize>);

impl Drop for Stall<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|it| *it -= 1);
    }
}

/// The state that a lane keeps between its batches.
#[derive(Default)]
struct Progress {
    /// Empty after a failure. The next epoch then fences a late copy of the batch.
    producer: Option<Sequenced>,
    /// The last time at which a disk was full.
    full_at: Option<Instant>,
}

/// The task of a lane.
struct Carrier<F: WriteSource> {
    front: Arc<F>,
    lane: Arc<Lane<F::Write>>,
    key: PartitionKey,
}

impl<F: WriteSource> Carrier<F> {
    fn writer(&self) -> &Writer {
        &self.front.lanes().writer
    }

    async fn run(self) {
        if self
            .writer()
            .node
            .stop
            .run_until_cancelled(self.carry())
            .await
            .is_none()
        {
            self.front.lanes().open.write().remove(&self.key);
        }
    }

    async fn carry(&self) {
        let (mut progress, mut gathering) = (Progress::default(), Gathering::default());
        // `alone` is the number of the next writes that get a batch each.
        let (mut ended, mut alone) = (None, 0_usize);
        loop {
            let mut batch = self.lane.take(if alone > 0 { 0 } else { self.max_bytes() });
            alone = alone.saturating_sub(1);
            if batch.is_empty() {
                self.end(ended.take());
                if !self.lane.gather(1, IDLE_TIMEOUT).await {
                    let mut open = self.front.lanes().open.write();
                    if self.lane.backlog.lock().writes.is_empty() {
                        open.remove(&self.key);
                        return;
                    }
                }
                continue;
            }
            let started = Instant::now();
            let stored = {
                let mut storing = pin!(maybe_done(self.store(&mut batch, &mut progress)));
                // The batch starts before the clients wake, so its sync runs beside their replies.
                let _ = poll!(&mut storing);
                self.end(ended.take());
                storing.as_mut().await;
                storing.take_output()
            };
            // The invalid record of one client must not fail the writes of others.
            if batch.len() > 1 && matches!(&stored, Some(Err(error)) if blames_record(error)) {
                alone = batch.len();
                self.lane.put_back(batch);
                continue;
            }
            let count = batch.len() + self.lane.backlog.lock().writes.len();
            ended = stored.map(|it| (batch, it));
            if count > 1
                && self.lane.has_room()
                && let Some(limit) = gathering.limit(started.elapsed())
            {
                self.end(ended.take());
                gathering.record(self.lane.gather(count, limit).await);
            }
        }
    }

    fn max_bytes(&self) -> usize {
        let image = self.writer().node.metadata.image();
        let limit = image
            .topic_by_id(self.key.topic)
            .map_or(u32::MAX, |it| it.config.max_message_bytes);
        F::BATCH_BYTES.min((limit as usize).saturating_sub(BatchHeader::LEN))
    }

    fn end(&self, ended: Option<Ended<F>>) {
        let Some((batch, stored)) = ended else { return };
        let (count, mut next) = (batch.len() as u64, 0);
        for Waiting { write, .. } in batch {
            let index = next;
            next += write.count();
            self.front.end(write, stored.clone().map(|it| (it, index)));
        }
        self.lane.ended.send_modify(|it| *it += count);
    }

    /// Stores the admitted writes of a batch, and returns the others to the lane.
    async fn store(
        &self,
        batch: &mut Vec<Waiting<F::Write>>,
        progress: &mut Progress,
    ) -> Result<F::Position, BrokerError> {
        let (lanes, writer, key) = (self.front.lanes(), self.writer(), self.key);
        let arrived = batch[batch.len() - 1].arrived;
        let mut deadline = progress.full_at.map_or(arrived, |it| it.max(arrived)) + F::TIMEOUT;
        if Instant::now() >= deadline {
            let message =
                format!("partition {key} has not stored the earlier records in time: retry later");
            return Err(writer
                .node
                .with_partition_name(key, BrokerError::new(Reason::Overloaded, message)));
        }
        let admit = || {
            self.front
                .admit(&batch[0].write, batch.iter().map(Waiting::write))
        };
        let admitted = self.retry(batch, deadline, admit).await?;
        if admitted < batch.len() {
            self.lane.put_back(batch.split_off(admitted.max(1)));
        }
        let (batch, call) = (&*batch, |batch| self.front.append(batch));
        let (mut known, mut outcome, mut stall) =
            (progress.producer.take(), Outcome::Definite, None);
        let mut is_new = known.is_none();
        loop {
            let producer = match known {
                Some(producer) => producer,
                None => {
                    self.retry(batch, deadline, || lanes.producers.next(&writer.node))
                        .await?
                }
            };
            let attempt = || writer.attempt(key, producer, batch, &call);
            let error = match self.retry(batch, deadline, attempt).await {
                Ok(position) => {
                    let next = producer.next.plus(batch.count());
                    progress.producer = Some(Sequenced { next, ..producer });
                    return Ok(position);
                }
                Err(error) => error,
            };
            if error.outcome == Outcome::Indefinite {
                outcome = Outcome::Indefinite;
            }
            match error.reason {
                Reason::DiskFull if F::WAITS_FOR_SPACE => {
                    stall.get_or_insert_with(|| {
                        lanes.stalled.send_modify(|it| *it += 1);
                        Stall(&lanes.stalled)
                    });
                    sleep(DISK_FULL_BACKOFF).await;
                    deadline = *progress.full_at.insert(Instant::now()) + F::TIMEOUT;
                    known = Some(producer);
                }
                // The partition has forgotten the producer.
                Reason::OutOfOrderSequence
                | Reason::EarlierBatchMissing
                | Reason::ProducerFenced
                    if !is_new && outcome == Outcome::Definite =>
                {
                    (known, is_new) = (None, true)
                }
                _ => return Err(BrokerError { outcome, ..error }),
            }
        }
    }

    /// Retries a step of a batch. Waiting writes hold memory that other partitions need. The lanes
    /// that keep failing therefore divide a fixed amount, and refuse their newest writes.
    async fn retry<T, A: Future<Output = Result<T, BrokerError>>>(
        &self,
        batch: &[Waiting<F::Write>],
        deadline: Instant,
        step: impl Fn() -> A,
    ) -> Result<T, BrokerError> {
        let (writer, failing) = (self.writer(), OnceLock::new());
        let may_repeat = |error: &BrokerError| {
            if !is_transient(error) || batch[0].arrived.elapsed() < ELECTION_TIMEOUT {
                return is_transient(error);
            }
            let lanes =
                Arc::strong_count(failing.get_or_init(|| Arc::clone(&writer.failing_lanes))) - 1;
            let share = writer.memory.total() / 2 / lanes;
            let room = share.checked_sub(batch.iter().map(Records::size).sum());
            let unsent = BrokerError {
                outcome: Outcome::Definite,
                ..error.clone()
            };
            self.end(Some((
                self.lane.take_excess(room.unwrap_or(share)),
                Err(unsent),
            )));
            room.is_some()
        };
        writer
            .with_leader(self.key, deadline, may_repeat, step)
            .await
    }
}

type Ended<F> = (
    Vec<Waiting<<F as WriteSource>::Write>>,
    Result<<F as WriteSource>::Position, BrokerError>,
);

fn blames_record(error: &BrokerError) -> bool {
    use Reason::{BatchTooLarge, InvalidBatch, InvalidTimestamp};
    error.outcome == Outcome::Definite
        && matches!(
            error.reason,
            BatchTooLarge | InvalidBatch | InvalidTimestamp
        )
}
