//! Creates and removes groups and consumers.

use bytes::Bytes;
use quipu_metadata::BrokerError;
use quipu_proto::internal::v1::{
    EntryId, StreamConsumer, StreamGroupChange, StreamPosition, stream_record::Change,
};

use super::{Effects, Ledger, Reader, full, group::change_of};

const MAX_GROUPS: usize = 1000;
const MAX_CONSUMERS: usize = 10_000;

impl Ledger {
    /// Returns `false` if the group exists.
    pub(crate) fn create_group(
        &mut self,
        name: &Bytes,
        position: StreamPosition,
        effects: &mut Effects,
    ) -> Result<bool, BrokerError> {
        if self.groups.contains_key(name) {
            return Ok(false);
        }
        if self.groups.len() >= MAX_GROUPS {
            return Err(full(format!(
                "the stream has {MAX_GROUPS} groups: remove one with XGROUP DESTROY"
            )));
        }
        self.memory.check_room()?;
        self.place_group(name, position, effects);
        Ok(true)
    }

    pub(crate) fn move_group(
        &mut self,
        name: &Bytes,
        position: StreamPosition,
        effects: &mut Effects,
    ) -> Result<(), BrokerError> {
        self.group(name)?;
        self.place_group(name, position, effects);
        effects.notifications.push(());
        Ok(())
    }

    fn place_group(&mut self, name: &Bytes, position: StreamPosition, effects: &mut Effects) {
        let change = StreamGroupChange {
            position: Some(position),
            ..change_of(name)
        };
        if self.groups.contains_key(name) {
            // A group that moves back has not lost the entries before the start.
            self.tally(name);
        }
        self.write(Change::Group(change), effects);
        self.tally(name);
    }

    pub(crate) fn destroy_group(
        &mut self,
        name: &Bytes,
        effects: &mut Effects,
    ) -> Result<(), BrokerError> {
        self.group(name)?;
        self.write(Change::RemovedGroup(name.clone()), effects);
        effects.notifications.push(());
        Ok(())
    }

    /// Returns `false` if the consumer exists.
    pub(crate) fn add_consumer(
        &mut self,
        reader: &Reader,
        now_ms: i64,
        effects: &mut Effects,
    ) -> Result<bool, BrokerError> {
        let is_new = !self
            .group(&reader.group)?
            .consumers
            .contains_key(&reader.consumer);
        if is_new {
            self.write(Change::Group(self.seen(reader, now_ms)?), effects);
        }
        Ok(is_new)
    }

    /// Notes a read that has found no entry. Only a new consumer is stored, so that idle groups
    /// write nothing. Such a read succeeds even if there is no room for its consumer.
    pub(crate) fn note_poll(&mut self, reader: &Reader, now_ms: i64, effects: &mut Effects) {
        let group = self.groups.get_mut(&reader.group);
        match group.and_then(|it| it.consumers.get_mut(&reader.consumer)) {
            Some(consumer) => consumer.stored.seen_ms = now_ms,
            None => drop(self.add_consumer(reader, now_ms, effects)),
        }
    }

    /// Returns the number of entries that were pending for the consumer.
    pub(crate) fn remove_consumer(
        &mut self,
        reader: &Reader,
        effects: &mut Effects,
    ) -> Result<u64, BrokerError> {
        let Some(consumer) = self.group(&reader.group)?.consumers.get(&reader.consumer) else {
            return Ok(0);
        };
        let pending = consumer.pending.len() as u64;
        let change = StreamGroupChange {
            removed_consumer: Some(reader.consumer.clone()),
            ..change_of(&reader.group)
        };
        self.write(Change::Group(change), effects);
        Ok(pending)
    }

    /// Removes a consumer with its entries among `finished`. It stays if it has others. Returns the
    /// number of entries that it has lost.
    pub(crate) fn remove_consumer_with(
        &mut self,
        reader: &Reader,
        mut finished: Vec<EntryId>,
        effects: &mut Effects,
    ) -> Result<u64, BrokerError> {
        let Some(consumer) = self.group(&reader.group)?.consumers.get(&reader.consumer) else {
            return Ok(0);
        };
        finished.retain(|id| consumer.pending.contains(id));
        finished.sort_unstable();
        finished.dedup();
        if finished.len() == consumer.pending.len() {
            return self.remove_consumer(reader, effects);
        }
        let count = finished.len() as u64;
        if count > 0 {
            let change = StreamGroupChange {
                finished,
                ..change_of(&reader.group)
            };
            self.write(Change::Group(change), effects);
        }
        Ok(count)
    }

    /// Returns the record of a consumer's activity, which creates it if necessary.
    pub(super) fn seen(
        &self,
        reader: &Reader,
        now_ms: i64,
    ) -> Result<StreamGroupChange, BrokerError> {
        let consumers = &self.group(&reader.group)?.consumers;
        let known = consumers.get(&reader.consumer).map(|it| it.stored.clone());
        let mut change = change_of(&reader.group);
        // Many programs choose a new name at each start, and never remove one.
        if known.is_none() && consumers.len() >= MAX_CONSUMERS {
            let unused = consumers.values().filter(|it| it.pending.is_empty());
            let oldest = unused.min_by_key(|it| it.stored.seen_ms).ok_or_else(|| {
                full(format!(
                    "the group has {MAX_CONSUMERS} consumers with pending entries: use the name of one of them, or remove one with XGROUP DELCONSUMER"
                ))
            })?;
            change.removed_consumer = Some(oldest.stored.name.clone());
        } else if known.is_none() {
            self.memory.check_room()?;
        }
        change.consumer = Some(StreamConsumer {
            name: reader.consumer.clone(),
            seen_ms: now_ms,
            ..known.unwrap_or_default()
        });
        Ok(change)
    }
}
