//! Lists the dead letters of a group, and sends them back or discards them.

use std::num::NonZeroUsize;

use quipu_client::{
    DeadLetter, DeadLetterFilter, DeadLetterQueue, ErrorReason, FailureMetadata, Offset, Plan,
    Queue, QueueName, RedriveSummary, StoredRecord, dead_letter_topic,
};

use crate::{
    error::{Error, Result},
    listing::PAGE_ROWS,
    records::{Decoding, Preview},
    visit::Visit,
};

pub(crate) const NO_LETTERS: &str = "the queue has no dead letters";

#[derive(Debug)]
pub(crate) struct Letter {
    pub(crate) partition: u32,
    pub(crate) preview: Preview,
    pub(crate) failure: Option<FailureMetadata>,
}

/// One page of the dead letters that were neither sent back nor discarded.
#[derive(Debug)]
pub(crate) struct Letters {
    /// The dead-letter topic.
    pub(crate) topic: String,
    pub(crate) items: Vec<Letter>,
    pub(crate) page: usize,
    pub(crate) has_more: bool,
}

/// Returns whether the queue exists and has no dead-letter topic.
pub(crate) async fn are_dropped(
    visit: &Visit,
    QueueName { topic, group }: &QueueName,
) -> Result<bool> {
    let queue = Queue::with_group(visit.client(), topic, group);
    match queue.dead_letter_topic().await {
        Err(error) if error.is_retryable() => Err(error.into()),
        found => Ok(matches!(found, Ok(None))),
    }
}

/// Applies the fields `page` and `q`, a text in the cause or the key.
pub(crate) async fn list(visit: &Visit, queue: &QueueName) -> Result<Letters> {
    let _turn = visit.reader().await?;
    let mut letters = Letters {
        topic: topic_of(visit, queue).await?,
        items: Vec::new(),
        page: visit.params.parse("page")?.map_or(1, NonZeroUsize::get),
        has_more: false,
    };
    let source = DeadLetterQueue::new(visit.client(), &letters.topic);
    let text = visit.params.get("q").unwrap_or("").to_lowercase();
    let mut to_skip = (letters.page - 1).saturating_mul(PAGE_ROWS);
    let collect = |letter: DeadLetter| {
        let cause = letter.failure.as_ref().map_or("", |it| &it.cause);
        let key = String::from_utf8_lossy(letter.key.as_deref().unwrap_or_default());
        if !cause.to_lowercase().contains(&text) && !key.to_lowercase().contains(&text) {
            return true;
        }
        match to_skip {
            0 if letters.items.len() == PAGE_ROWS => letters.has_more = true,
            0 => letters.items.push(Letter::from(letter)),
            _ => to_skip -= 1,
        }
        !letters.has_more
    };
    match source.read(&filter(queue), collect).await {
        // The first dead letter creates the topic.
        Err(error) if error.is(ErrorReason::UnknownTopic) => {}
        read => read?,
    }
    let mut decoding = Decoding::new(visit, &queue.topic);
    for letter in &mut letters.items {
        if !matches!(
            decoding.apply(&mut letter.preview.record).await,
            crate::records::Fit::Broken(_)
        ) {
            letter.preview.record = Preview::of(&letter.preview.record).record;
        }
    }
    Ok(letters)
}

impl From<DeadLetter> for Letter {
    fn from(letter: DeadLetter) -> Self {
        Self {
            partition: letter.partition,
            failure: letter.failure,
            preview: Preview::of(&StoredRecord {
                offset: letter.offset,
                timestamp: letter.timestamp,
                key: letter.key,
                value: letter.value,
                headers: letter.headers,
            }),
        }
    }
}

/// A dead letter's partition and offset. Its text is `0:17`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LetterId {
    pub(crate) partition: u32,
    pub(crate) offset: Offset,
}

impl LetterId {
    pub(crate) fn parse_all<'a>(texts: impl Iterator<Item = &'a str>) -> Result<Vec<Self>> {
        let parse = |text: &str| {
            let (partition, offset) = text.split_once(':')?;
            Some(Self {
                partition: partition.parse().ok()?,
                offset: Offset::new(offset.parse().ok()?),
            })
        };
        let ids: Option<Vec<_>> = texts.map(parse).collect();
        ids.filter(|ids| ids.len() <= PAGE_ROWS).ok_or_else(|| {
            Error::invalid(format_args!(
                "letter is invalid: name at most {PAGE_ROWS} dead letters as PARTITION:OFFSET"
            ))
        })
    }
}

/// The dead letters of a redrive or a discard.
pub(crate) enum Selection {
    Letters(Vec<LetterId>),
    /// All that the plan has seen.
    Planned(Box<Plan>),
    /// All that there are.
    All,
}

impl Selection {
    /// Returns the selection of a reviewed form.
    pub(crate) fn new(letters: &[LetterId], plan: Option<Plan>) -> Result<Self> {
        match plan {
            _ if !letters.is_empty() => Ok(Self::Letters(letters.to_vec())),
            Some(plan) => Ok(Self::Planned(Box::new(plan))),
            None => Err(Error::invalid(
                "nothing was changed: review the change first",
            )),
        }
    }

    /// Returns the number of letters that the visitor has seen.
    pub(crate) fn count(&self) -> u64 {
        match self {
            Self::Letters(letters) => letters.len() as u64,
            Self::Planned(plan) => plan.records().unwrap_or(0),
            Self::All => 0,
        }
    }

    async fn filters(
        &self,
        source: &DeadLetterQueue,
        queue: &QueueName,
    ) -> Result<Vec<DeadLetterFilter>> {
        let single = |id: &LetterId| DeadLetterFilter {
            partition: Some(id.partition),
            from: Some(id.offset),
            to: Some(id.offset.plus(1)),
            ..filter(queue)
        };
        Ok(match self {
            Self::Letters(letters) => letters.iter().map(single).collect(),
            Self::Planned(plan) => source.planned(&filter(queue), plan).await?,
            Self::All => vec![filter(queue)],
        })
    }
}

pub(crate) async fn plan(visit: &Visit, queue: &QueueName) -> Result<Plan> {
    let _turn = visit.reader().await?;
    let source = DeadLetterQueue::new(visit.client(), topic_of(visit, queue).await?);
    match source.plan(&filter(queue)).await {
        // The first dead letter creates the topic.
        Err(error) if error.is(ErrorReason::UnknownTopic) => Err(Error::not_found(NO_LETTERS)),
        plan => Ok(plan?),
    }
}

/// The work continues if the visitor disconnects, so that the redrive does not end halfway.
pub(crate) async fn redrive(
    visit: &Visit,
    queue: &QueueName,
    selection: &Selection,
) -> Result<RedriveSummary> {
    let source = DeadLetterQueue::new(visit.client(), topic_of(visit, queue).await?);
    let filters = selection.filters(&source, queue).await?;
    let task = tokio::spawn(async move {
        let mut sum = RedriveSummary::default();
        for filter in &filters {
            let summary = source.redrive(filter).await;
            let summary = summary.map_err(|error| Error::from(error).indefinite())?;
            sum.sent += summary.sent;
            sum.skipped += summary.skipped;
        }
        match sum {
            RedriveSummary {
                sent: 0,
                skipped: skipped @ 1..,
            } => Err(Error::new(
                http::StatusCode::CONFLICT,
                format_args!(
                    "none of {skipped} dead letter(s) can be sent back: their values are not in the dead-letter topic, or their queue or topic was deleted"
                ),
            )),
            _ => Ok(sum),
        }
    });
    task.await
        .map_err(|it| Error::unavailable(it).indefinite())?
}

/// Returns the number of discarded letters. The work continues if the visitor disconnects, because
/// the next request would have to wait for its turn.
pub(crate) async fn discard(
    visit: &Visit,
    queue: &QueueName,
    selection: &Selection,
) -> Result<u64> {
    let source = DeadLetterQueue::new(visit.client(), topic_of(visit, queue).await?);
    let filters = selection.filters(&source, queue).await?;
    let task = tokio::spawn(async move {
        let mut count = 0;
        for filter in &filters {
            let discarded = source.discard(filter).await;
            count += discarded.map_err(|error| Error::from(error).indefinite())?;
        }
        Ok(count)
    });
    task.await
        .map_err(|it| Error::unavailable(it).indefinite())?
}

fn filter(queue: &QueueName) -> DeadLetterFilter {
    DeadLetterFilter {
        queue: Some(queue.clone()),
        ..DeadLetterFilter::default()
    }
}

async fn topic_of(visit: &Visit, QueueName { topic, group }: &QueueName) -> Result<String> {
    let queue = Queue::with_group(visit.client(), topic, group);
    match queue.dead_letter_topic().await {
        Ok(Some(name)) => Ok(name),
        Ok(None) => Err(Error::not_found(format_args!(
            "group {group:?} drops its dead letters: keep them with quipu queue create --dead-letter-topic"
        ))),
        // Dead letters outlast their queue, and a transforming worker has no queue.
        Err(error) if error.is_unknown_resource() => Ok(dead_letter_topic(topic, group)?),
        Err(error) => Err(error.into()),
    }
}
