//! Protects the entries that other consumers get between the steps of a transaction.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quipu_broker::api::redis::{
    DescribeGroup, EntryId, IdExt, ListPending, MAX_ID, PageSize, ReadRange, RedisCalls,
    StreamEntry,
};

use super::Seen;
use crate::error::{Error, OrMissing};

/// The names of a group and of one of its consumers.
type Reader = (Bytes, Bytes);
type Pending = Result<BTreeSet<EntryId>, Error>;

#[derive(Debug, Default)]
pub(super) struct Groups {
    /// The entries that each removed consumer may lose. `None` before the first read.
    removed: BTreeMap<Reader, Option<Pending>>,
    /// The last delivered id of each group, as the transaction has found or left it.
    positions: BTreeMap<Bytes, EntryId>,
}

impl Groups {
    pub(super) fn expect_removal(&mut self, consumer: Option<Reader>) {
        self.removed.extend(consumer.map(|it| (it, None)));
    }
}

pub(crate) async fn pending_of(calls: RedisCalls<'_>, key: &[u8], reader: Reader) -> Pending {
    let list = ListPending {
        first: None,
        last: Some(MAX_ID),
        count: u64::MAX,
        is_of_consumer: true,
        min_idle_ms: 0,
    };
    let listed = calls.call_in_group(key, reader, list, false).await;
    let all = listed.map(|it| it.0).or_missing(|| Ok(Vec::new()))?;
    Ok(all.into_iter().filter_map(|it| it.entry?.id).collect())
}

impl Seen {
    /// Notes the pending entries of the consumers that the transaction will remove. A failure is
    /// the reply of that removal.
    pub(crate) async fn list_removed_consumers(&self, calls: RedisCalls<'_>, key: &[u8]) {
        let unlisted = self.with(key, |it| {
            let removed = it.groups.removed.iter();
            Vec::from_iter(removed.filter(|it| it.1.is_none()).map(|it| it.0.clone()))
        });
        for reader in unlisted.into_iter().flatten() {
            let pending = pending_of(calls, key, reader.clone()).await;
            self.with(key, |it| it.groups.removed.insert(reader, Some(pending)));
        }
    }

    /// Notes the entries that the transaction itself has given to a consumer.
    pub(crate) fn note_delivered(&self, key: &[u8], reader: &Reader, entries: &[StreamEntry]) {
        self.with(key, |it| {
            for (removed, pending) in &mut it.groups.removed {
                let (true, Some(Ok(pending))) = (removed.0 == reader.0, pending) else {
                    continue;
                };
                for id in entries.iter().filter_map(|it| it.id) {
                    match removed == reader {
                        true => pending.insert(id),
                        false => pending.remove(&id),
                    };
                }
            }
        });
    }

    /// Returns the entries that a removed consumer may lose, or `None` if there is no limit.
    pub(crate) fn droppable(
        &self,
        key: &[u8],
        reader: &Reader,
    ) -> Result<Option<Vec<EntryId>>, Error> {
        let pending = self.with(key, |it| it.groups.removed.get(reader)?.clone());
        Ok(pending.flatten().transpose()?.map(Vec::from_iter))
    }

    /// Notes where a group stands. A claim or a read of pending entries cannot find those that the
    /// group delivers later.
    pub(crate) async fn before_pending_entries(
        &self,
        calls: RedisCalls<'_>,
        key: &[u8],
        group: Bytes,
    ) -> Result<(), Error> {
        if self.with(key, |it| it.groups.positions.contains_key(&group)) != Some(false) {
            return Ok(());
        }
        let describing =
            calls.call_in_group(key, (group.clone(), Bytes::new()), DescribeGroup, false);
        let position = describing.await.map(|it| it.0.position);
        if let Some(position) = position.or_missing(|| Ok(None))? {
            let last = position.last_id.unwrap_or_default();
            self.with(key, |it| it.groups.positions.insert(group, last));
        }
        Ok(())
    }

    /// Notes where the transaction itself has moved a group. `None` if that is unknown.
    pub(crate) fn note_moved(&self, key: &[u8], group: &[u8], last: Option<EntryId>) {
        self.with(key, |it| match last {
            Some(last) => it
                .groups
                .positions
                .insert(Bytes::copy_from_slice(group), last),
            None => it.groups.positions.remove(group),
        });
    }

    /// Keeps the entries that other connections have got since the transaction last used the group.
    /// In Redis, one of its commands could have returned them.
    pub(crate) async fn after_new_entries(
        &self,
        calls: RedisCalls<'_>,
        key: &[u8],
        group: &[u8],
        entries: &[StreamEntry],
    ) {
        let known = self
            .with(key, |it| it.groups.positions.get(group).copied())
            .flatten();
        self.note_moved(key, group, entries.last().and_then(|it| it.id).or(known));
        let Some(known) = known else {
            return;
        };
        let before_read = entries.first().and_then(|it| it.id?.predecessor());
        let between = ReadRange {
            first: known.successor(),
            last: before_read.or(self.last(key)),
            is_reversed: false,
            page: Some(PageSize { count: 1, bytes: 1 }),
        };
        if between.first <= between.last
            && !(calls.call(key, between).await).is_ok_and(|it| it.entries.is_empty())
        {
            self.keep_after(key, Some(known));
        }
    }
}
