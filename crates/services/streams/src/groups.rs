//! The operations on the groups of a stream, as its leader performs them.

use std::sync::Arc;

use bytes::Bytes;
use quipu_metadata::{BrokerError, Outcome};
use quipu_proto::{
    internal::v1::{EntryId, StreamPosition},
    peer::v1::{
        ClaimEntries, ClaimIdle, ClaimTerms, ListPending, PendingSummary, ReadNew, ReadPending,
        StreamEntry, StreamGroupSummary, StreamPlace,
    },
};
use tokio::sync::Mutex;

use crate::{
    cursor::Cursor,
    led::Led,
    ledger::{Claim, Delivery, Plan, Reader},
    operations::{Operation, Target},
    page::{Room, page_bytes},
    streams::Turn,
};

/// A reply with the time of the leader, in milliseconds.
#[derive(Clone, Debug)]
pub struct Timed<T>(pub T, pub i64);

#[derive(Clone, Debug)]
pub struct Claimed {
    pub entries: Vec<StreamEntry>,
    /// The pending entries that the stream does not have.
    pub removed: Vec<EntryId>,
    /// The id at which the next request continues.
    pub next: Option<EntryId>,
}

impl Target<'_> {
    fn reader(self) -> Reader {
        let (group, consumer) = (self.subject.group.clone(), self.subject.consumer.clone());
        Reader {
            group,
            consumer,
            token: self.token,
        }
    }

    /// Returns the stream for an operation that changes its ledger.
    async fn in_group(self) -> Result<(Led, Reader), BrokerError> {
        let led = self.led().await?;
        led.check_space()?;
        Ok((led, self.reader()))
    }
}

/// The reply is `false` if the group exists.
#[derive(Clone, Debug)]
pub struct CreateGroup(pub StreamPlace);

impl Operation for CreateGroup {
    type Reply = bool;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        let position = led.position_of(self.0).await?;
        led.answer(move |it, _, effects| it.create_group(&reader.group, position, effects))
            .await?
    }
}

#[derive(Clone, Debug)]
pub struct MoveGroup(pub StreamPlace);

impl Operation for MoveGroup {
    type Reply = ();

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        let position = led.position_of(self.0).await?;
        led.answer(move |it, _, effects| it.move_group(&reader.group, position, effects))
            .await?
    }
}

#[derive(Clone, Debug)]
pub struct DestroyGroup;

impl Operation for DestroyGroup {
    type Reply = ();

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        led.answer(move |it, _, effects| it.destroy_group(&reader.group, effects))
            .await?
    }
}

/// The reply is `false` if the consumer exists.
#[derive(Clone, Debug)]
pub struct AddConsumer;

impl Operation for AddConsumer {
    type Reply = bool;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        led.answer(move |it, now_ms, effects| it.add_consumer(&reader, now_ms, effects))
            .await?
    }
}

/// The reply is the number of its pending entries.
#[derive(Clone, Debug)]
pub struct RemoveConsumer;

impl Operation for RemoveConsumer {
    type Reply = u64;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        led.answer(move |it, _, effects| it.remove_consumer(&reader, effects))
            .await?
    }
}

/// Like [`RemoveConsumer`], but a consumer with other pending entries stays, and loses only these.
#[derive(Clone, Debug)]
pub struct RemoveConsumerWith(pub Vec<EntryId>);

impl Operation for RemoveConsumerWith {
    type Reply = u64;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        led.answer(move |it, _, effects| it.remove_consumer_with(&reader, self.0, effects))
            .await?
    }
}

/// The reply is the number of entries that were pending.
#[derive(Clone, Debug)]
pub struct Acknowledge(pub Vec<EntryId>);

impl Operation for Acknowledge {
    type Reply = u64;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        led.answer(move |it, _, effects| it.acknowledge(&reader.group, self.0, effects))
            .await?
    }
}

#[derive(Clone, Debug)]
pub struct DescribeGroup;

impl Operation for DescribeGroup {
    type Reply = Timed<StreamGroupSummary>;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, group) = (at.led().await?, at.reader().group);
        let end = led.log.end();
        led.answer(move |it, now_ms, _| Ok(Timed(it.describe_group(&group, end, Some(0))?, now_ms)))
            .await?
    }
}

impl Operation for ListPending {
    type Reply = Timed<Vec<PendingSummary>>;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = (at.led().await?, at.reader());
        led.answer(move |it, now_ms, _| Ok(Timed(it.list_pending(&reader, self, now_ms)?, now_ms)))
            .await?
    }
}

/// The reply is the next offset of the group.
#[derive(Clone, Debug)]
pub struct FindGroup;

impl Operation for FindGroup {
    type Reply = u64;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        at.led().await?.next_offset(&at.subject.group).await
    }
}

/// Waits for a few seconds. The reply is whether the group may have new entries.
#[derive(Clone, Debug)]
pub struct WaitForNew;

impl Operation for WaitForNew {
    type Reply = bool;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let led = at.led().await?;
        led.wait(|| led.next_offset(&at.subject.group)).await
    }
}

impl Operation for ReadNew {
    type Reply = Vec<StreamEntry>;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        led.read_new(reader, self).await
    }
}

impl Operation for ReadPending {
    type Reply = Vec<StreamEntry>;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        let page = (self.first.unwrap_or_default(), Room::of(self.page));
        let reading =
            led.answer(move |it, now, effects| it.read_pending(&reader, page, now, effects));
        led.entries(reading.await??, true).await
    }
}

impl Operation for ClaimEntries {
    type Reply = Vec<StreamEntry>;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        let (terms, mut claim): (ClaimTerms, _) =
            (self.terms.unwrap_or_default(), Claim::default());
        if self.last_id.is_some() {
            let place = StreamPlace {
                last_id: self.last_id,
                entries_read: None,
            };
            claim.position = Some(led.position_of(place).await?);
        }
        if self.is_forced {
            let (extent, mut cursor) = (led.peek(|it| it.extent()).await?, Cursor::default());
            for id in &self.ids {
                let entry = cursor.entry((&led.log, &extent), *id).await?;
                claim
                    .forced
                    .extend((!entry.fields.is_empty()).then(|| (*id, page_bytes(&entry) as u32)));
                tokio::task::consume_budget().await;
            }
        }
        claim.ids = self.ids;
        let claiming = led
            .answer(move |it, now_ms, effects| it.claim(&reader, (claim, terms), now_ms, effects));
        let ids = claiming.await??.ids;
        led.entries(ids, !terms.is_ids_only).await
    }
}

impl Operation for ClaimIdle {
    type Reply = Claimed;

    async fn perform(self, at: Target<'_>) -> Result<Self::Reply, BrokerError> {
        let (led, reader) = at.in_group().await?;
        let (first, terms) = (
            self.first.unwrap_or_default(),
            self.terms.unwrap_or_default(),
        );
        let claiming = led
            .answer(move |it, now, effects| it.claim_idle(&reader, (first, terms), now, effects));
        let claimed = claiming.await??;
        Ok(Claimed {
            entries: led.entries(claimed.ids, !terms.is_ids_only).await?,
            removed: claimed.removed,
            next: claimed.next,
        })
    }
}

impl Led {
    async fn next_offset(&self, group: &Bytes) -> Result<u64, BrokerError> {
        let group = group.clone();
        self.peek(move |it| it.next_offset(&group)).await?
    }

    async fn position_of(&self, place: StreamPlace) -> Result<StreamPosition, BrokerError> {
        self.confirm_log().await?;
        let end = self.log.end();
        let last = self.last_id(end).await?;
        let next = match place.last_id {
            Some(id) => self.log.offset_after(id, end).await?,
            None => end,
        };
        Ok(StreamPosition {
            last_id: place.last_id.or(Some(last)),
            next,
            is_ahead: place.last_id > Some(last),
            entries_read: place.entries_read,
        })
    }

    fn turn_of(&self, group: &[u8]) -> Arc<Mutex<Turn>> {
        let mut turns = self.state.turns.lock();
        turns
            .get(group)
            .and_then(|it| it.upgrade())
            .unwrap_or_else(|| {
                let turn = Arc::default();
                turns.retain(|_, it| it.strong_count() > 0);
                turns.insert(Bytes::copy_from_slice(group), Arc::downgrade(&turn));
                turn
            })
    }

    async fn read_new(
        &self,
        reader: Reader,
        read: ReadNew,
    ) -> Result<Vec<StreamEntry>, BrokerError> {
        let (turn, is_finished) = (self.turn_of(&reader.group), read.is_finished);
        let mut is_first_try = true;
        loop {
            let (mut held, mut room) = (turn.lock().await, Room::of(read.page));
            let Turn { cursor, next_plan } = &mut *held;
            let may_assume = std::mem::take(&mut is_first_try);
            let assumed = next_plan.take().filter(|_| may_assume);
            let (is_assumed, reader) = (assumed.is_some(), reader.clone());
            let plan = match assumed {
                Some(plan) => plan,
                None => {
                    let planner = reader.clone();
                    let planning = self.call_unstored(move |it, effects| {
                        if !is_finished {
                            it.make_room(&planner.group, effects);
                        }
                        it.plan(&planner, is_finished)
                    });
                    planning.await??
                }
            };

            let (source, from) = ((&self.log, &*plan.extent), plan.position);
            if let Some(offsets) = plan.repeated {
                cursor.seek(offsets.start);
                let entries = cursor.page(source, offsets.end, &mut room, None).await?;
                // The earlier attempt may not be stored yet.
                return self.call(|_, _, _| entries).await;
            }
            room.count = room.count.min(plan.max_count);
            let first = plan.extent.first_from(from.next);
            cursor.seek(first);
            let skipped = from.last_id.filter(|_| from.is_ahead);
            let entries = cursor
                .page(source, self.log.end(), &mut room, skipped)
                .await?;
            match cursor.position() == first {
                true if is_assumed => continue,
                true => {
                    drop(held);
                    self.call(move |it, now_ms, effects| it.note_poll(&reader, now_ms, effects))
                        .await?;
                    return Ok(entries);
                }
                false => {}
            }

            let sizes = entries
                .iter()
                .map(|it| (it.id.unwrap_or_default(), page_bytes(it) as u32));
            let delivery = Delivery {
                from,
                next: cursor.position(),
                entries: sizes.collect(),
                is_finished,
                is_assumed,
            };
            *next_plan = Some(Plan {
                position: delivery.position(),
                ..plan
            });

            let storing = self
                .call(move |it, now_ms, effects| it.deliver(&reader, delivery, now_ms, effects));
            // The next consumer reads while this delivery is synced.
            drop(held);
            if storing.await?? {
                return Ok(entries);
            }
        }
    }

    async fn entries(
        &self,
        ids: Vec<EntryId>,
        has_fields: bool,
    ) -> Result<Vec<StreamEntry>, BrokerError> {
        if ids.is_empty() || !has_fields {
            let bare = |id| StreamEntry {
                id: Some(id),
                fields: Vec::new(),
            };
            return Ok(ids.into_iter().map(bare).collect());
        }
        let reading = async {
            let (extent, mut cursor) = (self.peek(|it| it.extent()).await?, Cursor::default());
            let mut entries = Vec::new();
            for id in ids {
                entries.push(cursor.entry((&self.log, &extent), id).await?);
                tokio::task::consume_budget().await;
            }
            Ok(entries)
        };
        // The claim is stored.
        reading.await.map_err(|error: BrokerError| BrokerError {
            outcome: Outcome::Indefinite,
            ..error
        })
    }
}
