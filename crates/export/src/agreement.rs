//! Makes the options of an exporter agree with the stored manifest of its export.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use quipu_client::{Cursor, Offset, StartOffset};
use quipu_columnar::{Description, Schema};
use quipu_options::ExportArgs;

use crate::{
    destination::Destination,
    manifest::{Manifest, Place},
    sample::{Selection, find_schema},
    source::Topic,
    store::Write,
    values::Values,
};

/// The existing offset that is nearest to `--from`.
struct Start {
    cursor: Cursor,
    /// What the range of a time has lost.
    loss: Option<String>,
    /// Whether the position can be at a later offset in the cluster, because the source lags.
    may_be_later: bool,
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
        match (manifest.start(partition).map(|it| it.offset), wanted) {
            // Of two exporters that start together, the later one can store its position first.
            (Some(_), _) if args.from == Some(StartOffset::Latest) => {}
            (Some(start), Some(wanted)) if args.from.is_some() => ensure!(
                wanted.cursor.offset >= start || wanted.may_be_later,
                "the export in {place} starts at offset {start} of partition {partition} and cannot be extended back to offset {}: remove --from, or use another {option}",
                wanted.cursor.offset
            ),
            (Some(start), Some(wanted)) if wanted.cursor.offset < start => eprintln!(
                "note: the export in {place} starts at offset {start} of partition {partition}, and lacks the records before it"
            ),
            (Some(_), _) => {}
            (None, Some(wanted)) if !manifest.is_added(partition) => {
                let (mut start, skips) = (wanted.cursor, args.completeness.skip_deleted);
                let nearest = start.offset;
                if let Some(loss) = wanted.loss.as_ref().filter(|_| !skips) {
                    bail!("{loss}: use --skip-deleted to continue without them");
                }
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
                manifest.set_start(partition, start);
            }
            // All records of a new partition are newer than the start of the export.
            (None, _) => manifest.set_start(partition, Cursor::default()),
        }
        Ok(())
    }
}

/// Returns a stored manifest that matches the options and has a start for each partition.
pub(crate) async fn agree(
    destination: &mut Destination,
    args: &ExportArgs,
    (selection, topic): (&Selection<'_>, &Topic),
    starts: &WantedStarts,
    given: &mut Values,
) -> Result<Manifest> {
    let place = destination.place();
    loop {
        let stored = destination.read_manifest(topic).await?;
        let mut manifest = stored.clone().unwrap_or_else(|| Manifest::new(topic, args));
        manifest.check_topic(&place, topic)?;
        manifest.check_times(&place, args)?;
        for &partition in selection.partitions {
            starts.add(&mut manifest, partition, args, &place)?;
        }
        // The sample can change the encoding, but another exporter's manifest has priority.
        let mut values = given.clone();
        if manifest.schema().is_none() {
            manifest.set_sample(find_schema(selection, &mut values).await?, &values);
        }
        manifest.reconcile(&place, &mut values)?;
        if stored.as_ref() == Some(&manifest)
            || destination.write_manifest(&manifest).await? == Write::Done
        {
            *given = values;
            return Ok(manifest);
        }
    }
}

/// Stores the columns for new versions of schemas. Returns the stored schema.
pub(crate) async fn follow(
    destination: &mut Destination,
    topic: &Topic,
    descriptions: &[Description],
) -> Result<Schema> {
    let place = destination.place();
    loop {
        let stored = destination.read_manifest(topic).await?;
        let (mut manifest, mut schema) = stored
            .and_then(|it| it.schema().map(|schema| (it, schema)))
            .ok_or_else(|| anyhow::anyhow!("the export in {place} was removed: start it again"))?;
        manifest.check_topic(&place, topic)?;
        let before = schema.clone();
        let added: Vec<_> = descriptions
            .iter()
            .flat_map(|it| schema.follow(it))
            .collect();
        manifest.set_schema(schema.clone());
        if schema == before || destination.write_manifest(&manifest).await? == Write::Done {
            if !added.is_empty() {
                eprintln!("added the columns {added:?} to {place}");
            }
            return Ok(schema);
        }
    }
}
