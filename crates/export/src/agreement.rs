//! Makes the options of an exporter agree with the stored manifest of its export.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use quipu_client::{Cursor, Offset, StartOffset};
use quipu_options::ExportArgs;

use crate::{
    destination::Destination,
    history::{Cause, Gap},
    manifest::{Manifest, Place},
    revision,
    sample::{Selection, find_schema},
    source::Topic,
    store::Write,
    succession,
    values::Values,
};

/// The existing offset that is nearest to `--from`.
struct Start {
    cursor: Cursor,
    /// The end of the partition, with its open transactions.
    end: Offset,
    /// What the range of a time has lost.
    loss: Option<String>,
    /// Whether the position can be at a later offset in the cluster, because the source lags.
    may_be_later: bool,
}

impl Start {
    /// Stores what is deleted of the range that `--from` asks for.
    fn note_loss(&self, manifest: &mut Manifest, partition: u32, args: &ExportArgs) {
        let (given, first) = (args.from.and_then(StartOffset::cursor), self.cursor.offset);
        let from = given.map(|it| it.offset).filter(|it| *it < first);
        let deleted =
            from.map(|it| format!("the offsets from {it} were deleted before the export began"));
        if let Some(reason) = self.loss.clone().or(deleted) {
            let range = from.unwrap_or(Offset::ZERO)..first;
            manifest
                .history
                .accept(&Gap::new(Some(partition), range, Cause::Lost, reason));
        }
    }
}

/// The start of each partition when this process reached the source.
pub(crate) struct WantedStarts(BTreeMap<u32, Start>);

impl WantedStarts {
    pub(crate) async fn resolve(selection: &Selection<'_>, topic: &Topic) -> Result<Self> {
        let (source, from) = (selection.source, selection.from);
        let given_id = from.cursor().and_then(|it| it.topic_id);
        ensure!(
            given_id.is_none_or(|id| id.to_string() == topic.id),
            "the cursor in --from belongs to another topic with this name, which was deleted or is in another cluster"
        );
        let mut starts = BTreeMap::new();
        for &number in selection.partitions {
            let cursor = source.resolve(number, from).await?;
            let may_be_later = topic.lags
                && (matches!(from, StartOffset::FromEnd(_))
                    || cursor.offset == source.resolve(number, StartOffset::Latest).await?.offset);
            starts.insert(
                number,
                Start {
                    cursor,
                    end: source.high_watermark(number).await?,
                    loss: source.loss_since(number, from).await?,
                    may_be_later,
                },
            );
        }
        Ok(Self(starts))
    }

    fn add(
        &self,
        manifest: &mut Manifest,
        partition: u32,
        args: &ExportArgs,
        place: &Place,
    ) -> Result<()> {
        let (topic, option) = (&args.topic, place.option);
        let wanted = self.0.get(&partition);
        match (manifest.first(partition), wanted) {
            (Some(_), _) if args.backfill || !manifest.history.origins.is_empty() => {}
            // Of two exporters that start together, the later one can store its position first.
            (Some(_), _) if args.from == Some(StartOffset::Latest) => {}
            (Some(start), Some(wanted)) if args.from.is_some() => ensure!(
                wanted.cursor.offset >= start || wanted.may_be_later,
                "the export in {place} starts at offset {start} of partition {partition} and cannot be extended back to offset {} by --from alone: add --backfill, remove --from, or use another {option}",
                wanted.cursor.offset
            ),
            (Some(start), Some(wanted)) if wanted.cursor.offset < start => eprintln!(
                "note: the export in {place} starts at offset {start} of partition {partition}, and lacks the records before it"
            ),
            (Some(_), _) => {}
            (None, Some(wanted)) if !manifest.is_added(partition) => {
                let (mut start, skips) =
                    (wanted.cursor, args.completeness.skip_deleted || args.resume);
                let nearest = start.offset;
                if let Some(loss) = wanted.loss.as_ref().filter(|_| !skips) {
                    bail!("{loss}: use --skip-deleted to continue without them");
                }
                wanted.note_loss(manifest, partition, args);
                if let Some(given) = args.from.and_then(StartOffset::cursor) {
                    let offset = given.offset;
                    if offset > Offset::ZERO && !skips {
                        start.baseline = given.baseline;
                    }
                    ensure!(
                        offset <= nearest,
                        "--from {offset} is past the end of partition {partition} of topic {topic:?}, which is {nearest}: use a smaller offset, or --partition"
                    );
                    ensure!(
                        offset == nearest || skips,
                        "--from {offset} is before the start of partition {partition} of topic {topic:?}, which is {nearest}: use --from earliest"
                    );
                }
                if matches!(args.from, None | Some(StartOffset::Earliest)) {
                    manifest
                        .history
                        .first_ends
                        .insert(partition, wanted.end.get());
                }
                manifest.set_start(partition, start);
            }
            // All records of a new partition are newer than the start of the export.
            (None, _) => manifest.set_start(partition, Cursor::default()),
        }
        Ok(())
    }

    /// Applies `--backfill` to an export that exists.
    fn backfill(&self, manifest: &mut Manifest, args: &ExportArgs, place: &Place) -> Result<()> {
        ensure!(
            manifest.history.origins.is_empty(),
            "the export in {place} has continued with another topic, and cannot be extended back: use another {}",
            place.option
        );
        ensure!(
            args.partition.is_empty() || manifest.times().from.is_none(),
            "the export in {place} has one range of times for all partitions: remove --partition"
        );
        let mut extended = manifest.clone();
        let spans = self
            .0
            .iter()
            .map(|(it, start)| (*it, start.cursor.offset..start.end));
        extended.add_backfill(args.times().from, &spans.collect());
        if extended == *manifest {
            return Ok(());
        }
        let known = extended.history.gaps.len();
        for (&partition, start) in &self.0 {
            start.note_loss(&mut extended, partition, args);
        }
        if let Some(gap) = extended.history.gaps.get(known) {
            let skips = args.completeness.skip_deleted || args.resume;
            ensure!(
                skips,
                "{}: use --skip-deleted to continue without them",
                gap.reason
            );
        }
        *manifest = extended;
        Ok(())
    }
}

/// What a process knows when it meets the stored manifest.
pub(crate) struct Agreement<'a> {
    pub(crate) args: &'a ExportArgs,
    pub(crate) selection: &'a Selection<'a>,
    pub(crate) topic: &'a Topic,
    pub(crate) starts: &'a WantedStarts,
    /// Options change an export once. Later, the changes of other exporters have priority.
    pub(crate) is_first: bool,
}

impl Agreement<'_> {
    /// Returns a stored manifest that matches the options and has a start for each partition.
    pub(crate) async fn reach(
        &self,
        destination: &mut Destination,
        given: &mut Values,
    ) -> Result<Manifest> {
        let (
            place,
            Self {
                args,
                selection,
                topic,
                starts,
                is_first,
            },
        ) = (destination.place(), self);
        loop {
            let stored = destination.read_manifest().await?;
            let mut manifest = stored.clone().unwrap_or_else(|| Manifest::new(topic, args));
            if *is_first && args.resume && stored.is_some() {
                succession::resume(destination, &mut manifest, selection, topic).await?;
            }
            manifest.check_topic(&place, topic)?;
            manifest.check_times(&place, args)?;
            for &partition in selection.partitions {
                starts.add(&mut manifest, partition, args, &place)?;
            }
            if *is_first && args.backfill && stored.is_some() {
                starts.backfill(&mut manifest, args, &place)?;
            }
            // The sample can change the encoding, but another exporter's manifest has priority.
            let (mut values, has_rows) = (given.clone(), manifest.schema().is_some());
            if !has_rows {
                manifest.set_sample(find_schema(selection, &mut values).await?, &values);
            }
            manifest.reconcile(&place, &mut values)?;
            if *is_first {
                manifest.choose_columns(&place, args, values.schema.as_ref(), has_rows)?;
            }
            if revision::store(destination, stored.as_ref(), &mut manifest, args).await?
                == Write::Done
            {
                *given = values;
                return Ok(manifest);
            }
        }
    }
}
