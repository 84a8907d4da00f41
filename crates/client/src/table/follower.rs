//! The task that applies the records of a topic to a table.

use std::{
    collections::HashMap,
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use futures::{FutureExt, future::BoxFuture};
use quipu_model::Offset;
use tokio::{sync::watch, time::sleep};

use super::rows::{Change, Origin, Rows};
use crate::{
    Consumer, ConsumerBatch, ConsumerRecord, DecodeError, Result, StatisticsHandle,
    backoff::backoff,
    error::Error,
    retry::{INITIAL_BACKOFF, MAX_BACKOFF},
};

/// The error of the function that decodes the values of a [`Table`](crate::Table). `?` converts any
/// error to it. The table repeats the call after a retryable [`Error`], such as an outage of the
/// schema registry, and stops at any other.
pub type TableDecodeError = Box<dyn std::error::Error + Send + Sync>;

/// The number of tombstones that are worth the lookups of a sweep.
const MIN_SWEPT_TOMBSTONES: usize = 1024;

/// What the readers of a table see.
pub(super) struct Contents<V> {
    pub(super) rows: Rows<V>,
    /// The rows have the records before these offsets.
    positions: HashMap<u32, Offset>,
    pub(super) failure: Option<Error>,
    keys: Arc<AtomicU64>,
}

impl<V> Contents<V> {
    pub(super) fn new() -> Self {
        Self {
            rows: Rows::new(),
            positions: HashMap::new(),
            failure: None,
            keys: Arc::default(),
        }
    }

    pub(super) fn position(&self, partition: u32) -> Offset {
        *self.positions.get(&partition).unwrap_or(&Offset::ZERO)
    }

    pub(super) fn key_count(&self) -> StatisticsHandle<u64> {
        let keys = Arc::clone(&self.keys);
        StatisticsHandle::new(move || keys.load(Ordering::Relaxed))
    }
}

pub(super) struct Follower<V, F> {
    consumer: Consumer,
    decode: F,
    contents: watch::Sender<Contents<V>>,
    /// It resolves when no record that is older than the aged tombstones is still to come.
    sweep: Option<BoxFuture<'static, Result<()>>>,
}

impl<V, F, Fut> Follower<V, F>
where
    F: Fn(ConsumerRecord) -> Fut,
    Fut: Future<Output = Result<V, TableDecodeError>>,
{
    pub(super) fn new(consumer: Consumer, decode: F, contents: watch::Sender<Contents<V>>) -> Self {
        Self {
            consumer,
            decode,
            contents,
            sweep: None,
        }
    }

    pub(super) async fn run(mut self) {
        let Err(error) = self.follow().await;
        self.contents.send_modify(|it| {
            it.rows = Rows::new();
            it.keys.store(0, Ordering::Relaxed);
            it.failure = Some(error);
        });
    }

    async fn follow(&mut self) -> Result<std::convert::Infallible> {
        loop {
            let batch = poll_fn(|cx| self.poll_batch(cx)).await?;
            let mut changes = Vec::with_capacity(batch.records.len());
            for record in batch.into_records() {
                changes.extend(to_change(&self.decode, record).await?);
            }
            self.apply(changes);
        }
    }

    fn poll_batch(&mut self, cx: &mut Context<'_>) -> Poll<Result<ConsumerBatch>> {
        if let Some(Poll::Ready(result)) = self.sweep.as_mut().map(|it| it.poll_unpin(cx)) {
            self.sweep = None;
            // After a failed lookup, the next sweep includes these tombstones.
            if result.is_ok() {
                self.contents.send_modify(|it| it.rows.forget_aged());
            }
        }
        let polled = self.consumer.poll_next_batch(cx);
        // Markers and aborted records move a position without a batch. All that a position has
        // skipped lies before the batch that the consumer may just have returned.
        self.consumer.drain_skipped(|(_, partition), skipped| {
            self.contents
                .send_modify(|it| _ = it.positions.insert(partition, skipped.end));
        });
        // The partitions have no end, and the first error stops the table.
        let ended = || Err(Error::malformed("the broker has ended the read"));
        Poll::Ready(ready!(polled).unwrap_or_else(ended))
    }

    /// Applies the batch that the consumer has returned last.
    fn apply(&mut self, changes: Vec<Change<V>>) {
        let mut starts_sweep = false;
        self.contents.send_modify(|contents| {
            changes.into_iter().for_each(|it| contents.rows.apply(it));
            if let Some(((_, partition), position)) = self.consumer.last_read() {
                contents.positions.insert(partition, position);
            }
            let keys = contents.rows.len() as u64;
            contents.keys.store(keys, Ordering::Relaxed);
            if self.sweep.is_none() && contents.rows.tombstones() >= MIN_SWEPT_TOMBSTONES {
                contents.rows.age_tombstones();
                starts_sweep = true;
            }
        });
        if starts_sweep {
            self.sweep = Some(self.consumer.caught_up());
        }
    }
}

/// Returns `None` for a record without a key.
async fn to_change<V, Fut>(
    decode: &impl Fn(ConsumerRecord) -> Fut,
    record: ConsumerRecord,
) -> Result<Option<Change<V>>>
where
    Fut: Future<Output = Result<V, TableDecodeError>>,
{
    let Some(key) = record.key.clone() else {
        return Ok(None);
    };
    let mut failures: u32 = 0;
    let value = loop {
        if record.value.is_none() {
            break None;
        }
        match decode(record.clone()).await {
            Ok(value) => break Some(value),
            Err(error) => check_retryable(error, &record)?,
        }
        failures = failures.saturating_add(1);
        sleep(backoff(failures, INITIAL_BACKOFF, MAX_BACKOFF)).await;
    };
    let origin = Origin {
        timestamp: record.timestamp,
        partition: record.partition,
    };
    Ok(Some(Change { key, value, origin }))
}

/// Returns the error that stops the table, unless another call of the decoder may succeed.
fn check_retryable(error: TableDecodeError, record: &ConsumerRecord) -> Result<()> {
    let (topic, partition, offset) = (&record.topic, record.partition, record.offset);
    if let Some(error) = error.downcast_ref::<DecodeError>() {
        return Err(error.clone().into());
    }
    match error.downcast::<Error>() {
        Ok(error) if error.is_retryable() => {
            tracing::warn!(%topic, partition, %error, "a table cannot decode a value: retrying");
            Ok(())
        }
        Ok(error) => Err(*error),
        Err(problem) => {
            let part = format_args!("the value of {topic}/{partition} at offset {offset}");
            Err(DecodeError::new(part, "what the table expects", problem).into())
        }
    }
}
