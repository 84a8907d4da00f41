//! `quipu export`.

use std::{
    collections::BTreeMap,
    io::{Write as _, stdout},
    mem::take,
    num::NonZeroUsize,
    sync::Arc,
    thread::available_parallelism,
};

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, stream};
use quipu_client::{Offset, StartOffset};
use quipu_model::{TopicName, units::format_bytes};
use quipu_options::{ExportArgs, select_partitions};
use tokio::{
    runtime::Handle,
    task::spawn_blocking,
    time::{MissedTickBehavior, interval, sleep},
};

use crate::{
    file,
    manifest::{self, Manifest},
    partition::{Partition, Shared},
    report::Report,
    sample::{Selection, find_schema},
    source::{Source, Topic},
    store::{Object, Store, Write},
    transient::is_transient,
    values::Values,
};

/// Each job holds a file in memory, so the default does not grow with a large machine.
const MAX_DEFAULT_JOBS: usize = 8;

/// Exports a topic to Parquet files. With [`ExportArgs::follow`], this continues until the future
/// is dropped. The process can be killed at any time, and several processes can export to the same
/// place. Progress and warnings go to standard error.
///
/// # Errors
/// Returns an error if the options do not match the topic or the existing files, or if records were
/// deleted before they were exported. An outage of the source, the store or the registry is an
/// error only without `follow`.
pub async fn export(mut args: ExportArgs) -> Result<()> {
    let values = Values::new(&args.decode)?;
    args.times().check()?;
    args.topic = resolve_topic(&args).await?;
    let Some(out) = &args.out else {
        return print_schema(&args, values).await;
    };
    let mut export = Export {
        store: Store::open(out, &TopicName::new(&args.topic)?)?,
        args,
        values,
        source: None,
        wanted_starts: BTreeMap::new(),
        manifest: None,
        partitions: Vec::new(),
    };
    if !export.args.follow {
        return export.round().await;
    }
    let mut ticks = interval(export.args.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        match export.round().await {
            Err(error) if is_transient(&error) => eprintln!("warning: {error:#}; retrying"),
            result => result?,
        }
    }
}

/// Returns the name of the topic, which the paths and the manifest have.
async fn resolve_topic(args: &ExportArgs) -> Result<String> {
    match TopicName::new(&args.topic) {
        Ok(_) => return Ok(args.topic.clone()),
        Err(error) => ensure!(
            args.from_bucket.is_none(),
            "--from-bucket needs the topic of a queue or a stream, which `quipu topic list` shows; {error}"
        ),
    }
    loop {
        match args.connect.connect_to(&args.topic).await {
            Ok((_, topic)) => return Ok(topic),
            Err(error) if args.follow && is_transient(&error) => {
                eprintln!("warning: {error:#}; retrying");
            }
            Err(error) => return Err(error),
        }
        sleep(args.interval).await;
    }
}

async fn print_schema(args: &ExportArgs, mut values: Values) -> Result<()> {
    let source = Source::open(args).await?;
    let (_, partitions) = describe(&source, args).await?;
    let schema = find_schema(&selection(&source, args, &partitions), &mut values).await?;
    let schema = schema.with_context(|| {
        format!(
            "topic {:?} has no values to infer a schema from",
            args.topic
        )
    })?;
    Ok(writeln!(
        stdout(),
        "{}",
        serde_json::to_string_pretty(&schema)?
    )?)
}

/// Returns the topic and the partitions to export.
async fn describe(source: &Source, args: &ExportArgs) -> Result<(Topic, Vec<u32>)> {
    let topic = source.describe().await?;
    let partitions = select_partitions(&args.topic, topic.partitions as usize, &args.partition)?;
    Ok((topic, partitions))
}

fn selection<'a>(source: &'a Source, args: &'a ExportArgs, partitions: &'a [u32]) -> Selection<'a> {
    Selection {
        source,
        topic: &args.topic,
        partitions,
        from: args.from.unwrap_or(StartOffset::Earliest),
        to: args.to,
    }
}

/// The existing offset that is nearest to `--from`.
#[derive(Clone, Copy)]
struct Start {
    offset: Offset,
    /// Whether the position can be at a later offset in the cluster, because the source lags.
    may_be_later: bool,
}

struct Export {
    args: ExportArgs,
    store: Store,
    values: Values,
    source: Option<Source>,
    /// The start of each partition when this process reached the source.
    wanted_starts: BTreeMap<u32, Start>,
    /// The manifest with which `partitions` were prepared.
    manifest: Option<Manifest>,
    partitions: Vec<Partition>,
}

impl Export {
    /// Exports the records that exist now.
    async fn round(&mut self) -> Result<()> {
        let source = match &self.source {
            Some(source) => source.refreshed().await?,
            None => Source::open(&self.args).await?,
        };
        self.source = Some(source.clone());
        let (topic, numbers) = describe(&source, &self.args).await?;
        match &self.manifest {
            Some(manifest) if numbers.len() == self.partitions.len() => {
                manifest.check_topic(&self.store, &topic)?;
            }
            _ => self.prepare(&source, &topic, &numbers).await?,
        }
        if let Some(admin) = source.admin().filter(|_| !self.args.follow) {
            self.args.warn_of_open_transactions(&admin, &numbers).await;
        }
        let (report, result) = self.run_jobs(&source).await;
        if report.files > 0 || (result.is_ok() && !self.args.follow) {
            eprintln!(
                "exported {} records to {} (files: {}, size: {})",
                report.rows,
                self.store,
                report.files,
                format_bytes(report.bytes as f64)
            );
        }
        report.warn_about_errors();
        result
    }

    /// Creates the partitions, unless the schema is unknown.
    async fn prepare(&mut self, source: &Source, topic: &Topic, numbers: &[u32]) -> Result<()> {
        if self.wanted_starts.is_empty() {
            self.store.check_conditional_writes().await?;
            let from = self.args.from.unwrap_or(StartOffset::Earliest);
            let mut starts = BTreeMap::new();
            for &number in numbers {
                let offset = source.resolve(number, from).await?;
                let may_be_later = topic.lags
                    && (matches!(from, StartOffset::FromEnd(_))
                        || offset == source.resolve(number, StartOffset::Latest).await?);
                starts.insert(
                    number,
                    Start {
                        offset,
                        may_be_later,
                    },
                );
            }
            self.wanted_starts = starts;
        }
        let manifest = self.agree_on_manifest(source, topic, numbers).await?;
        let Some(schema) = manifest.schema.clone() else {
            if !self.args.follow {
                eprintln!(
                    "Topic {:?} has no values yet, so its schema is unknown.",
                    self.args.topic
                );
            }
            return Ok(());
        };
        let shared = Arc::new(Shared {
            args: self.args.clone(),
            store: self.store.clone(),
            values: self.values.clone(),
            schema,
            topic_id: topic.id.clone(),
            partitions: numbers.len(),
        });
        let partitions = numbers.iter().filter_map(|&number| {
            let start = manifest.start(number)?;
            let from = self
                .wanted_starts
                .get(&number)
                .map_or(start, |it| it.offset);
            Some(Partition::new(Arc::clone(&shared), number, start, from))
        });
        self.partitions = partitions.collect();
        self.manifest = Some(manifest);
        Ok(())
    }

    /// Returns a stored manifest that matches the options and has a start for each partition.
    async fn agree_on_manifest(
        &mut self,
        source: &Source,
        topic: &Topic,
        numbers: &[u32],
    ) -> Result<Manifest> {
        loop {
            let (stored, object) = self.read_manifest(topic).await?.unzip();
            let new = || Manifest::new(topic, &self.args);
            let mut manifest = stored.clone().unwrap_or_else(new);
            manifest.check_topic(&self.store, topic)?;
            manifest.check_times(&self.store, &self.args)?;
            for &partition in numbers {
                self.add_start(&mut manifest, partition)?;
            }
            // The sample can change the encoding, but another exporter's manifest has priority.
            let mut values = self.values.clone();
            if manifest.schema.is_none() {
                let selection = selection(source, &self.args, numbers);
                manifest.set_schema(find_schema(&selection, &mut values).await?, &values);
            }
            manifest.reconcile(&self.store, &mut values)?;
            if stored.as_ref() == Some(&manifest)
                || manifest.write(&self.store, object.as_ref()).await? == Write::Done
            {
                self.values = values;
                return Ok(manifest);
            }
        }
    }

    /// Fails if there are files without a manifest, because they could belong to another topic.
    async fn read_manifest(&self, topic: &Topic) -> Result<Option<(Manifest, Object)>> {
        let store = &self.store;
        if let Some(stored) = Manifest::read(store).await? {
            return Ok(Some(stored));
        }
        for partition in 0..topic.partitions {
            if file::last(store, partition, Offset::new(0))
                .await?
                .is_some()
            {
                // Another exporter may have started in the meantime.
                return Manifest::read(store).await?.map(Some).with_context(|| {
                    format!(
                        "{store} has Parquet files, but no {}: restore it, or use another --out",
                        manifest::PATH
                    )
                });
            }
        }
        Ok(None)
    }

    fn add_start(&self, manifest: &mut Manifest, partition: u32) -> Result<()> {
        let (topic, store) = (&self.args.topic, &self.store);
        let wanted = self.wanted_starts.get(&partition).copied();
        match (manifest.start(partition), wanted) {
            // Of two exporters that start together, the later one can store its position first.
            (Some(_), _) if self.args.from == Some(StartOffset::Latest) => {}
            (Some(start), Some(wanted)) if self.args.from.is_some() => ensure!(
                wanted.offset >= start || wanted.may_be_later,
                "the export in {store} starts at offset {start} of partition {partition} and cannot be extended back to offset {}: remove --from, or use another --out",
                wanted.offset
            ),
            (Some(start), Some(wanted)) if wanted.offset < start => eprintln!(
                "note: the export in {store} starts at offset {start} of partition {partition}, and lacks the records before it"
            ),
            (Some(_), _) => {}
            (None, Some(wanted)) if !manifest.is_added(partition) => {
                let nearest = wanted.offset;
                if let Some(StartOffset::Offset(offset)) = self.args.from {
                    ensure!(
                        offset <= nearest,
                        "--from {offset} is past the end of partition {partition} of topic {topic:?}, which is {nearest}: use a smaller offset, or --partition"
                    );
                    ensure!(
                        offset == nearest || self.args.skip_deleted,
                        "--from {offset} is before the start of partition {partition} of topic {topic:?}, which is {nearest}: use --from earliest"
                    );
                }
                manifest.set_start(partition, nearest);
            }
            // All records of a new partition are newer than the start of the export.
            (None, _) => manifest.set_start(partition, Offset::new(0)),
        }
        Ok(())
    }

    /// Exports all partitions. One that fails does not stop the others.
    async fn run_jobs(&mut self, source: &Source) -> (Report, Result<()>) {
        let processors = available_parallelism().map_or(1, NonZeroUsize::get);
        let jobs = self.args.jobs.map(NonZeroUsize::get);
        let mut finished = stream::iter(take(&mut self.partitions))
            .map(|mut partition| {
                let source = source.clone();
                // Encoding takes the processor for long, so it must not share a thread with the
                // connections.
                spawn_blocking(move || {
                    let result = Handle::current().block_on(partition.export(&source));
                    (partition, result)
                })
            })
            .buffer_unordered(jobs.unwrap_or(processors.min(MAX_DEFAULT_JOBS)));
        let mut report = Report::default();
        let mut errors = Vec::new();
        while let Some(job) = finished.next().await {
            let (mut partition, result) = match job {
                Ok(job) => job,
                Err(panic) => return (report, Err(panic.into())),
            };
            let (number, topic) = (partition.number, &self.args.topic);
            let failed = || format!("cannot export partition {number} of topic {topic:?}");
            errors.extend(result.with_context(failed).err());
            report += take(&mut partition.report);
            self.partitions.push(partition);
        }
        let worst = errors.into_iter().min_by_key(is_transient);
        (report, worst.map_or(Ok(()), Err))
    }
}
