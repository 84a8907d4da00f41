//! `XADD` in a transaction with several steps. Its batches are fixed before the first step.

use std::collections::BTreeMap;

use futures::{StreamExt, stream};
use quipu_broker::api::redis::{
    EntryId, NewEntries, OpenTransaction, Planned, SealedEntries, StreamError, TrimStream,
};

use super::add::{Addition, MAX_STREAMS, parse, trim};
use crate::{
    client::Context,
    error::{Error, Reply},
    table::Command,
    wire::Value,
};

/// The most bytes that a byte of a field, and a word beside its contents, take in a batch.
const ESCAPED_BYTES: usize = 6;
const WORD_BYTES: usize = 32;

/// The commands of a run that add to one stream.
pub(crate) struct Additions<'a>(Vec<Addition<'a>>);

/// Entries that are stored together.
pub(crate) struct Batch<'a> {
    additions: Vec<Addition<'a>>,
    entries: SealedEntries,
}

/// Returns whether the commands certainly form one batch, which is atomic by itself.
pub(crate) fn is_one_batch(context: Context<'_>, commands: &[Command]) -> bool {
    let key = commands.first().map_or(&[][..], |it| it.request.word(1));
    let joins = |it: &Command| {
        let is_plain = |it: Addition<'_>| it.creates && it.trim.is_none_or(|it| it.is_approximate);
        it.spec.name == "xadd"
            && (commands.len() == 1
                || it.request.word(1) == key && parse(0, &it.request).is_ok_and(is_plain))
    };
    let words = commands.iter().flat_map(|it| it.request.words(0));
    let bytes = words.map(|it| WORD_BYTES + ESCAPED_BYTES * it.len());
    commands.iter().all(joins)
        && (commands.len() == 1
            || bytes.sum::<usize>() <= context.calls().max_batch_bytes(key, false))
}

/// Sorts consecutive `XADD`s by their streams.
pub(crate) fn by_stream(run: &[Command]) -> Result<BTreeMap<&[u8], Additions<'_>>, Error> {
    let mut streams = BTreeMap::new();
    for (index, Command { request, .. }) in run.iter().enumerate() {
        let additions = streams.entry(request.word(1));
        let Additions(additions) = additions.or_insert_with(|| Additions(Vec::new()));
        additions.push(parse(index, request)?);
    }
    Ok(streams)
}

impl<'a> Additions<'a> {
    /// Plans the next batch, if there are further entries.
    pub(crate) async fn plan_batch(
        &mut self,
        context: Context<'_>,
        open: &mut OpenTransaction,
        max_bytes: usize,
    ) -> Result<Option<Batch<'a>>, Error> {
        let Some(first) = self.0.first() else {
            return Ok(None);
        };
        let step = Planned {
            key: first.request.word(1),
            creates: first.creates,
            ..Planned::default()
        };
        let mut entries = NewEntries::default();
        let fits = |it: &&Addition<'_>| {
            it.creates == step.creates && entries.push(it.request.words(it.first_field), max_bytes)
        };
        let count = self.0.iter().take_while(fits).count();
        let planning = context.calls().plan_entries(open, step, entries, max_bytes);
        Ok(Some(Batch {
            entries: planning.await?,
            additions: self.0.drain(..count).collect(),
        }))
    }
}

impl Batch<'_> {
    pub(crate) fn count(&self) -> u64 {
        self.entries.count()
    }

    pub(crate) fn creates(&self) -> bool {
        self.additions.iter().any(|it| it.creates)
    }

    /// Returns the last trim. Its end counts from the start of the batch.
    pub(crate) fn last_trim(&self) -> Option<TrimStream> {
        let at = self.additions.iter().rposition(|it| it.trim.is_some())?;
        Some(TrimStream {
            end: Some(at as u64 + 1),
            ..self.additions[at].trim?
        })
    }

    async fn add(&self, context: Context<'_>) -> Result<EntryId, StreamError> {
        let (calls, key) = (context.calls(), self.additions[0].request.word(1));
        let trims = self.last_trim().is_some();
        let stream = calls.open(key, self.creates(), trims).await?;
        let first = calls.add_sealed(&stream, &self.entries).await?;
        let seen = &context.client.seen;
        seen.note_added(key, stream.id(), first, self.count());
        if trims {
            Box::pin(trim(context, stream.id(), &self.additions, first.sequence)).await;
        }
        Ok(first)
    }
}

/// Stores the batches of one stream. After a failure, no later batch may fence the failed one.
async fn add_to_stream(context: Context<'_>, batches: &[Batch<'_>]) -> BTreeMap<usize, Reply> {
    let (mut replies, mut first) = (BTreeMap::new(), Err(StreamError::WrongType));
    let mut has_failed = false;
    for batch in batches {
        if !has_failed {
            first = batch.add(context).await;
            // This node can still have known a stream that was deleted.
            if matches!(first, Err(StreamError::NoStream)) {
                first = match context.calls().learn_streams().await {
                    Ok(()) => batch.add(context).await,
                    Err(error) => Err(error),
                };
            }
            has_failed = match first {
                Ok(_) | Err(StreamError::WrongType) => false,
                Err(StreamError::NoStream) => batch.creates(),
                Err(_) => true,
            };
        }
        let numbered = (0..).zip(&batch.additions);
        replies.extend(numbered.map(|(number, it)| (it.index, it.reply(&first, number))));
    }
    replies
}

/// Answers a run of `count` commands, which has these batches for each stream.
pub(crate) async fn perform(
    context: Context<'_>,
    streams: &[Vec<Batch<'_>>],
    count: usize,
) -> Vec<Reply> {
    let adding = Vec::from_iter(streams.iter().map(|it| add_to_stream(context, it)));
    let added: Vec<_> = stream::iter(adding).buffered(MAX_STREAMS).collect().await;
    let mut replies = vec![Ok(Value::Null); count];
    for (index, reply) in added.into_iter().flatten() {
        replies[index] = reply;
    }
    replies
}
