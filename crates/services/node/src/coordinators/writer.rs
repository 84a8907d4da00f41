//! Writes the records of a coordinator in order, and sends the replies when the records are stored.

use std::{collections::VecDeque, fmt, mem, pin::Pin, task::Poll, time::Duration};

use futures::{
    FutureExt,
    future::{BoxFuture, MaybeDone, maybe_done, poll_fn},
};
use quipu_coordinator::{StateMachine, StoredRecord};
use quipu_metadata::BrokerError;
use quipu_model::{
    LeaderEpoch, Offset, TimestampMs,
    batch::{BatchBuilder, Compression},
};
use quipu_replication::{AppendError, Partition};
use tokio::time::Instant;

use super::parts::{Encoded, split};

/// Called when all earlier records are stored, or with an error when a write has failed.
pub(super) type Completion = Box<dyn FnOnce(Result<(), BrokerError>) + Send>;

/// A batch that is on its way into the log.
struct Write {
    append: MaybeDone<BoxFuture<'static, Result<(), AppendError>>>,
    /// The end of the log if the write succeeds.
    end: Offset,
    /// The number of events that have records in the batch.
    events: usize,
    completions: Vec<Completion>,
}

/// What follows the open batch.
enum Queued {
    Part(Encoded, TimestampMs),
    Completion(Completion),
}

/// Writes only in the leader epoch in which the coordinator loaded its state. In any other epoch,
/// writes fail.
pub(super) struct Writer {
    partition: Partition,
    epoch: LeaderEpoch,
    batch_builder: BatchBuilder,
    batch_events: usize,
    /// The completions that wait for the open batch.
    batch_completions: Vec<Completion>,
    /// The rest of an event that exceeds a batch. The open batch is full unless this is empty.
    queued: VecDeque<Queued>,
    /// The time until which the open batch waits for more records, because no caller waits for it.
    held_until: Option<Instant>,
    /// The oldest write comes first. Each later one names its offset. Otherwise, it could succeed
    /// after an earlier one has failed, which would leave a gap in the state.
    in_flight: VecDeque<Write>,
    may_overlap: bool,
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer")
            .field("epoch", &self.epoch)
            .finish_non_exhaustive()
    }
}

impl Writer {
    /// The size at which a batch is full, in bytes.
    const TARGET_BATCH_BYTES: usize = 512 << 10;
    /// A larger event is stored in parts. Version 0.5.0 cannot read those, and writes none as
    /// large.
    const MAX_EVENT_BYTES: usize = 15 << 20;
    const MAX_HOLD: Duration = Duration::from_millis(1);
    const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

    pub(super) fn new(partition: Partition, epoch: LeaderEpoch, may_overlap: bool) -> Self {
        Self {
            partition,
            epoch,
            batch_builder: BatchBuilder::new(Compression::None),
            batch_events: 0,
            batch_completions: Vec::new(),
            queued: VecDeque::new(),
            held_until: None,
            in_flight: VecDeque::with_capacity(1),
            may_overlap,
        }
    }

    /// Returns whether the open batch accepts more records.
    pub(super) fn has_capacity(&self) -> bool {
        self.batch_builder.len_bytes() < Self::TARGET_BATCH_BYTES
    }

    /// Returns whether all records are stored.
    pub(super) fn is_idle(&self) -> bool {
        self.batch_builder.is_empty() && self.in_flight.is_empty()
    }

    /// Adds the records of an event.
    pub(super) fn append<S: StateMachine>(&mut self, records: &[S::Record], now: TimestampMs) {
        self.batch_events += usize::from(!records.is_empty());
        let encoded = records.iter().map(StoredRecord::encode);
        if !S::HAS_LARGE_EVENTS || records.is_empty() {
            return encoded.for_each(|it| self.add(&it, now));
        }
        let encoded = Vec::from_iter(encoded);
        let size = |(key, value): &Encoded| key.len() + value.as_ref().map_or(0, Vec::len);
        let bytes: usize = encoded.iter().map(size).sum();
        if bytes <= Self::MAX_EVENT_BYTES && self.queued.is_empty() {
            return encoded.iter().for_each(|it| self.add(it, now));
        }
        let parts = split(encoded).into_iter();
        self.queued.extend(parts.map(|it| Queued::Part(it, now)));
        self.fill();
    }

    fn add(&mut self, (key, value): &Encoded, now: TimestampMs) {
        self.batch_builder
            .append(now, Some(key), value.as_deref(), &[]);
    }

    /// Moves what is queued into the open batch, until that is full.
    fn fill(&mut self) {
        loop {
            let has_capacity = self.has_capacity();
            let fits = |it: &mut Queued| has_capacity || matches!(it, Queued::Completion(_));
            match self.queued.pop_front_if(fits) {
                Some(Queued::Part(part, now)) => self.add(&part, now),
                Some(Queued::Completion(completion)) => self.batch_completions.push(completion),
                None => return,
            }
        }
    }

    /// Lets the records that are added next wait for others, unless they join an open batch.
    pub(super) fn hold(&mut self) {
        if self.batch_builder.is_empty() {
            self.held_until = Some(Instant::now() + Self::MAX_HOLD);
        }
    }

    /// Ends the wait of the open batch.
    pub(super) fn release(&mut self) {
        self.held_until = None;
    }

    pub(super) fn held_until(&self) -> Option<Instant> {
        self.held_until
    }

    /// Calls `completion` when all records that were added so far are stored.
    pub(super) fn when_stored(&mut self, completion: Completion) {
        if !self.queued.is_empty() {
            self.queued.push_back(Queued::Completion(completion));
        } else if !self.batch_builder.is_empty() {
            self.batch_completions.push(completion);
        } else if let Some(last) = self.in_flight.back_mut() {
            last.completions.push(completion);
        } else {
            completion(Ok(()));
        }
    }

    /// A write overlaps only that of a single event. Many callers would otherwise form three groups
    /// that take turns, and each of them would wait for three syncs instead of two.
    fn may_start(&self) -> bool {
        match self.in_flight.len() {
            0 => true,
            1 => self.may_overlap && self.in_flight[0].events == 1,
            _ => false,
        }
    }

    /// Starts to write the open batch, unless it is empty, is held, or must wait for another one.
    ///
    /// # Errors
    /// Returns an error if the batch cannot be built.
    pub(super) fn flush(&mut self) -> Result<(), BrokerError> {
        let is_held = self.held_until.is_some() && self.has_capacity();
        if self.batch_builder.is_empty() || is_held || !self.may_start() {
            return Ok(());
        }
        let batch_builder = mem::replace(
            &mut self.batch_builder,
            BatchBuilder::new(Compression::None),
        );
        self.release();
        let records = u64::from(batch_builder.len_records());
        let batch = batch_builder.build()?;
        let earlier_end = self.in_flight.back().map(|it| it.end);
        let base = earlier_end.unwrap_or_else(|| self.partition.end_offset());
        let (partition, epoch) = (self.partition.clone(), self.epoch);
        let append = async move {
            let timeout = Self::WRITE_TIMEOUT;
            let appended = match earlier_end {
                Some(_) => partition.append_at((epoch, base), batch, timeout).await,
                None => partition.append_in_epoch(epoch, batch, timeout).await,
            };
            appended.map(drop)
        };
        self.in_flight.push_back(Write {
            append: maybe_done(append.boxed()),
            end: base.plus(records),
            events: mem::take(&mut self.batch_events),
            completions: mem::take(&mut self.batch_completions),
        });
        self.fill();
        Ok(())
    }

    /// Waits until the next write is finished, and calls its completions. Never resolves if no
    /// write is in flight.
    ///
    /// # Errors
    /// Returns an error if the write failed or its outcome is unknown. Later records are then not
    /// stored either.
    pub(super) async fn complete_next(&mut self) -> Result<(), AppendError> {
        let oldest = poll_fn(|context| {
            // The first poll gives an append its place in the log.
            for write in &mut self.in_flight {
                let _ = write.append.poll_unpin(context);
            }
            let oldest = self.in_flight.front_mut();
            let result = oldest.and_then(|it| Pin::new(&mut it.append).take_output());
            result.map_or(Poll::Pending, Poll::Ready)
        });
        oldest.await?;
        let stored = self.in_flight.pop_front();
        for completion in stored.into_iter().flat_map(|it| it.completions) {
            completion(Ok(()));
        }
        Ok(())
    }

    /// Fails all completions whose records are not stored yet.
    pub(super) fn fail(&mut self, error: &BrokerError) {
        for queued in self.queued.drain(..) {
            if let Queued::Completion(completion) = queued {
                self.batch_completions.push(completion);
            }
        }
        for completion in self
            .in_flight
            .drain(..)
            .flat_map(|it| it.completions)
            .chain(self.batch_completions.drain(..))
        {
            completion(Err(error.clone()));
        }
    }
}
