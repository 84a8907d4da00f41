//! Describes groups and their pending entries.

use bytes::Bytes;
use quipu_metadata::BrokerError;
use quipu_proto::{
    internal::v1::EntryId,
    peer::v1::{ListPending, PendingSummary, StreamConsumerSummary, StreamGroupSummary},
};

use super::{Ledger, Reader, group::Group};
use crate::{id::IdExt, page::ENTRY_BYTES};

impl Group {
    fn summary_of(&self, id: &EntryId) -> PendingSummary {
        let pending = &self.pending[id];
        PendingSummary {
            entry: Some(pending.to_entry(*id)),
            consumer: pending.consumer.clone(),
        }
    }
}

impl Ledger {
    pub(crate) fn group_count(&self) -> u64 {
        self.groups.len() as u64
    }

    /// Describes the groups of a stream that ends at `end`. With `pending`, each summary has the
    /// consumers, and each list has that many pending entries.
    pub(crate) fn describe_groups(
        &self,
        end: u64,
        pending: Option<u64>,
    ) -> Vec<StreamGroupSummary> {
        let names = self.groups.keys();
        names
            .flat_map(|name| self.describe_group(name, end, pending))
            .collect()
    }

    pub(crate) fn describe_group(
        &self,
        name: &Bytes,
        end: u64,
        pending: Option<u64>,
    ) -> Result<StreamGroupSummary, BrokerError> {
        let (group, listed) = (self.group(name)?, pending.unwrap_or(0) as usize);
        let consumers = group.consumers.values().take_while(|_| pending.is_some());
        let consumers = consumers.map(|it| StreamConsumerSummary {
            name: it.stored.name.clone(),
            seen_ms: it.stored.seen_ms,
            pending_count: it.pending.len() as u64,
            pending: it
                .pending
                .iter()
                .take(listed)
                .map(|id| group.summary_of(id))
                .collect(),
        });
        Ok(StreamGroupSummary {
            name: name.clone(),
            position: Some(group.position),
            lag: self.extent.count(group.position.next, end),
            consumer_count: group.consumers.len() as u64,
            pending_count: group.pending.len() as u64,
            first_pending: group.pending.keys().next().copied(),
            last_pending: group.pending.keys().next_back().copied(),
            consumers: consumers.collect(),
            pending: group
                .pending
                .keys()
                .take(listed)
                .map(|id| group.summary_of(id))
                .collect(),
        })
    }

    pub(crate) fn list_pending(
        &self,
        reader: &Reader,
        list: ListPending,
        now_ms: i64,
    ) -> Result<Vec<PendingSummary>, BrokerError> {
        let (group, first) = (self.group(&reader.group)?, list.first.unwrap_or_default());
        let ids: &mut dyn Iterator<Item = &EntryId> = match group.consumers.get(&reader.consumer) {
            _ if !list.is_of_consumer => &mut group.pending.range(first..).map(|it| it.0),
            Some(consumer) => &mut consumer.pending.range(first..),
            None => return Ok(Vec::new()),
        };
        let ids = ids.take_while(|id| Some(**id) <= list.last);
        let ids = ids.filter(|id| group.pending[id].is_idle(now_ms, list.min_idle_ms));
        let summary_of = |id: &EntryId| {
            let mut summary = group.summary_of(id);
            // A reply has only the id of a removed entry.
            if let Some(entry) = &mut summary.entry
                && !self.extent.contains(id.offset())
            {
                entry.bytes = ENTRY_BYTES as u32;
            }
            summary
        };
        Ok(ids.take(list.count as usize).map(summary_of).collect())
    }
}
