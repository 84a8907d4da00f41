//! Delivers new entries to the consumers of a group, and finishes them.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use quipu_metadata::BrokerError;
use quipu_proto::internal::v1::{
    EntryId, PendingEntry, StreamGroupChange, StreamPosition, stream_record::Change,
};

use super::{Effects, Ledger, full, group::change_of};
use crate::{extent::Extent, id::IdExt};

const MAX_PENDING: usize = 100_000;

/// A request of a consumer.
#[derive(Clone, Debug)]
pub(crate) struct Reader {
    pub(crate) group: Bytes,
    pub(crate) consumer: Bytes,
    pub(crate) token: u64,
}

/// What a consumer may read from the log.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) position: StreamPosition,
    pub(crate) extent: Arc<Extent>,
    pub(crate) max_count: u64,
    /// The offsets that an earlier attempt of the request has received.
    pub(crate) repeated: Option<Range<u64>>,
}

/// The entries that a consumer has read from the log.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) from: StreamPosition,
    pub(crate) next: u64,
    /// The ids with the sizes of the entries.
    pub(crate) entries: Vec<(EntryId, u32)>,
    pub(crate) is_finished: bool,
    /// Whether the consumer has read without asking for a plan.
    pub(crate) is_assumed: bool,
}

impl Delivery {
    /// Returns the position of the group after the delivery.
    pub(crate) fn position(&self) -> StreamPosition {
        let mut position = StreamPosition {
            next: self.next,
            ..self.from
        };
        if let Some((last, _)) = self.entries.last() {
            (position.last_id, position.entries_read) = (Some(*last), Some(last.sequence));
            position.is_ahead = false;
        }
        position
    }

    fn fits(&self, plan: &Plan) -> bool {
        plan.repeated.is_none()
            && self.entries.len() as u64 <= plan.max_count
            && self
                .entries
                .iter()
                .all(|(id, _)| plan.extent.contains(id.offset()))
    }
}

impl Ledger {
    /// Returns the offset of the next entry that a group delivers.
    pub(crate) fn next_offset(&self, group: &[u8]) -> Result<u64, BrokerError> {
        Ok(self.extent.first_from(self.group(group)?.position.next))
    }

    /// Returns the number of entries that may become pending, which is not 0.
    pub(super) fn pending_room(&self, group: &[u8]) -> Result<u64, BrokerError> {
        self.memory.check_room()?;
        match MAX_PENDING.saturating_sub(self.group(group)?.pending.len()) {
            0 => Err(full(format!(
                "the group has {MAX_PENDING} pending entries: acknowledge them with XACK, or read with NOACK"
            ))),
            room => Ok(room as u64),
        }
    }

    /// Finishes the pending entries that the stream has lost, if the group can take no further one.
    /// No command could deliver them again.
    pub(crate) fn make_room(&mut self, name: &Bytes, effects: &mut Effects) {
        let (Ok(group), Err(_)) = (self.group(name), self.pending_room(name)) else {
            return;
        };
        let ids = group.pending.keys().copied();
        let finished = Vec::from_iter(ids.filter(|id| !self.extent.contains(id.offset())));
        if !finished.is_empty() {
            self.tally(name).outcomes.lost += finished.len() as u64;
            let change = StreamGroupChange {
                finished,
                ..change_of(name)
            };
            self.write(Change::Group(change), effects);
        }
    }

    pub(crate) fn plan(&self, reader: &Reader, is_finished: bool) -> Result<Plan, BrokerError> {
        let group = self.group(&reader.group)?;
        let last = group.consumers.get(&reader.consumer).map(|it| &it.stored);
        let repeated = last
            .filter(|it| it.token == reader.token)
            .map(|it| it.first..it.end);
        let recent = || {
            self.recent
                .iter()
                .find(|it| it.0 == reader.token)
                .map(|it| it.1.clone())
        };
        let repeated = repeated.or_else(recent);
        let max_count = match is_finished || repeated.is_some() {
            true => u64::MAX,
            false => self.pending_room(&reader.group)?,
        };
        Ok(Plan {
            position: group.position,
            extent: self.extent(),
            max_count,
            repeated,
        })
    }

    /// Returns `false` if the group has moved since the plan, or if an assumed plan was wrong.
    pub(crate) fn deliver(
        &mut self,
        reader: &Reader,
        delivery: Delivery,
        now_ms: i64,
        effects: &mut Effects,
    ) -> Result<bool, BrokerError> {
        if delivery.is_assumed && !delivery.is_finished {
            self.make_room(&reader.group, effects);
        }
        if self.group(&reader.group)?.position != delivery.from
            || delivery.is_assumed && !delivery.fits(&self.plan(reader, delivery.is_finished)?)
        {
            return Ok(false);
        }
        let position = delivery.position();
        let Delivery {
            from,
            next,
            entries,
            is_finished,
            ..
        } = delivery;
        assert!(next > from.next, "a delivery must advance its group");
        debug_assert!(entries.is_sorted_by(|a, b| a.0.sequence < b.0.sequence));
        debug_assert!(
            entries
                .iter()
                .all(|it| (from.next..next).contains(&it.0.offset()))
        );
        let outcomes = &mut self.tally(&reader.group).outcomes;
        outcomes.accepted += if is_finished { entries.len() as u64 } else { 0 };
        let mut change = change_of(&reader.group);
        if let Some((first, _)) = entries.first() {
            change = self.seen(reader, now_ms)?;
            let consumer = change.consumer.get_or_insert_default();
            (consumer.token, consumer.first, consumer.end) = (reader.token, first.offset(), next);
        }
        change.position = Some(position);
        if !is_finished {
            change
                .pending
                .extend(entries.into_iter().map(|(id, bytes)| PendingEntry {
                    id: Some(id),
                    delivered_ms: now_ms,
                    deliveries: 1,
                    bytes,
                }));
        }
        self.write(Change::Group(change), effects);
        Ok(true)
    }

    /// Returns the number of entries that were pending.
    pub(crate) fn acknowledge(
        &mut self,
        name: &Bytes,
        mut finished: Vec<EntryId>,
        effects: &mut Effects,
    ) -> Result<u64, BrokerError> {
        let group = self.group(name)?;
        finished.retain(|id| group.pending.contains_key(id));
        finished.sort_unstable();
        finished.dedup();
        let count = finished.len() as u64;
        if count > 0 {
            self.tally(name).outcomes.accepted += count;
            let change = StreamGroupChange {
                finished,
                ..change_of(name)
            };
            self.write(Change::Group(change), effects);
        }
        Ok(count)
    }
}
