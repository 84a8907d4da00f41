//! What all jobs of one topic's export share, and what they report.

use std::{collections::BTreeMap, num::NonZeroUsize, sync::Arc, thread::available_parallelism};

use anyhow::{Result, ensure};
use quipu_client::{Offset, StartOffset};
use quipu_columnar::{Description, Schema};
use quipu_options::ExportArgs;
use tokio::{runtime::Handle, sync::Semaphore, task::spawn_blocking};

use crate::{
    manifest::Place,
    report::Report,
    source::{Part, Purpose, Source},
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

#[derive(Clone, Copy, Debug)]
pub(crate) struct Starts {
    /// The first offset of the export.
    pub(crate) export: Offset,
    /// The offset of `--from`. An earlier run can have ended before it.
    pub(crate) from: Offset,
}

#[derive(Clone, Debug)]
pub(crate) struct Task {
    pub(crate) args: ExportArgs,
    pub(crate) place: Place,
    pub(crate) values: Values,
    pub(crate) schema: Schema,
    pub(crate) topic_id: String,
    /// The partitions to export.
    pub(crate) partitions: BTreeMap<u32, Starts>,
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
        let resolve = |position| source.resolve_bound(partition, position);
        let latest = resolve(StartOffset::Latest).await?;
        Ok(match self.args.times().end(self.args.to) {
            StartOffset::Latest => latest,
            StartOffset::Offset(offset) => latest.min(offset),
            time => latest.min(resolve(time).await?),
        })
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

    /// Warns if records from before `--to` follow the end of a partition's export.
    pub(crate) async fn warn_of_missing(&self, source: &Source, partition: u32, end: Offset) {
        if self.args.times().may_miss()
            && let Err(error) = self.look_for_missing(source, partition, end).await
        {
            eprintln!(
                "warning: cannot check whether records of the range follow its end in partition {partition}: {error:#}"
            );
        }
    }

    async fn look_for_missing(&self, source: &Source, partition: u32, end: Offset) -> Result<()> {
        let times = self.args.times();
        let latest = source.resolve_bound(partition, StartOffset::Latest).await?;
        for probe in times.probes(end..latest) {
            let mut reader = source.read(partition, probe, Purpose::Sample).await?;
            let mut bytes = 0;
            while bytes <= times.probe_bytes(self.partitions.len())
                && let Some(Part::Records(records)) = reader.next().await?
            {
                if times.warn_of_missing(partition, &records) {
                    return Ok(());
                }
                let values = records.iter().filter_map(|it| it.value.as_ref());
                bytes += values.map(|value| value.len()).sum::<usize>();
            }
        }
        Ok(())
    }
}
