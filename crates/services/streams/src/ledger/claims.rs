//! Delivers pending entries again.

use std::collections::{BTreeMap, BTreeSet};

use quipu_metadata::BrokerError;
use quipu_proto::{
    internal::v1::{
        EntryId, PendingEntry, StreamGroupChange, StreamPosition, stream_record::Change,
    },
    peer::v1::{ClaimTerms, claim_terms::Delivered},
};

use super::{Effects, Ledger, Reader, group::change_of};
use crate::{
    id::IdExt,
    page::{ENTRY_BYTES, Room},
};

/// `XAUTOCLAIM` examines this many entries for each one that it may claim.
const ATTEMPTS: u64 = 10;

/// A claim of named entries.
#[derive(Debug, Default)]
pub(crate) struct Claim {
    pub(crate) ids: Vec<EntryId>,
    /// The sizes of the entries that are claimed even if they are not pending.
    pub(crate) forced: BTreeMap<EntryId, u32>,
    /// The group moves here unless it is further.
    pub(crate) position: Option<StreamPosition>,
}

#[derive(Debug, Default)]
pub(crate) struct Claimed {
    pub(crate) ids: Vec<EntryId>,
    /// The pending entries that the stream no longer has. They are finished.
    pub(crate) removed: Vec<EntryId>,
    /// The first entry that was not examined.
    pub(crate) next: Option<EntryId>,
}

/// Collects the record of a claim.
struct Claiming {
    terms: ClaimTerms,
    now_ms: i64,
    room: Room,
    change: StreamGroupChange,
}

impl Claiming {
    fn new(reader: &Reader, terms: ClaimTerms, now_ms: i64) -> Self {
        let (room, change) = (Room::of(terms.page), change_of(&reader.group));
        Self {
            terms,
            now_ms,
            room,
            change,
        }
    }

    fn take(&mut self, entry: PendingEntry) {
        let Self { terms, now_ms, .. } = *self;
        let time = match terms.delivered {
            Some(Delivered::AgoMs(ago)) => now_ms.saturating_sub(ago),
            Some(Delivered::AtMs(at)) => at,
            None => now_ms,
        };
        let counted = entry
            .deliveries
            .saturating_add(u64::from(!terms.is_ids_only));
        self.room.take(if terms.is_ids_only {
            ENTRY_BYTES
        } else {
            entry.bytes.into()
        });
        self.change.pending.push(PendingEntry {
            delivered_ms: if (0..=now_ms).contains(&time) {
                time
            } else {
                now_ms
            },
            deliveries: terms.deliveries.unwrap_or(counted),
            ..entry
        });
    }

    fn remove(&mut self, id: EntryId) {
        self.room.take(ENTRY_BYTES);
        self.change.finished.push(id);
    }
}

impl Ledger {
    /// Returns the pending entries of a consumer from an id on, with those that were removed.
    pub(crate) fn read_pending(
        &mut self,
        reader: &Reader,
        (first, mut room): (EntryId, Room),
        now_ms: i64,
        effects: &mut Effects,
    ) -> Result<Vec<EntryId>, BrokerError> {
        let (group, mut change) = (self.group(&reader.group)?, self.seen(reader, now_ms)?);
        let consumer = group.consumers.get(&reader.consumer);

        let mut ids = Vec::new();
        for id in consumer
            .into_iter()
            .flat_map(|it| it.pending.range(first..))
        {
            if room.is_full() {
                break;
            }
            let entry = group.pending[id].to_entry(*id);
            room.take(entry.bytes.into());
            ids.push(*id);
            change
                .pending
                .extend(self.extent.contains(id.offset()).then_some(PendingEntry {
                    delivered_ms: now_ms,
                    deliveries: entry.deliveries.saturating_add(1),
                    ..entry
                }));
        }
        self.write(Change::Group(change), effects);
        Ok(ids)
    }

    pub(crate) fn claim(
        &mut self,
        reader: &Reader,
        (claim, terms): (Claim, ClaimTerms),
        now_ms: i64,
        effects: &mut Effects,
    ) -> Result<Claimed, BrokerError> {
        if !claim.forced.is_empty() {
            self.make_room(&reader.group, effects);
        }
        let (group, mut claiming) = (
            self.group(&reader.group)?,
            Claiming::new(reader, terms, now_ms),
        );
        if claim
            .forced
            .keys()
            .any(|id| !group.pending.contains_key(id))
        {
            claiming.room.count = claiming.room.count.min(self.pending_room(&reader.group)?);
        }
        claiming.change.position = claim
            .position
            .filter(|it| it.last_id > group.position.last_id);
        let mut examined = BTreeSet::new();
        for id in claim.ids.into_iter().filter(|id| examined.insert(*id)) {
            match (group.pending.get(&id), claim.forced.get(&id)) {
                _ if claiming.room.is_full() => break,
                (Some(_), _) if !self.extent.contains(id.offset()) => claiming.remove(id),
                (Some(pending), _) if pending.is_idle(now_ms, terms.min_idle_ms) => {
                    claiming.take(pending.to_entry(id));
                }
                (None, Some(bytes)) => claiming.take(PendingEntry {
                    id: Some(id),
                    delivered_ms: now_ms,
                    deliveries: 1,
                    bytes: *bytes,
                }),
                _ => {}
            }
        }
        self.store_claim(reader, claiming, effects)
    }

    pub(crate) fn claim_idle(
        &mut self,
        reader: &Reader,
        (first, terms): (EntryId, ClaimTerms),
        now_ms: i64,
        effects: &mut Effects,
    ) -> Result<Claimed, BrokerError> {
        let mut claiming = Claiming::new(reader, terms, now_ms);
        let mut rest = self.group(&reader.group)?.pending.range(first..);
        let mut attempts = rest
            .by_ref()
            .take(claiming.room.count.saturating_mul(ATTEMPTS) as usize);
        while !claiming.room.is_full()
            && let Some((id, pending)) = attempts.next()
        {
            if !self.extent.contains(id.offset()) {
                claiming.remove(*id);
            } else if pending.is_idle(now_ms, terms.min_idle_ms) {
                claiming.take(pending.to_entry(*id));
            }
        }
        let next = rest.next().map(|it| *it.0);
        Ok(Claimed {
            next,
            ..self.store_claim(reader, claiming, effects)?
        })
    }

    fn store_claim(
        &mut self,
        reader: &Reader,
        Claiming {
            mut change, now_ms, ..
        }: Claiming,
        effects: &mut Effects,
    ) -> Result<Claimed, BrokerError> {
        let claimed = Claimed {
            ids: change.pending.iter().filter_map(|it| it.id).collect(),
            removed: change.finished.clone(),
            next: None,
        };
        if !claimed.ids.is_empty() {
            let seen = self.seen(reader, now_ms)?;
            (change.consumer, change.removed_consumer) = (seen.consumer, seen.removed_consumer);
        }
        self.tally(&reader.group).outcomes.lost += claimed.removed.len() as u64;
        if change != change_of(&reader.group) {
            self.write(Change::Group(change), effects);
        }
        Ok(claimed)
    }
}
