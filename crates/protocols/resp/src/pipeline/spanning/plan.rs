//! Checks the writes to streams before the first step, and describes them for the cluster.
//!
//! The cluster runs these steps if this node fails. It leaves out what takes entries for the reply,
//! because nobody gets that reply: the deliveries, and the removals after a read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use quipu_broker::api::redis::{
    Acknowledge, AddConsumer, ClaimEntries, CreateGroup, DeleteEntries, DescribeStream,
    DestroyGroup, EntryId, ExpireStream, KeyExpiry, MoveGroup, OpenTransaction, PageSize, Planned,
    RemoveConsumerWith, StreamError, StreamId, StreamRequest, TrimStream,
};

use super::parts::{Part, Parts, streams_of, writes};
use crate::{
    arguments::Arguments,
    client::Context,
    commands::{
        claim, group, keys,
        sealed::{self, Batch},
        trim,
    },
    error::{Error, shown},
    pipeline::removals::returns_entries,
    seen::pending_of,
    table::{Command, Kind},
};

/// A stream before the transaction.
#[derive(Clone, Copy, Default)]
struct Start {
    id: Option<StreamId>,
    last_id: EntryId,
}

/// What the earlier commands of the transaction have done to a stream.
#[derive(Default)]
struct Progress {
    /// `None` until a step needs it. A deletion empties it.
    start: Option<Start>,
    added: u64,
    may_be_created: bool,
    is_deleted: bool,
    is_read: bool,
}

#[derive(Default)]
pub(super) struct Plan<'a> {
    /// The batches of each stream, for each run of `XADD`s.
    pub(super) additions: VecDeque<Vec<Vec<Batch<'a>>>>,
    /// The places of the commands that the cluster would complete.
    pub(super) stored: BTreeSet<usize>,
}

struct Planner<'a, 'b> {
    context: Context<'b>,
    open: &'b mut OpenTransaction,
    streams: BTreeMap<Bytes, Progress>,
    plan: Plan<'a>,
    /// The number of steps so far.
    steps: usize,
}

impl<'a> Plan<'a> {
    /// Fails if a stream would refuse a write that Redis accepts.
    pub(super) async fn of(
        context: Context<'_>,
        open: &mut OpenTransaction,
        commands: &'a [Command],
        parts: &Parts<'_>,
    ) -> Result<Self, Error> {
        let mut planner = Planner {
            context,
            open,
            streams: BTreeMap::new(),
            plan: Self::default(),
            steps: 0,
        };
        let mut at = 0;
        while let Some(command) = commands.get(at) {
            let (before, count) = (planner.steps, additions_in(&commands[at..]));
            match &parts.all[at] {
                Part::Stream if count > 0 => planner.add(&commands[at..at + count]).await?,
                Part::Stream => planner.on_stream(command).await?,
                Part::Either { streams, .. } => planner.expire(command, streams).await?,
                Part::Local | Part::Keys { .. } => {}
            }
            let places = at..at + count.max(1);
            at = places.end;
            if planner.steps > before {
                planner.plan.stored.extend(places);
            }
        }
        // A single write is whole by itself, and its client should learn of its failure.
        if planner.steps == 1
            && commands.iter().filter(|it| writes(it)).count() == 1
            && !parts.for_keys.iter().any(|it| it.spec().writes())
        {
            planner.open.forget(|_| true);
            planner.plan.stored.clear();
        }
        Ok(planner.plan)
    }
}

/// Returns the number of the first commands that are `XADD`.
pub(super) fn additions_in(commands: &[Command]) -> usize {
    let is_addition = |it: &&Command| it.spec.kind == Kind::Add;
    commands.iter().take_while(is_addition).count()
}

impl<'a> Planner<'a, '_> {
    fn progress(&mut self, key: &[u8]) -> &mut Progress {
        self.streams.entry(Bytes::copy_from_slice(key)).or_default()
    }

    async fn start(&mut self, key: &[u8]) -> Result<Start, Error> {
        if let Some(start) = self.progress(key).start {
            return Ok(start);
        }
        let calls = self.context.calls();
        let start = loop {
            let id = calls.stream_id(key);
            let last_id = match calls.call(key, DescribeStream::default()).await {
                Ok(described) => described.last_id.unwrap_or_default(),
                Err(StreamError::NoStream | StreamError::WrongType) => break Start::default(),
                Err(error) => return Err(error.into()),
            };
            // The request can have told this node of a new stream.
            if id == calls.stream_id(key) {
                break Start { id, last_id };
            }
        };
        self.progress(key).start = Some(start);
        Ok(start)
    }

    /// With `only`, the step does not reach a successor of that stream.
    fn push<O: StreamRequest>(
        &mut self,
        step: Planned<'_>,
        only: Option<StreamId>,
        operation: &O,
    ) -> Result<(), Error> {
        let calls = self.context.calls();
        let calls = only.map_or(calls, |it| calls.only(it));
        self.progress(step.key).may_be_created |= step.creates;
        self.steps += 1;
        Ok(calls.plan(self.open, step, operation)?)
    }

    async fn add(&mut self, run: &'a [Command]) -> Result<(), Error> {
        let (context, mut streams) = (self.context, Vec::new());
        for (key, mut additions) in sealed::by_stream(run)? {
            let is_replaced = self.progress(key).is_deleted;
            let max_bytes = context.calls().max_batch_bytes(key, is_replaced);
            let mut batches = Vec::new();
            while let Some(batch) = additions.plan_batch(context, self.open, max_bytes).await? {
                self.progress(key).may_be_created |= batch.creates();
                self.steps += 1;
                if let Some(trim) = batch.last_trim() {
                    self.trim(key, trim).await?;
                }
                self.progress(key).added += batch.count();
                batches.push(batch);
            }
            streams.push(batches);
        }
        self.plan.additions.push_back(streams);
        Ok(())
    }

    /// A repetition of the trim must not remove the entries that have come after it.
    async fn trim(&mut self, key: &[u8], trim: TrimStream) -> Result<(), Error> {
        self.context.calls().check_trim(key, &trim)?;
        if self.progress(key).is_read {
            return Ok(());
        }
        let start = self.start(key).await?;
        let end = start.last_id.sequence + self.progress(key).added + trim.end.unwrap_or(0);
        let step = Planned {
            key,
            ..Planned::default()
        };
        let end = Some(end);
        self.push(step, start.id, &TrimStream { end, ..trim })
    }

    /// A command with invalid arguments has no step. It gets its error when it runs.
    async fn on_stream(&mut self, command: &Command) -> Result<(), Error> {
        let request = &command.request;
        let step = Planned {
            key: request.word(1),
            group: request.word(2),
            ..Planned::default()
        };
        let ids = |first| Arguments::from(request, first).ids().ok();
        match command.spec.kind {
            Kind::Acknowledge => {
                ids(3).map_or(Ok(()), |it| self.push(step, None, &Acknowledge(it)))?
            }
            Kind::DeleteEntries => {
                ids(2).map_or(Ok(()), |it| self.push(step, None, &DeleteEntries(it)))?
            }
            Kind::Trim if let Ok(trim) = trim::parse(request) => self.trim(step.key, trim).await?,
            Kind::Group => self.manage_group(command).await?,
            Kind::Claim if let Ok(claim) = claim::parse_named(request) => {
                let consumer = request.word(3);
                self.push(Planned { consumer, ..step }, None, &without_reply(claim))?;
            }
            _ => {}
        }
        if command.spec.kind.reads_entries() && returns_entries(command) {
            for key in streams_of(command) {
                self.progress(&key).is_read = true;
            }
        }
        Ok(())
    }

    async fn manage_group(&mut self, command: &Command) -> Result<(), Error> {
        let (Ok(name), request) = (command.subcommand(&group::SUBCOMMANDS), &command.request)
        else {
            return Ok(());
        };
        let (context, key) = (self.context, request.word(2));
        let step = Planned {
            key,
            group: request.word(3),
            ..Planned::default()
        };
        let of_consumer = Planned {
            consumer: request.word(4),
            ..step
        };
        match name {
            "setid" | "destroy" | "delconsumer" if self.progress(key).is_read => Ok(()),
            "create" | "setid" => {
                let finding = group::find_place(context, command, name == "create");
                let Ok((mut place, creates)) = finding.await else {
                    return Ok(());
                };
                // A later `$` would skip entries.
                if place.last_id.is_none() {
                    place.last_id = Some(self.start(key).await?.last_id);
                }
                match name {
                    "create" => self.push(Planned { creates, ..step }, None, &CreateGroup(place)),
                    _ => self.push(step, None, &MoveGroup(place)),
                }
            }
            "destroy" => {
                let only = self.start(key).await?.id;
                self.push(step, only, &DestroyGroup)
            }
            "createconsumer" => self.push(of_consumer, None, &AddConsumer),
            "delconsumer" => {
                let reader = group::reader_of(request, (2, Some(4)));
                let pending = match self.start(key).await?.id {
                    Some(_) => pending_of(context.calls(), key, reader).await?,
                    None => BTreeSet::new(),
                };
                self.push(
                    of_consumer,
                    None,
                    &RemoveConsumerWith(Vec::from_iter(pending)),
                )
            }
            _ => Ok(()),
        }
    }

    async fn expire(&mut self, command: &Command, streams: &[&[u8]]) -> Result<(), Error> {
        let context = self.context;
        let Some(change) = keys::change_of(context, command) else {
            return Ok(());
        };
        let now = context.client.shared.api.now().get();
        let has_passed = |it: KeyExpiry| it.ms <= if it.is_absolute { now } else { 0 };
        for key in streams {
            if change.expiry.is_some() {
                context.calls().check_deletion(key)?;
            }
            let step = Planned {
                key,
                ..Planned::default()
            };
            match change.expiry.is_some_and(has_passed) {
                true => self.delete(step, change).await?,
                false => self.push(step, None, &change)?,
            }
        }
        Ok(())
    }

    /// A repetition must not delete the next stream with the key, so the step needs an id.
    async fn delete(&mut self, step: Planned<'_>, change: ExpireStream) -> Result<(), Error> {
        if self.progress(step.key).is_read {
            return Ok(());
        }
        let Some(stream) = self.start(step.key).await?.id else {
            return match self.progress(step.key).may_be_created {
                false => Ok(()),
                true => Err(Error::refused(format!(
                    "the transaction creates the stream '{}', and then deletes it: leave out the earlier commands",
                    shown(step.key)
                ))),
            };
        };
        if change.if_later.is_none() && change.if_expiring.is_none() {
            // A repetition of an earlier step would create the stream again.
            self.open.forget(|it| it == step.key);
            *self.progress(step.key) = Progress {
                start: Some(Start::default()),
                is_deleted: true,
                ..Progress::default()
            };
        }
        self.push(step, Some(stream), &change)
    }
}

/// Returns a claim that moves all its entries, and counts as no delivery.
fn without_reply(mut claim: ClaimEntries) -> ClaimEntries {
    let terms = claim.terms.get_or_insert_default();
    terms.is_ids_only = true;
    terms.page = Some(PageSize {
        count: u64::MAX,
        bytes: u64::MAX,
    });
    claim
}
