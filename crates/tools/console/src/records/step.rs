//! What the searches in both directions share.

use std::{ops::Range, thread, time::Duration};

use futures::future::BoxFuture;
use http::StatusCode;
use quipu_client::{Admin, ConsumerConfig, Offset, OffsetGaps, StoredRecord};
use quipu_notation::RangeReader;
use tokio::{runtime::Handle, sync::oneshot, time::Instant};

use super::{
    bookmark::Bookmark,
    decoding::{Decoding, Fit},
    filter::Filter,
    preview::Preview,
};
use crate::{
    error::{Error, Result},
    visit::Visit,
};

/// A step ends after this time, or after the shorter one if it has a result to show.
pub(super) const STEP_TIME: Duration = Duration::from_secs(1);
const STEP_TIME_WITH_MATCHES: Duration = Duration::from_millis(200);
/// The matches of all partitions that wait until newer ones are ruled out.
pub(super) const MAX_WAITING_MATCHES: usize = 2000;
/// Partitions can only be read forwards, so the search reads ranges of about this size.
const RANGE_BYTES: u64 = 8 << 20;
pub(super) const FIRST_RANGE_OFFSETS: u64 = 16;
const NICE_INCREMENT: i32 = 10;

#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) partition: u32,
    pub(crate) preview: Preview,
}

#[derive(Debug, Default)]
pub(crate) struct SearchStep {
    /// In the order of the search.
    pub(crate) found: Vec<Found>,
    /// The offsets at which the next step continues. `None` if the search is complete.
    pub(crate) cursor: Option<Bookmark>,
    /// The offsets before which this step has searched.
    pub(crate) end: Bookmark,
    /// Whether an open transaction holds back records of the range.
    pub(crate) is_held_back: bool,
    /// Whether no quorum has confirmed the end of the range, so that newer records can exist.
    pub(crate) is_unconfirmed: bool,
    /// The number of offsets that this step has searched, and of those that remain.
    pub(crate) searched: u64,
    pub(crate) remaining: u64,
    /// The number of offsets since the cursor `after` that no longer exist.
    pub(crate) deleted: u64,
}

/// Reads the records of a topic and checks the conditions.
pub(super) struct Matcher {
    pub(super) reader: RangeReader,
    admin: Admin,
    topic: String,
    /// The start of the search. All its ranges belong to one reader.
    pub(super) start: Bookmark,
    filter: Filter,
    pub(super) decoding: Decoding,
}

impl Matcher {
    pub(super) async fn new(
        visit: &Visit,
        topic: &str,
        filter: Filter,
        config: ConsumerConfig,
        start: Bookmark,
    ) -> Result<Self> {
        Ok(Self {
            reader: RangeReader::new(visit.client(), topic, config, filter.stored_key()).await?,
            admin: visit.admin().allowing_stale_offsets(),
            start,
            topic: topic.to_owned(),
            filter,
            decoding: Decoding::new(visit, topic),
        })
    }

    /// Returns the gaps of a partition. A range of a step must not count them, or it would take all
    /// the records beyond one at once.
    pub(super) async fn gaps(&self, partition: u32) -> Result<OffsetGaps> {
        Ok(self.admin.partition_end(&self.topic, partition).await?.gaps)
    }

    /// Starts to read some offsets of a partition.
    pub(super) async fn read(&mut self, partition: u32, offsets: Range<Offset>) -> Result<()> {
        let start = self.start.at(partition, offsets.start);
        Ok(self.reader.read(partition, start, offsets.end).await?)
    }

    /// Decodes a record, and returns how it fits its schema if it matches.
    pub(super) async fn matches(&mut self, record: &mut StoredRecord) -> Result<Option<Fit>> {
        let fit = self.decoding.apply(record).await;
        // A search in undecoded records would miss matches.
        if let Some(failure) = self.decoding.failure()
            && self.filter.has_conditions()
        {
            return Err(Error::unavailable(failure));
        }
        if fit == Fit::Hidden && self.filter.reads_value() {
            let message = "the values name a schema that you may not read, so their fields cannot be searched: ask for Read on the topic subject:NAME of that schema";
            return Err(Error::new(StatusCode::FORBIDDEN, message));
        }
        Ok(self.filter.matches(record).then_some(fit))
    }
}

pub(super) fn is_over(began: Instant, found: &[Found]) -> bool {
    began.elapsed()
        > if found.is_empty() {
            STEP_TIME
        } else {
            STEP_TIME_WITH_MATCHES
        }
}

/// Returns the size of the next range, after a range of `offsets` had `bytes`.
pub(super) fn next_range_offsets(offsets: u64, bytes: u64, before: u64) -> u64 {
    let fitting = offsets.saturating_mul(RANGE_BYTES) / bytes.max(1);
    fitting.clamp(1, before.saturating_mul(8))
}

/// Decodes and matches on a thread with low priority, so that producers do not wait for it.
pub(super) async fn run_in_background<T: Send + 'static>(
    step: BoxFuture<'static, Result<T>>,
) -> Result<T> {
    let (runtime, (mut sender, receiver)) = (Handle::current(), oneshot::channel());
    let run = async move {
        tokio::select! {
            step = step => drop(sender.send(step)),
            () = sender.closed() => {}
        }
    };
    let spawned = thread::Builder::new().name("search".into()).spawn(move || {
        // Only on Linux does `nice` affect a single thread.
        if cfg!(target_os = "linux") {
            let _ = rustix::process::nice(NICE_INCREMENT);
        }
        runtime.block_on(run);
    });
    spawned.map_err(Error::unavailable)?;
    receiver.await.map_err(Error::unavailable)?
}
