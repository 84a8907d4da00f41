//! What all jobs of one topic's export share, and what they report.

use std::{collections::BTreeMap, num::NonZeroUsize, sync::Arc, thread::available_parallelism};

use anyhow::{Result, ensure};
use quipu_client::{EndOffset, Offset, StartOffset};
use quipu_columnar::Schema;
use quipu_options::ExportArgs;
use tokio::{runtime::Handle, sync::Semaphore, task::spawn_blocking};

use crate::{
    amendment::Amendment,
    history::{Backfill, Lane},
    manifest::{Manifest, Place},
    report::{Report, command_with},
    source::Source,
    store::Store,
    values::Values,
};

/// Each job holds a file in memory, so the default does not grow with a large machine.
const MAX_DEFAULT_JOBS: usize = 8;

/// The jobs of a process. Its topics take turns.
#[derive(Clone, Debug)]
pub(crate) struct Jobs {
    pub(crate) count: usize,
    free: Arc<Semaphore>,
}

impl Jobs {
    pub(crate) fn new(given: Option<NonZeroUsize>) -> Self {
        let processors = available_parallelism().map_or(1, NonZeroUsize::get);
        let count = given.map_or(processors.min(MAX_DEFAULT_JOBS), NonZeroUsize::get);
        let free = Arc::new(Semaphore::new(count.min(Semaphore::MAX_PERMITS)));
        Self { count, free }
    }

    /// Encoding takes the processor for long, so it must not share a thread with the connections.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        job: impl AsyncFnOnce() -> T + Send + 'static,
    ) -> Result<T> {
        let _turn = self.free.acquire().await?;
        Ok(spawn_blocking(move || Handle::current().block_on(job())).await?)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Task {
    pub(crate) args: ExportArgs,
    pub(crate) place: Place,
    pub(crate) values: Values,
    pub(crate) schema: Schema,
    /// A job writes only while this is the stored manifest.
    pub(crate) manifest: Manifest,
    pub(crate) lane: Lane,
    /// The partitions to export, each with its start in the lane.
    pub(crate) partitions: BTreeMap<u32, Offset>,
    /// Whether `--resume` still applies.
    pub(crate) resumes: bool,
    pub(crate) jobs: Jobs,
}

/// The outcome of one pass over the partitions. One that fails does not stop the others.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    pub(crate) report: Report,
    /// The first offset of each partition that is not exported.
    pub(crate) ends: BTreeMap<u32, Offset>,
    pub(crate) needed: Vec<Amendment>,
    pub(crate) errors: Vec<anyhow::Error>,
}

/// The pass must be repeated with the stored manifest.
#[derive(Debug, thiserror::Error)]
#[error("another exporter has changed the export")]
pub(crate) struct Outdated;

impl Task {
    pub(crate) fn backfill(&self) -> Option<&Backfill> {
        self.manifest.history.backfill(self.lane)
    }

    pub(crate) fn check_manifest(&self, stored: Option<&Manifest>) -> Result<()> {
        ensure!(stored == Some(&self.manifest), Outdated);
        Ok(())
    }

    /// Fails if a directory no longer has the manifest of the task.
    pub(crate) async fn check_directory(&self, store: &Store) -> Result<()> {
        self.check_manifest(Manifest::read(store).await?.map(|it| it.0).as_ref())
    }

    /// Fails if the topic lacks offsets that the export has, because it would give them out again.
    pub(crate) async fn check_not_ahead(
        &self,
        source: &Source,
        partition: u32,
        end: Offset,
    ) -> Result<()> {
        if source.admin().is_none() || self.args.completeness.allow_stale {
            return Ok(());
        }
        let (next, available) = (
            self.manifest.history.origin(partition).offset_of(end),
            source.high_watermark(partition).await?,
        );
        ensure!(
            next <= available,
            "the export has reached offset {next}, but the partition ends at {available}, so the topic was restored: to continue with its new records, {}",
            command_with(&self.args, &["--resume"])
        );
        Ok(())
    }

    pub(crate) fn failure(&self, partition: u32, error: anyhow::Error) -> anyhow::Error {
        let topic = &self.args.topic;
        error.context(format!(
            "cannot export partition {partition} of topic {topic:?}"
        ))
    }

    /// Returns the position of `--to` or of the end of a backfill, unless the source ends earlier.
    pub(crate) async fn end(&self, source: &Source, partition: u32) -> Result<Offset> {
        let mut config = self.args.completeness.consumer_config();
        config.exact_times = self.manifest.times().to.is_some();
        // A later round gets the records after an open transaction.
        config.awaits_transactions &= !self.args.follow;
        let end = match self.args.to {
            StartOffset::Timestamp(time) => EndOffset::Timestamp(time),
            _ => EndOffset::Latest,
        };
        let end = source.end(partition, end, &config).await?;
        let end = self.args.to.cursor().map_or(end, |to| end.min(to.offset));
        let end = self.manifest.history.origin(partition).position_of(end);
        let range = self.backfill().and_then(|it| it.ranges.get(&partition));
        Ok(range.map_or(end, |it| end.min(Offset::new(it.end))))
    }

    /// Consumers find a topic by its name, so they can have read from a new topic with that name.
    pub(crate) async fn check_topic(&self, source: &Source) -> Result<()> {
        ensure!(
            source.describe().await?.id == self.manifest.topic_id,
            "the topic was deleted and created again: continue with it by --resume, or use another {}",
            self.place.option
        );
        Ok(())
    }
}
