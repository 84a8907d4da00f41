//! Transactions as readers see them: the last stable offset, and the aborted batches below it.

use std::{
    collections::HashMap,
    sync::{Arc, atomic::Ordering},
};

use quipu_model::{Decision, Offset, ProducerId, batch::BatchHeader};

use super::{
    Inner, PartitionLog, ReadError,
    marker_index::IndexedMarker,
    producers::{MAX_OPEN_TRANSACTIONS, MAX_PRODUCERS, RESERVED_PRODUCERS, needs_marker},
    read::read_batches,
    segment::Segment,
    types::{AbortedTransaction, ProducerEntry, ReadBatches},
};

/// The maximum number of aborted transactions in one read.
const MAX_ABORTED_PER_READ: usize = 10_000;

impl Inner {
    /// Returns the value for [`PartitionLog::first_unstable`].
    pub(super) fn first_unstable(&self) -> u64 {
        let first = self.core.producers.unstable().first_offset();
        first.map_or(u64::MAX, Offset::get)
    }
}

impl PartitionLog {
    /// Returns the last stable offset for a high watermark. Every transaction with a record below
    /// it has a committed marker. It is at most `high_watermark`, which may be outdated.
    ///
    /// Takes the lock of the log only if a transaction below `high_watermark` is open or has just
    /// ended.
    pub fn stable_offset(&self, high_watermark: Offset) -> Offset {
        if high_watermark.get() <= self.first_unstable.load(Ordering::Acquire) {
            return high_watermark;
        }
        let core = &self.inner.lock().core;
        match core.producers.unstable().first_offset_at(high_watermark) {
            Some(first) => first.max(core.start_offset).min(high_watermark),
            None => high_watermark,
        }
    }

    /// Reports that the records below `high_watermark` are committed. Retention and compaction
    /// stop at the last stable offset that follows from it.
    pub fn set_committed(&self, high_watermark: Offset) {
        self.committed
            .store(high_watermark.get(), Ordering::Release);
        if high_watermark.get() > self.first_unstable.load(Ordering::Acquire) {
            let mut inner = self.inner.lock();
            inner.core.producers.set_committed(high_watermark);
            self.publish_first_unstable(&inner);
        }
    }

    pub(super) fn publish_first_unstable(&self, inner: &Inner) {
        self.first_unstable
            .store(inner.first_unstable(), Ordering::Release);
    }

    /// Returns `false` if the log has reached its limit of 25,000 open transactions.
    pub fn can_open_transaction(&self) -> bool {
        let table = &self.inner.lock().core.producers;
        table.unstable().open_producers().len() < MAX_OPEN_TRANSACTIONS
    }

    /// Returns `false` if the log has [`MAX_PRODUCERS`] that have not expired.
    pub fn can_add_producer(&self) -> bool {
        self.producer_places() > 0
    }

    /// Returns how many more producers the log can remember.
    pub fn producer_places(&self) -> usize {
        let core = &mut self.inner.lock().core;
        let (table, expiry_ms) = (&mut core.producers, core.config.producer_expiry_ms);
        // A partition that refuses all appends causes no checkpoint, which would do this.
        if table.len() >= MAX_PRODUCERS - RESERVED_PRODUCERS
            && let Some(now) = self.context.clock.confirmed()
            && table.expire_if_due(now, expiry_ms)
            && table.len() >= MAX_PRODUCERS
        {
            tracing::warn!(topic_id = %self.key.topic, partition = %self.key.partition, "a partition has {MAX_PRODUCERS} producers, and refuses new ones: reuse producers, or lower producer.id.expiration.ms");
        }
        MAX_PRODUCERS.saturating_sub(table.len())
    }

    /// Returns an offset after which the log has no marker and no aborted record, or `None` if it
    /// retains none of them. Uncommitted entries count.
    pub fn last_marker(&self) -> Option<Offset> {
        let core = &self.inner.lock().core;
        let last = core.producers.last_marker();
        last.filter(|it| *it >= core.log_start())
    }

    /// Returns the producers that have an open transaction, oldest transaction first.
    pub fn open_transactions(&self) -> Vec<(ProducerId, ProducerEntry)> {
        if self.first_unstable.load(Ordering::Acquire) == u64::MAX {
            return Vec::new();
        }
        let table = &self.inner.lock().core.producers;
        let open = table.unstable().open_producers();
        open.filter_map(|id| Some((id, table.entry(id)?))).collect()
    }

    /// Like [`Self::read`] up to a [stable offset](Self::stable_offset). Also returns the aborted
    /// transactions that have records in the batches, ordered by their first offsets. The read ends
    /// early if there are more than 10,000 of them. Blocks.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::read`].
    pub fn read_committed(
        &self,
        from: Offset,
        max_bytes: usize,
        stable: Offset,
    ) -> Result<(ReadBatches, Vec<AbortedTransaction>), ReadError> {
        self.read_decided(from, max_bytes, stable, false)
    }

    /// Like [`Self::read_committed`], but returns `None` instead of blocking.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::try_read`].
    pub fn try_read_committed(
        &self,
        from: Offset,
        max_bytes: usize,
        stable: Offset,
    ) -> Result<Option<(ReadBatches, Vec<AbortedTransaction>)>, ReadError> {
        let read = match self.try_read(from, max_bytes, stable)? {
            Some(read) if read.has_transactions => read,
            read => return Ok(read.map(|read| (read, Vec::new()))),
        };
        // Compaction may have replaced the segment since the read. The new one is sealed, so the
        // lookup declines.
        let segment = self.segment_of(from, stable)?;
        let markers = segment.and_then(|segment| MarkerLookup::new(self, &segment));
        let markers = markers.filter(MarkerLookup::is_in_memory);
        let listed = markers.map(|mut markers| markers.list_aborted(read, from, None));
        listed.transpose()
    }

    /// Like [`Self::read_committed`] up to a committed offset. With `aborts_open`, a transaction
    /// counts as aborted at `end` unless it has a marker before.
    pub(super) fn read_decided(
        &self,
        from: Offset,
        max_bytes: usize,
        end: Offset,
        aborts_open: bool,
    ) -> Result<(ReadBatches, Vec<AbortedTransaction>), ReadError> {
        loop {
            self.check_undamaged()?;
            let Some(segment) = self.segment_of(from, end)? else {
                return Ok((ReadBatches::empty(from), Vec::new()));
            };
            self.prepare_index(&segment);
            let read = read_batches(&segment, from, max_bytes, end)
                .map_err(|error| self.read_error(&segment, error))?;
            if !read.has_transactions {
                return Ok((read, Vec::new()));
            }
            // If compaction has replaced the segment meanwhile, it may also have removed the
            // markers of these batches.
            if let Some(mut markers) = MarkerLookup::new(self, &segment) {
                return markers.list_aborted(read, from, aborts_open.then_some(end));
            }
        }
    }
}

/// Returns the positions and headers of batches that a read has returned.
fn headers(bytes: &[u8]) -> impl Iterator<Item = (usize, BatchHeader)> {
    let at = |position: usize| Some((position, BatchHeader::parse(bytes.get(position..)?).ok()?));
    std::iter::successors(at(0), move |(position, header)| {
        at(position + header.total_len())
    })
}

/// Finds the markers for the batches of a segment in one consistent view of the log.
pub(super) struct MarkerLookup<'a> {
    log: &'a PartitionLog,
    /// The segment and all later ones.
    segments: Vec<Arc<Segment>>,
    /// The last result for each producer.
    found: HashMap<ProducerId, IndexedMarker>,
}

impl<'a> MarkerLookup<'a> {
    /// Returns `None` if the segment no longer belongs to the log.
    pub(super) fn new(log: &'a PartitionLog, segment: &Arc<Segment>) -> Option<Self> {
        let core = &log.inner.lock().core;
        let segments = core
            .segments()
            .skip_while(|held| !Arc::ptr_eq(held, segment));
        let segments: Vec<_> = segments.cloned().collect();
        (!segments.is_empty()).then(|| Self {
            log,
            segments,
            found: HashMap::new(),
        })
    }

    fn is_in_memory(&self) -> bool {
        let mut segments = self.segments.iter();
        segments.all(|it| !it.is_sealed() && it.has_markers_in_memory())
    }

    /// Returns the marker that decides a batch, or `None` if its transaction is open. Batches must
    /// be passed in the order of their offsets.
    pub(super) fn find(&mut self, batch: &BatchHeader) -> Result<Option<IndexedMarker>, ReadError> {
        if let Some(marker) = self.cached(batch) {
            return Ok(Some(marker));
        }
        let disk = &*self.log.context.disk;
        for segment in &self.segments {
            let next = segment.next_marker(disk, batch.producer_id, batch.base_offset);
            if let Some(marker) = next.map_err(|error| self.log.read_error(segment, error))? {
                self.found.insert(marker.producer, marker);
                return Ok(Some(marker));
            }
        }
        Ok(None)
    }

    /// Like [`Self::find`], as if the log ended at `cut` with an abort of each open transaction.
    fn find_before(
        &mut self,
        batch: &BatchHeader,
        cut: Option<Offset>,
    ) -> Result<Option<IndexedMarker>, ReadError> {
        let found = self.find(batch)?;
        let Some(offset) = cut.filter(|cut| found.is_none_or(|it| it.offset >= *cut)) else {
            return Ok(found);
        };
        let abort = IndexedMarker {
            producer: batch.producer_id,
            offset,
            decision: Decision::Abort,
        };
        self.found.insert(abort.producer, abort);
        Ok(Some(abort))
    }

    fn cached(&self, batch: &BatchHeader) -> Option<IndexedMarker> {
        let found = self.found.get(&batch.producer_id).copied();
        found.filter(|marker| marker.offset > batch.base_offset)
    }

    /// Lists the aborted transactions of a read that started at `from`. Ends the read before a
    /// transaction that is open or does not fit into the list.
    fn list_aborted(
        &mut self,
        read: ReadBatches,
        from: Offset,
        cut: Option<Offset>,
    ) -> Result<(ReadBatches, Vec<AbortedTransaction>), ReadError> {
        let (mut aborted, mut next_offset) = (Vec::new(), from);
        for (position, header) in headers(&read.bytes) {
            if needs_marker(&header) && self.cached(&header).is_none() {
                let fits = aborted.len() < MAX_ABORTED_PER_READ;
                let Some(marker) = self.find_before(&header, cut)?.filter(|_| fits) else {
                    let bytes = read.bytes.slice(..position);
                    return Ok((
                        ReadBatches {
                            bytes,
                            next_offset,
                            ..read
                        },
                        aborted,
                    ));
                };
                if marker.decision == Decision::Abort {
                    aborted.push(AbortedTransaction {
                        producer: marker.producer,
                        first_offset: header.base_offset,
                        marker_offset: marker.offset,
                    });
                }
            }
            next_offset = header.next_offset();
        }
        Ok((read, aborted))
    }
}
