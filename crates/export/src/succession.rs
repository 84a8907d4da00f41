//! Continues an export with a topic that was created again or restored.
//!
//! A restored topic has records that the export has too. So each partition continues after the last
//! record that agrees with its row in the offset, the timestamp and the key.

use std::collections::BTreeMap;

use anyhow::Result;
use quipu_client::{Offset, StartOffset};

use crate::{
    destination::Destination,
    history::{Cause, Gap, Lane, Origin},
    manifest::Manifest,
    sample::Selection,
    source::{Part, Purpose, Source, Topic},
    stored::{Row, StoredFile},
};

/// The last positions of a partition.
#[derive(Clone, Copy, Default)]
struct Overlap {
    row: Option<Offset>,
    /// That of the last row whose record the topic has.
    common: Option<Offset>,
}

/// Does nothing if the export matches the topic, or has left it before.
pub(crate) async fn resume(
    destination: &Destination,
    manifest: &mut Manifest,
    selection: &Selection<'_>,
    topic: &Topic,
) -> Result<()> {
    let (source, is_same) = (selection.source, manifest.topic_id == topic.id);
    if manifest.history.former_topics.contains(&topic.id) || (is_same && topic.lags) {
        return Ok(());
    }
    let mut ends = manifest.starts(Lane::MAIN);
    ends.extend(destination.ends(manifest).await?);
    let mut ahead = BTreeMap::new();
    for (&partition, &end) in &ends {
        let available = match partition < topic.partitions {
            true => source.high_watermark(partition).await?,
            false => Offset::ZERO,
        };
        let next = manifest.history.origin(partition).offset_of(end);
        if !is_same || next > available {
            ahead.insert(partition, next.min(available));
        }
    }
    if ahead.is_empty() {
        return Ok(());
    }
    let (files, lacks_files) = existing_files(destination, manifest).await?;
    let overlaps = find_overlaps(&files, manifest, source, topic).await?;
    let is_restored = overlaps.values().any(|it| it.common.is_some());
    for (partition, next) in ahead {
        let (origin, end) = (manifest.history.origin(partition), ends[&partition]);
        let overlap = overlaps.get(&partition).copied().unwrap_or_default();
        let mut start = match partition < topic.partitions {
            true => source.resolve(partition, selection.from).await?,
            false => Default::default(),
        };
        // The topic need not agree with the rows of a missing file.
        if is_restored && !lacks_files && overlap.common == overlap.row {
            start.offset = next;
        } else if let Some(common) = overlap.common {
            start.offset = origin.offset_of(common.plus(1));
        }
        let reason = format!(
            "the topic was created again or restored, and its offset {} continues the export at _offset {end}",
            start.offset
        );
        let origin = Origin {
            position: end.get(),
            offset: start.offset.get(),
        };
        manifest.history.origins.insert(partition, origin);
        manifest.history.first_ends.remove(&partition);
        manifest.history.accept(&Gap::new(
            Some(partition),
            end..end,
            Cause::OtherTopic,
            reason,
        ));
        manifest.set_baseline(partition, start.baseline);
    }
    if !is_same {
        let former = std::mem::replace(&mut manifest.topic_id, topic.id.clone());
        manifest.history.former_topics.push(former);
    }
    Ok(())
}

/// Also returns whether a table lacks files. The pass that follows stores their gaps.
async fn existing_files(
    destination: &Destination,
    manifest: &Manifest,
) -> Result<(Vec<StoredFile>, bool)> {
    let (mut existing, mut lacks_files) = (Vec::new(), false);
    for file in destination.files(manifest).await? {
        if matches!(destination, Destination::Files(_)) || file.store.exists(&file.path).await? {
            existing.push(file);
        } else {
            lacks_files = true;
        }
    }
    Ok((existing, lacks_files))
}

async fn find_overlaps(
    files: &[StoredFile],
    manifest: &Manifest,
    source: &Source,
    topic: &Topic,
) -> Result<BTreeMap<u32, Overlap>> {
    let mut overlaps = BTreeMap::<u32, Overlap>::new();
    for file in files {
        let mut rows = file.rows().await?;
        rows.sort_by_key(|it| (it.partition, it.position));
        for rows in rows.chunk_by(|one, other| one.partition == other.partition) {
            let (partition, last) = (rows[0].partition, rows.last().map(|it| it.position));
            let (overlap, origin) = (
                overlaps.entry(partition).or_default(),
                manifest.history.origin(partition),
            );
            overlap.row = overlap.row.max(last);
            if partition < topic.partitions && overlap.common < last {
                overlap.common = overlap.common.max(last_common(source, rows, origin).await?);
            }
        }
    }
    Ok(overlaps)
}

/// `rows` are of one partition, in order.
async fn last_common(source: &Source, rows: &[Row], origin: Origin) -> Result<Option<Offset>> {
    let (Some(first), Some(last)) = (rows.first(), rows.last()) else {
        return Ok(None);
    };
    let resolve = |position| source.resolve(first.partition, position);
    let start = origin
        .offset_of(first.position)
        .max(resolve(StartOffset::Earliest).await?.offset);
    let end = origin
        .offset_of(last.position.plus(1))
        .min(resolve(StartOffset::Latest).await?.offset);
    if start >= end {
        return Ok(None);
    }
    let (mut reader, mut common) = (
        source
            .read(first.partition, start..end, Purpose::Sample)
            .await?,
        None,
    );
    while let Some(part) = reader.next().await? {
        let Part::Records(records) = part else {
            continue;
        };
        for record in records {
            let found =
                rows.binary_search_by_key(&origin.position_of(record.offset), |it| it.position);
            // The export can omit keys.
            let agrees = |it: &&Row| {
                it.time == record.timestamp
                    && (it.key.is_none() || it.key.as_deref() == record.key.as_deref())
            };
            common = common.max(
                found
                    .ok()
                    .map(|at| &rows[at])
                    .filter(agrees)
                    .map(|it| it.position),
            );
        }
    }
    Ok(common)
}
