//! Performs the operations on the groups of a stream that this node leads.

use std::sync::Arc;

use bytes::Bytes;
use quipu_metadata::{BrokerError, Outcome};
use quipu_proto::{
    internal::v1::{EntryId, StreamPosition},
    peer::v1::{
        ClaimEntries, ClaimTerms, ReadNew, StreamEntry, StreamPlace, StreamReply,
        stream_group_call::Action,
    },
};
use tokio::sync::Mutex;

use crate::{
    cursor::Cursor,
    led::Led,
    ledger::{Claim, Delivery, Plan, Reader},
    operations::counted,
    page::{Room, page_bytes},
    streams::Turn,
};

fn with_entries(entries: Vec<StreamEntry>) -> StreamReply {
    StreamReply {
        entries,
        ..StreamReply::default()
    }
}

impl Led {
    pub(crate) async fn perform_in_group(
        &self,
        reader: Reader,
        action: Action,
    ) -> Result<StreamReply, BrokerError> {
        if !matches!(
            action,
            Action::Wait(_) | Action::Describe(_) | Action::ListPending(_)
        ) {
            self.check_space()?;
        }
        match action {
            Action::ReadNew(read) => self.read_new(reader, read).await,
            Action::Acknowledge(it) => {
                let finishing = self.answer(move |ledger, _, effects| {
                    ledger.acknowledge(&reader.group, it.ids, effects)
                });
                finishing.await?.map(counted)
            }
            Action::Wait(true) => self.wait(|| self.next_offset(&reader.group)).await,
            Action::Wait(false) => self.next_offset(&reader.group).await.map(counted),
            rare => Box::pin(self.manage(reader, rare)).await,
        }
    }

    async fn manage(&self, reader: Reader, action: Action) -> Result<StreamReply, BrokerError> {
        let end = self.log.end();
        let position = match action {
            Action::Create(place) | Action::Move(place) => self.position_of(place).await?,
            Action::Claim(claim) => return self.claim(reader, claim).await,
            _ => StreamPosition::default(),
        };
        let has_fields =
            !matches!(action, Action::ClaimIdle(it) if it.terms.is_some_and(|it| it.is_ids_only));
        let performing = self.answer(move |ledger, now_ms, effects| {
            let (name, mut reply, mut ids) = (&reader.group, StreamReply::default(), Vec::new());
            match action {
                Action::Create(_) => {
                    reply.count = ledger.create_group(name, position, effects)?.into()
                }
                Action::Move(_) => ledger.move_group(name, position, effects)?,
                Action::Destroy(_) => ledger.destroy_group(name, effects)?,
                Action::AddConsumer(_) => {
                    reply.count = ledger.add_consumer(&reader, now_ms, effects)?.into()
                }
                Action::RemoveConsumer(_) => {
                    reply.count = ledger.remove_consumer(&reader, effects)?
                }
                Action::Describe(_) => {
                    reply
                        .groups
                        .push(ledger.describe_group(name, end, Some(0))?)
                }
                Action::ListPending(list) => {
                    reply.pending = ledger.list_pending(&reader, list, now_ms)?
                }
                Action::ReadPending(it) => {
                    let page = (it.first.unwrap_or_default(), Room::of(it.page));
                    ids = ledger.read_pending(&reader, page, now_ms, effects)?;
                }
                Action::ClaimIdle(it) => {
                    let claim = (it.first.unwrap_or_default(), it.terms.unwrap_or_default());
                    let claimed = ledger.claim_idle(&reader, claim, now_ms, effects)?;
                    (ids, reply.ids, reply.id) = (claimed.ids, claimed.removed, claimed.next);
                }
                Action::ReadNew(_)
                | Action::Acknowledge(_)
                | Action::Wait(_)
                | Action::Claim(_) => {
                    unreachable!("the callers perform these actions")
                }
            }
            Ok::<_, BrokerError>((StreamReply { now_ms, ..reply }, ids))
        });
        let (reply, ids) = performing.await??;
        Ok(StreamReply {
            entries: self.entries(ids, has_fields).await?,
            ..reply
        })
    }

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

    async fn read_new(&self, reader: Reader, read: ReadNew) -> Result<StreamReply, BrokerError> {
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
                    self.peek(move |it| it.plan(&planner, is_finished))
                        .await??
                }
            };

            let (source, from) = ((&self.log, &*plan.extent), plan.position);
            if let Some(offsets) = plan.repeated {
                cursor.seek(offsets.start);
                let entries = cursor.page(source, offsets.end, &mut room, None).await?;
                // The earlier attempt may not be stored yet.
                return self.call(|_, _, _| with_entries(entries)).await;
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
                true => return Ok(with_entries(entries)),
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
                return Ok(with_entries(entries));
            }
        }
    }

    async fn claim(
        &self,
        reader: Reader,
        wanted: ClaimEntries,
    ) -> Result<StreamReply, BrokerError> {
        let (terms, mut claim): (ClaimTerms, _) =
            (wanted.terms.unwrap_or_default(), Claim::default());
        if wanted.last_id.is_some() {
            let place = StreamPlace {
                last_id: wanted.last_id,
                entries_read: None,
            };
            claim.position = Some(self.position_of(place).await?);
        }
        if wanted.is_forced {
            let (extent, mut cursor) = (self.peek(|it| it.extent()).await?, Cursor::default());
            for id in &wanted.ids {
                let entry = cursor.entry((&self.log, &extent), *id).await?;
                claim
                    .forced
                    .extend((!entry.fields.is_empty()).then(|| (*id, page_bytes(&entry) as u32)));
                tokio::task::consume_budget().await;
            }
        }
        claim.ids = wanted.ids;
        let claiming = self
            .answer(move |it, now_ms, effects| it.claim(&reader, (claim, terms), now_ms, effects));
        let ids = claiming.await??.ids;
        self.entries(ids, !terms.is_ids_only)
            .await
            .map(with_entries)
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
