//! What all jobs of one topic's export share, and what they report.

use std::{collections::BTreeMap, num::NonZeroUsize, sync::Arc, thread::available_parallelism};

use anyhow::{Result, ensure};
use quipu_client::{Cursor, EndOffset, Offset, StartOffset};
use quipu_columnar::{Description, Schema};
use quipu_options::{ExportArgs, TimeRange};
use tokio::{runtime::Handle, sync::Semaphore, task::spawn_blocking};

use crate::{manifest::Place, report::Report, source::Source, values::Values};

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
    pub(crate) topic_id: String,
    /// The times by which the manifest selects records.
    pub(crate) times: TimeRange,
    /// The partitions to export, each with the start of its export.
    pub(crate) partitions: BTreeMap<u32, Cursor>,
    pub(crate) jobs: Jobs,
}

/// The outcome of one pass over the partitions. One that fails does not stop the others.
#[derive(Debug, Default)]
pub(crate) struct Pass {
    pub(crate) report: Report,
    /// The first offset of each partition that is not exported.
    pub(crate) ends: BTreeMap<u32, Offset>,
    /// The schemas at which partitions have stopped, because they need more columns.
    pub(crate) needed: Vec<Description>,
    pub(crate) errors: Vec<anyhow::Error>,
}

impl Task {
    pub(crate) fn failure(&self, partition: u32, error: anyhow::Error) -> anyhow::Error {
        let topic = &self.args.topic;
        error.context(format!(
            "cannot export partition {partition} of topic {topic:?}"
        ))
    }

    /// Returns `--to`, or the end of the source if that is earlier.
    pub(crate) async fn end(&self, source: &Source, partition: u32) -> Result<Offset> {
        let mut config = self.args.completeness.consumer_config();
        config.exact_times = self.times.to.is_some();
        // A later round gets the records after an open transaction.
        config.awaits_transactions &= !self.args.follow;
        let end = match self.args.to {
            StartOffset::Timestamp(time) => EndOffset::Timestamp(time),
            _ => EndOffset::Latest,
        };
        let end = source.end(partition, end, &config).await?;
        Ok(self.args.to.cursor().map_or(end, |to| end.min(to.offset)))
    }

    /// Consumers find a topic by its name, so they can have read from a new topic with that name.
    pub(crate) async fn check_topic(&self, source: &Source) -> Result<()> {
        ensure!(
            source.describe().await?.id == self.topic_id,
            "the topic was deleted and created again: use another {}",
            self.place.option
        );
        Ok(())
    }
}
