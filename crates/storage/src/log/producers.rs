//! The state of the producers of a log and of their transactions. It is derived only from the
//! batches of the log, including those that retention has deleted.

use std::collections::{HashMap, HashSet, VecDeque};

use bytes::{Buf, BufMut};
use quipu_model::{
    Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs, TransactionNumber,
    batch::{BatchHeader, Marker},
};

use super::{
    types::{ProducerBatch, ProducerEntry},
    unstable::UnstableTransactions,
};

/// The number of batches that the log remembers for each producer. This is Kafka's limit for
/// in-flight batches.
pub const MAX_PRODUCER_BATCHES: usize = 5;

/// The time after which an inactive producer is removed, in milliseconds. It is checked when a
/// segment is closed. The time is measured by this node's clock: timestamps come from producers,
/// and one in the far future would make all other producers look inactive.
const EXPIRY_MS: i64 = 7 * 24 * 60 * 60 * 1000;

/// The maximum time between two appends that counts towards the expiry, in milliseconds. A node
/// uses its own clock until it has compared it with others, and a jump must not expire producers.
const MAX_TIME_STEP_MS: i64 = 24 * 60 * 60 * 1000;

/// The maximum number of producers that are kept when a segment is closed. The most recent ones
/// stay. Between two closes, there can be at most twice as many.
const MAX_PRODUCERS: usize = 50_000;

/// The maximum number of open transactions. Their producers are never removed, so they must leave
/// room for others.
pub(super) const MAX_OPEN_TRANSACTIONS: usize = MAX_PRODUCERS / 2;

const MAGIC: &[u8; 8] = b"QUIPUPRD";
/// The format of tables without transactions, which nodes of earlier versions can read.
const PLAIN_FORMAT: u32 = 1;
const TRANSACTIONS_FORMAT: u32 = 2;
/// The encoding of an absent offset.
const NO_OFFSET: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct TransactionState {
    open_since: Option<Offset>,
    last_ended: TransactionNumber,
    /// The offset of the marker that set the producer's epoch, if a marker did.
    epoch_marker: Option<Offset>,
}

impl TransactionState {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.open_since.map_or(NO_OFFSET, Offset::get));
        out.put_u64_le(self.last_ended.get());
        out.put_u64_le(self.epoch_marker.map_or(NO_OFFSET, Offset::get));
    }

    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let offset = |number| (number != NO_OFFSET).then_some(Offset::new(number));
        Some(Self {
            open_since: offset(bytes.try_get_u64_le().ok()?),
            last_ended: TransactionNumber::new(bytes.try_get_u64_le().ok()?),
            epoch_marker: offset(bytes.try_get_u64_le().ok()?),
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ProducerState {
    epoch: ProducerEpoch,
    last_timestamp: TimestampMs,
    batches: VecDeque<ProducerBatch>,
    transaction: TransactionState,
}

impl ProducerState {
    fn record_data(
        &mut self,
        header: &BatchHeader,
        base_offset: Offset,
        unstable: &mut UnstableTransactions,
    ) {
        if self.epoch != header.producer_epoch {
            self.set_epoch(header.producer_epoch, None);
        }
        if self.batches.len() == MAX_PRODUCER_BATCHES {
            self.batches.pop_front();
        }
        self.batches.push_back(ProducerBatch {
            first: header.base_sequence,
            last: header.last_sequence(),
            base_offset,
        });
        if needs_marker(header) && self.transaction.open_since.is_none() {
            self.transaction.open_since = Some(base_offset);
            unstable.begin(base_offset, header.producer_id);
        }
    }

    fn record_marker(
        &mut self,
        marker: Marker,
        offset: Offset,
        unstable: &mut UnstableTransactions,
    ) {
        if marker.producer.epoch > self.epoch {
            self.set_epoch(marker.producer.epoch, Some(offset));
        }
        self.transaction.last_ended = self.transaction.last_ended.max(marker.number);
        if let Some(first_offset) = self.transaction.open_since.take() {
            unstable.end(first_offset, offset);
        }
    }

    fn set_epoch(&mut self, epoch: ProducerEpoch, marker_offset: Option<Offset>) {
        self.epoch = epoch;
        self.batches.clear();
        self.transaction.epoch_marker = marker_offset;
    }

    fn is_open(&self) -> bool {
        self.transaction.open_since.is_some()
    }
}

/// Returns whether a batch contains records of a transaction. If compaction has emptied a batch,
/// its marker may be gone.
pub(super) fn needs_marker(header: &BatchHeader) -> bool {
    header.is_transactional() && !header.is_control() && header.record_count > 0
}

/// The newest batches and the transaction of each producer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ProducerTable {
    producers: HashMap<ProducerId, ProducerState>,
    last_append_time: TimestampMs,
    unstable: UnstableTransactions,
}

impl ProducerTable {
    /// Records that a batch with this header was appended at `base_offset`. `marker` is its
    /// content if it is a marker.
    pub(super) fn record_batch(
        &mut self,
        header: &BatchHeader,
        marker: Option<Marker>,
        base_offset: Offset,
        now: TimestampMs,
    ) {
        self.set_time(now);
        // A mirror also copies markers that Kafka has emptied, and control batches of other types.
        if !header.producer_id.is_some() || header.is_control() && marker.is_none() {
            return;
        }
        let state = self
            .producers
            .entry(header.producer_id)
            .or_insert_with(|| ProducerState {
                epoch: ProducerEpoch::new(-1),
                last_timestamp: now,
                batches: VecDeque::with_capacity(1),
                transaction: TransactionState::default(),
            });
        state.last_timestamp = state.last_timestamp.max(now);
        match marker {
            Some(marker) => state.record_marker(marker, base_offset, &mut self.unstable),
            None => state.record_data(header, base_offset, &mut self.unstable),
        }
        if self.producers.len() > 2 * MAX_PRODUCERS {
            self.expire();
        }
    }

    /// Sets the time of the last append. If the clock has jumped, shifts the last activity time of
    /// each producer, so that the jump does not expire producers.
    fn set_time(&mut self, now: TimestampMs) {
        let step_ms = now.get().saturating_sub(self.last_append_time.get());
        self.last_append_time = now;
        if step_ms.saturating_abs() > MAX_TIME_STEP_MS {
            let jump_ms = step_ms - step_ms.clamp(0, MAX_TIME_STEP_MS);
            for state in self.producers.values_mut() {
                let moved_ms = state.last_timestamp.get().saturating_add(jump_ms);
                state.last_timestamp = TimestampMs::new(moved_ms);
            }
        }
    }

    /// Returns the producers with a batch from `offset` on, and those that are `marked` there.
    pub(super) fn changed_from(&self, offset: Offset, marked: &HashSet<ProducerId>) -> Self {
        let changed = self.producers.iter().filter(|(id, state)| {
            marked.contains(id)
                || state
                    .batches
                    .back()
                    .is_some_and(|it| it.base_offset >= offset)
        });
        Self {
            producers: changed.map(|(id, state)| (*id, state.clone())).collect(),
            last_append_time: self.last_append_time,
            unstable: self.unstable.clone(),
        }
    }

    /// Applies the result of [`Self::changed_from`] to the state at its offset.
    pub(super) fn apply_changes(&mut self, changed: Self) {
        self.set_time(changed.last_append_time);
        for (id, state) in changed.producers {
            let now_open = state.transaction.open_since;
            let replaced = self.producers.insert(id, state);
            let was_open = replaced.and_then(|it| it.transaction.open_since);
            self.unstable.replace_open(id, was_open, now_open);
        }
        self.unstable.replace_ended(changed.unstable);
    }

    pub(super) fn entry(&self, id: ProducerId) -> Option<ProducerEntry> {
        let state = self.producers.get(&id)?;
        Some(ProducerEntry {
            epoch: state.epoch,
            batches: state.batches.iter().copied().collect(),
            open_since: state.transaction.open_since,
            last_ended: state.transaction.last_ended,
            last_write: state.last_timestamp,
        })
    }

    pub(super) fn unstable(&self) -> &UnstableTransactions {
        &self.unstable
    }

    /// Records that the markers below `high_watermark` are committed.
    pub(super) fn set_committed(&mut self, high_watermark: Offset) {
        self.unstable.set_committed(high_watermark);
    }

    /// Returns whether a batch of the log is needed to rebuild the state of its producer.
    pub(super) fn depends_on(&self, header: &BatchHeader, marker: Option<Marker>) -> bool {
        let Some(state) = self.producers.get(&header.producer_id) else {
            return false;
        };
        let offset = header.base_offset;
        match marker {
            Some(marker) => {
                // Kafka's markers have no number that a rebuilt table would need.
                (marker.number.get() > 0 && marker.number >= state.transaction.last_ended)
                    || state.transaction.epoch_marker == Some(offset)
            }
            None => state.batches.iter().any(|kept| kept.base_offset == offset),
        }
    }

    /// Returns all producers, ordered by their ids.
    pub(crate) fn entries(&self) -> Vec<(ProducerId, ProducerEntry)> {
        let mut ids: Vec<_> = self.producers.keys().copied().collect();
        ids.sort_unstable();
        ids.into_iter()
            .filter_map(|id| Some((id, self.entry(id)?)))
            .collect()
    }

    /// Removes inactive producers, and the oldest ones if there are too many. Producers with an
    /// open transaction stay.
    pub(super) fn expire(&mut self) {
        let oldest = self.last_append_time.get().saturating_sub(EXPIRY_MS);
        self.producers
            .retain(|_, state| state.is_open() || state.last_timestamp.get() >= oldest);
        if self.producers.len() > MAX_PRODUCERS {
            let mut ages: Vec<_> = self
                .producers
                .iter()
                .filter(|(_, state)| !state.is_open())
                .map(|(id, state)| (state.last_timestamp, *id))
                .collect();
            ages.sort_unstable();
            for (_, id) in ages.iter().take(self.producers.len() - MAX_PRODUCERS) {
                self.producers.remove(id);
            }
        }
    }

    /// Encodes the table as a `.producers` file. See `docs/on-disk-format.md`.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(32 + self.producers.len() * 64);
        out.put_slice(MAGIC);
        let is_plain = self.is_plain();
        out.put_u32_le(match is_plain {
            true => PLAIN_FORMAT,
            false => TRANSACTIONS_FORMAT,
        });
        out.put_i64_le(self.last_append_time.get());
        out.put_u32_le(self.producers.len() as u32);
        let mut sorted: Vec<_> = self.producers.iter().collect();
        sorted.sort_unstable_by_key(|(id, _)| **id);
        for (id, state) in sorted {
            out.put_i64_le(id.get());
            out.put_i16_le(state.epoch.get());
            out.put_i64_le(state.last_timestamp.get());
            out.put_u8(state.batches.len() as u8);
            for batch in &state.batches {
                out.put_i32_le(batch.first.get());
                out.put_i32_le(batch.last.get());
                out.put_u64_le(batch.base_offset.get());
            }
            if !is_plain {
                state.transaction.encode(&mut out);
            }
        }
        if !is_plain {
            self.unstable.encode_ended(&mut out);
        }
        let crc = crc32fast::hash(&out);
        out.put_u32_le(crc);
        out
    }

    fn is_plain(&self) -> bool {
        let is_plain = |state: &ProducerState| state.transaction == TransactionState::default();
        self.unstable.first_offset().is_none() && self.producers.values().all(is_plain)
    }

    /// Decodes a `.producers` file. Returns `None` if it is invalid; the table is then rebuilt from
    /// the batches.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
            return None;
        }
        let mut rest = body.strip_prefix(MAGIC.as_slice())?;
        let is_plain = match rest.try_get_u32_le().ok()? {
            PLAIN_FORMAT => true,
            TRANSACTIONS_FORMAT => false,
            _ => return None,
        };
        let last_append_time = TimestampMs::new(rest.try_get_i64_le().ok()?);
        let count = rest.try_get_u32_le().ok()?;
        let mut producers = HashMap::new();
        let mut unstable = UnstableTransactions::default();
        for _ in 0..count {
            let id = ProducerId::new(rest.try_get_i64_le().ok()?);
            let epoch = ProducerEpoch::new(rest.try_get_i16_le().ok()?);
            let last_timestamp = TimestampMs::new(rest.try_get_i64_le().ok()?);
            let batches = (0..rest.try_get_u8().ok()?).map(|_| {
                Some(ProducerBatch {
                    first: Sequence::new(rest.try_get_i32_le().ok()?),
                    last: Sequence::new(rest.try_get_i32_le().ok()?),
                    base_offset: Offset::new(rest.try_get_u64_le().ok()?),
                })
            });
            let batches = batches.collect::<Option<_>>()?;
            let transaction = match is_plain {
                true => TransactionState::default(),
                false => TransactionState::decode(&mut rest)?,
            };
            if let Some(first_offset) = transaction.open_since {
                unstable.begin(first_offset, id);
            }
            let state = ProducerState {
                epoch,
                last_timestamp,
                batches,
                transaction,
            };
            producers.insert(id, state);
        }
        if !is_plain {
            unstable.decode_ended(&mut rest)?;
        }
        Some(Self {
            producers,
            last_append_time,
            unstable,
        })
    }
}
