//! The state of the producers of a log and of their transactions. It is derived only from the
//! batches of the log, including those that retention has deleted.

mod packed;
mod state;

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes};
use quipu_model::{
    Offset, ProducerId, TimestampMs, TopicConfig, TransactionNumber,
    batch::{BatchHeader, Marker},
};

use self::{packed::PackedProducers, state::ProducerState};
use super::{types::ProducerEntry, unstable::UnstableTransactions};

/// The number of batches that the log remembers for each producer. This is Kafka's limit for
/// in-flight batches.
pub const MAX_PRODUCER_BATCHES: usize = 5;

/// A checkpoint searches for expired producers this many times in each expiry.
const SEARCHES_PER_EXPIRY: i64 = 8;

/// The maximum time between two appends that counts towards the expiry, in milliseconds. A node
/// uses its own clock until it has compared it with others, and a jump must not expire producers.
const MAX_TIME_STEP_MS: i64 = 24 * 60 * 60 * 1000;

/// The maximum size of a stored table. A table in use can be half as large again. The manifest of a
/// copy has two tables, and must fit into one message.
const MAX_TABLE_BYTES: usize = 12 << 20;

/// A leader with this many producers refuses new ones. They fit into [`MAX_TABLE_BYTES`] with one
/// batch each.
pub const MAX_PRODUCERS: usize = 200_000;

/// The last places of a table, which no single application should get.
pub(super) const RESERVED_PRODUCERS: usize = MAX_PRODUCERS / 10;

/// The default expiry of a table that is nearly full. It is Kafka's default.
const CROWDED_EXPIRY_MS: u64 = 24 * 60 * 60 * 1000;

/// The entry that stands for the producers that a table has forgotten before the default expiry. It
/// has the time of their last batch. No batch has a negative id.
const FORGOTTEN: ProducerId = ProducerId::new(-2);

/// The entry that has the offset of the log's last marker. It outlives the producers, because the
/// offsets of a log with markers are no count of its records.
const LAST_MARKER: ProducerId = ProducerId::new(-3);

/// The last marker of a stored table that has ended transactions without that entry.
const UNKNOWN_MARKER: Offset = Offset::new(i64::MAX as u64);

/// The maximum number of open transactions. Their producers are never removed, so they must leave
/// room for others.
pub(super) const MAX_OPEN_TRANSACTIONS: usize = 25_000;

/// A table packs its producers once this many are new, or an eighth of them if that is more.
const MIN_PACKED: usize = 256;

const MAGIC: &[u8; 8] = b"QUIPUPRD";
/// The format of tables without transactions, which nodes of earlier versions can read.
const PLAIN_FORMAT: u32 = 1;
const TRANSACTIONS_FORMAT: u32 = 2;

/// Returns whether a batch contains records of a transaction. If compaction has emptied a batch,
/// its marker may be gone.
pub(super) fn needs_marker(header: &BatchHeader) -> bool {
    header.is_transactional() && !header.is_control() && header.record_count > 0
}

/// The newest batches and the transaction of each producer.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProducerTable {
    /// The producers that have written since the table was packed. They hide their packed states.
    recent: HashMap<ProducerId, ProducerState>,
    packed: Option<Box<PackedProducers>>,
    /// The number of recent producers that are not packed too.
    unpacked: u32,
    last_append_time: TimestampMs,
    /// The time of the last search for expired producers. It is not stored.
    expired_at: TimestampMs,
    /// Whether producers were removed before their time since [`Self::take_overflow`].
    has_overflowed: bool,
    unstable: UnstableTransactions,
}

type Sorted = Vec<(ProducerId, ProducerState)>;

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
        if header.is_control() {
            self.set_last_marker(base_offset);
        }
        // A mirror also copies markers that Kafka has emptied, and control batches of other types.
        if !header.producer_id.is_some() || header.is_control() && marker.is_none() {
            return;
        }
        let (state, unstable) = self.state_mut(header.producer_id, now);
        state.last_timestamp = state.last_timestamp.max(now);
        match marker {
            Some(marker) => state.record_marker(marker, base_offset, unstable),
            None => state.record_data(header, base_offset, unstable),
        }
        self.pack_if_due();
    }

    fn set_last_marker(&mut self, offset: Offset) {
        let (state, _) = self.state_mut(LAST_MARKER, TimestampMs::new(0));
        state.transaction.epoch_marker = Some(offset);
    }

    /// Returns an offset after which the log has no marker, or `None` if it never had one.
    pub(super) fn last_marker(&self) -> Option<Offset> {
        self.state(LAST_MARKER)?.transaction.epoch_marker
    }

    fn state(&self, id: ProducerId) -> Option<Cow<'_, ProducerState>> {
        let packed = || self.packed.as_ref()?.get(id).map(Cow::Owned);
        self.recent.get(&id).map(Cow::Borrowed).or_else(packed)
    }

    fn state_mut(
        &mut self,
        id: ProducerId,
        now: TimestampMs,
    ) -> (&mut ProducerState, &mut UnstableTransactions) {
        let state = self.recent.entry(id).or_insert_with(|| {
            let packed = self.packed.as_ref().and_then(|packed| packed.get(id));
            self.unpacked += u32::from(packed.is_none());
            packed.unwrap_or_else(|| ProducerState::new(now))
        });
        (state, &mut self.unstable)
    }

    /// Only new producers count, so a steady set of them stays in the map.
    fn pack_if_due(&mut self) {
        let packed = self.packed.as_ref().map_or(0, |packed| packed.count);
        if self.unpacked as usize > MIN_PACKED.max(packed / 8) {
            self.keep_newest(self.sorted(), MAX_TABLE_BYTES / 2 * 3);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.packed.as_ref().map_or(0, |packed| packed.count) + self.unpacked as usize
    }

    /// Returns the expiry that applies. Only the default gives way to new producers.
    fn expiry_ms(&self, configured_ms: u64) -> u64 {
        let is_crowded = self.len() >= MAX_PRODUCERS / 8 * 7;
        match is_crowded && configured_ms == TopicConfig::default().producer_expiry_ms {
            true => CROWDED_EXPIRY_MS,
            false => configured_ms,
        }
    }

    /// Returns the stored form of the packed producers.
    pub(super) fn packed_bytes(&mut self) -> Option<&mut Bytes> {
        self.packed.as_mut().map(|packed| &mut packed.bytes)
    }

    /// Returns whether producers were removed before their time since the last call.
    pub(super) fn take_overflow(&mut self) -> bool {
        std::mem::take(&mut self.has_overflowed)
    }

    fn sorted(&self) -> Sorted {
        let packed = self.packed.iter().flat_map(|packed| packed.iter());
        let mut all: Sorted = packed
            .filter(|it| !self.recent.contains_key(&it.0))
            .collect();
        all.extend(self.recent.iter().map(|(id, state)| (*id, state.clone())));
        // This sort only merges the packed producers with the others.
        all.sort_by_key(|it| it.0);
        all
    }

    fn replace_all(&mut self, all: Sorted) {
        self.packed = (all.len() > MIN_PACKED).then(|| Box::new(PackedProducers::of_sorted(&all)));
        self.recent = match self.packed {
            Some(_) => HashMap::new(),
            None => all.into_iter().collect(),
        };
        self.unpacked = self.recent.len() as u32;
    }

    /// Sets the time of the last append. If the clock has jumped, shifts the last activity time of
    /// each producer, so that the jump does not expire producers.
    fn set_time(&mut self, now: TimestampMs) {
        let step_ms = now.get().saturating_sub(self.last_append_time.get());
        self.last_append_time = now;
        if step_ms.saturating_abs() > MAX_TIME_STEP_MS {
            let jump_ms = step_ms - step_ms.clamp(0, MAX_TIME_STEP_MS);
            let mut all = self.sorted();
            for (_, state) in &mut all {
                let moved_ms = state.last_timestamp.get().saturating_add(jump_ms);
                state.last_timestamp = TimestampMs::new(moved_ms);
            }
            self.replace_all(all);
        }
    }

    /// Returns the producers with a batch from `offset` on, and those that are `marked` there.
    pub(super) fn changed_from(&self, offset: Offset, marked: &HashSet<ProducerId>) -> Self {
        let packed = self.packed.iter().filter(|it| it.written_to > offset);
        let packed = packed.flat_map(|packed| packed.iter());
        let packed = packed.filter(|it| it.1.written_to() > offset);
        let recent = self.recent.iter().filter(|it| it.1.written_to() > offset);
        let ids = packed.map(|it| it.0).chain(recent.map(|it| *it.0));
        let last_marker = self.last_marker().map(|_| LAST_MARKER);
        let changed = ids.chain(marked.iter().copied()).chain(last_marker);
        // A marked producer can have expired since. Its transaction must still end, so it gets an
        // empty state, which expires at once.
        let expired = || ProducerState::new(TimestampMs::new(0));
        let changed = changed.map(|id| (id, self.state(id).map_or_else(expired, Cow::into_owned)));
        let recent: HashMap<_, _> = changed.collect();
        Self {
            unpacked: recent.len() as u32,
            recent,
            last_append_time: self.last_append_time,
            unstable: self.unstable.clone(),
            ..Self::default()
        }
    }

    /// Applies the result of [`Self::changed_from`] to the state at its offset.
    pub(super) fn apply_changes(&mut self, changed: Self) {
        self.set_time(changed.last_append_time);
        for (id, new) in changed.sorted() {
            let (state, unstable) = self.state_mut(id, new.last_timestamp);
            unstable.replace_open(id, state.transaction.open_since, new.transaction.open_since);
            *state = new;
        }
        self.unstable.replace_ended(changed.unstable);
        self.pack_if_due();
    }

    pub(super) fn entry(&self, id: ProducerId) -> Option<ProducerEntry> {
        self.state(id).map(|state| state.entry())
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
        let Some(state) = self.state(header.producer_id) else {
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
        let all = self.sorted().into_iter().filter(|it| it.0.is_some());
        all.map(|(id, state)| (id, state.entry())).collect()
    }

    /// Like [`Self::expire`] at the time `now`, unless that has run recently. Returns whether it
    /// ran.
    pub(super) fn expire_if_due(&mut self, now: TimestampMs, expiry_ms: u64) -> bool {
        self.set_time(now);
        let since_ms = self
            .last_append_time
            .get()
            .saturating_sub(self.expired_at.get());
        let is_due = since_ms.saturating_mul(SEARCHES_PER_EXPIRY).unsigned_abs()
            >= self.expiry_ms(expiry_ms);
        if is_due {
            self.expire(Some(expiry_ms));
        }
        is_due
    }

    /// Removes the producers that have been idle for `expiry_ms`, and limits the size of the table.
    /// Producers with an open transaction stay.
    ///
    /// The time is this node's: timestamps come from producers, and one in the far future would
    /// make all other producers look idle.
    pub(super) fn expire(&mut self, expiry_ms: Option<u64>) {
        let mut oldest = i64::MIN;
        if let Some(expiry_ms) = expiry_ms.map(|it| self.expiry_ms(it)) {
            self.expired_at = self.last_append_time;
            oldest = self.expired_at.get().saturating_sub_unsigned(expiry_ms);
        }
        let mut all = self.sorted();
        self.retain(&mut all, |it| {
            it.is_open() || it.last_timestamp.get() >= oldest
        });
        self.keep_newest(all, MAX_TABLE_BYTES);
    }

    /// Removes the producers that do not stay, and notes the newest of them as [`FORGOTTEN`].
    fn retain(&self, all: &mut Sorted, mut stays: impl FnMut(&ProducerState) -> bool) {
        let removed = all.extract_if(.., |(id, state)| match *id {
            FORGOTTEN => true,
            LAST_MARKER => false,
            _ => !stays(state),
        });
        let newest = removed.map(|it| it.1.last_timestamp).max();
        let usual = Duration::from_millis(TopicConfig::default().producer_expiry_ms);
        if let Some(time) = newest.filter(|it| self.last_append_time.since(*it) < usual) {
            let at = usize::from(all.first().is_some_and(|it| it.0 == LAST_MARKER));
            all.insert(at, (FORGOTTEN, ProducerState::new(time)));
        }
    }

    /// Returns the last time at which a producer has written that the table has forgotten before
    /// the default expiry.
    pub(super) fn forgotten_until(&self) -> Option<TimestampMs> {
        self.state(FORGOTTEN).map(|it| it.last_timestamp)
    }

    /// Replaces the producers by `all`, within a stored size of `max_bytes`. The oldest ones first
    /// lose their earlier batches, whose repetition is still recognized. That suffices for
    /// [`MAX_PRODUCERS`], which only the batches of a mirror can exceed.
    fn keep_newest(&mut self, mut all: Sorted, max_bytes: usize) {
        let is_plain = all.iter().all(|it| it.1.is_plain());
        let bytes: usize = all.iter().map(|it| it.1.encoded_len(is_plain)).sum();
        let mut excess = bytes.saturating_sub(max_bytes);
        if excess > 0 {
            all.sort_by_key(|(_, state)| state.last_timestamp);
            for (_, state) in all.iter_mut().filter(|it| !it.1.is_open()) {
                if excess > 0 {
                    let before = state.encoded_len(is_plain);
                    state.batches.drain(..state.batches.len().saturating_sub(1));
                    excess = excess.saturating_sub(before - state.encoded_len(is_plain));
                }
            }
            self.has_overflowed |= excess > 0;
            self.retain(&mut all, |state| {
                let stays = excess == 0 || state.is_open();
                if !stays {
                    excess = excess.saturating_sub(state.encoded_len(is_plain));
                }
                stays
            });
            all.sort_unstable_by_key(|it| it.0);
        }
        self.replace_all(all);
    }

    /// Encodes the table as a `.producers` file. See `docs/on-disk-format.md`.
    pub(super) fn encode(&self) -> Vec<u8> {
        let all = self.sorted();
        let is_plain =
            self.unstable.first_offset().is_none() && all.iter().all(|it| it.1.is_plain());
        let mut out = MAGIC.to_vec();
        out.put_u32_le(match is_plain {
            true => PLAIN_FORMAT,
            false => TRANSACTIONS_FORMAT,
        });
        out.put_i64_le(self.last_append_time.get());
        out.put_u32_le(all.len() as u32);
        for (id, state) in &all {
            state.encode(*id, is_plain, &mut out);
        }
        if !is_plain {
            self.unstable.encode_ended(&mut out);
        }
        out.put_u32_le(crc32fast::hash(&out));
        out.shrink_to_fit();
        out
    }

    /// Decodes a `.producers` file. Returns `None` if it is invalid; the table is then rebuilt from
    /// the batches.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        Self::decode_shared(&Bytes::copy_from_slice(bytes))
    }

    /// Like [`Self::decode`], but a large table uses the memory of `bytes`.
    pub(super) fn decode_shared(bytes: &Bytes) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        if crc32fast::hash(body) != u32::from_le_bytes(*crc) {
            return None;
        }
        let mut rest = bytes.slice_ref(body.strip_prefix(MAGIC.as_slice())?);
        let is_plain = match rest.try_get_u32_le().ok()? {
            PLAIN_FORMAT => true,
            TRANSACTIONS_FORMAT => false,
            _ => return None,
        };
        let mut table = Self {
            last_append_time: TimestampMs::new(rest.try_get_i64_le().ok()?),
            ..Self::default()
        };
        let count = rest.try_get_u32_le().ok()? as usize;
        let mut has_markers = false;
        let packed = PackedProducers::take(&mut rest, (count, is_plain), |id, state| {
            has_markers |= state.transaction.last_ended != TransactionNumber::default();
            let open_since = state.transaction.open_since;
            table.unstable.replace_open(id, None, open_since);
        })?;
        if !is_plain {
            table.unstable.decode_ended(&mut &rest[..])?;
        }
        match count > MIN_PACKED {
            true => table.packed = Some(Box::new(packed)),
            false => table.replace_all(packed.iter().collect()),
        }
        if has_markers && table.last_marker().is_none() {
            table.set_last_marker(UNKNOWN_MARKER);
        }
        Some(table)
    }
}

#[cfg(test)]
mod tests;
