//! Compares a part of a partition with its source.

use std::{collections::BTreeMap, time::Duration};

use quipu_metadata::BrokerError;
use quipu_model::{Holder, Isolation, Offset, PartitionId, RecordBatch, batch::BatchError};
use quipu_node::{LogEnds, read_stored};
use quipu_proto::v1::{VerifyMirrorRequest, VerifyMirrorResponse};
use tokio::time::{Instant, timeout};

use crate::{
    board::Verifier,
    cursor::whole_batches,
    host::{Host, invalid},
    source::{Fetch, FetchFrom, SourcePartition, bounds},
};

/// The bytes that one request reads on each side.
const MAX_BYTES: usize = 8 << 20;
/// A request ends in time although the source throttles the mirror.
const FETCH_TIMEOUT: Duration = Duration::from_secs(18);
const VERIFIER_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) async fn verify(
    host: &Host,
    request: &VerifyMirrorRequest,
) -> Result<VerifyMirrorResponse, BrokerError> {
    let mirror = host.mirror(&request.name)?;
    let board = host
        .boards
        .lock()
        .get(&mirror.stored.id)
        .cloned()
        .unwrap_or_default();
    let kept = board.verifier.lock().take();
    // Only a new catalog proves an error or a difference.
    if let Some(mut verifier) = kept
        && let Ok(response) = verify_with(host, &mut verifier, request).await
        && response.difference.is_empty()
    {
        *board.verifier.lock() = Some(verifier);
        return Ok(response);
    }
    let source = host.open(&mirror, "")?;
    let mut verifier = Verifier {
        catalog: mirror.catalog(&*source).await?,
        source,
        fetchers: BTreeMap::new(),
        expires: Instant::now() + VERIFIER_TIMEOUT,
    };
    let response = verify_with(host, &mut verifier, request).await?;
    *board.verifier.lock() = Some(verifier);
    Ok(response)
}

async fn verify_with(
    host: &Host,
    verifier: &mut Verifier,
    request: &VerifyMirrorRequest,
) -> Result<VerifyMirrorResponse, BrokerError> {
    let number = PartitionId::new(request.partition);
    let found = host.node.find(&request.topic, number)?;
    let (topic, partition, name) = (&found.topic.topic, &found.running.partition, &request.name);
    let mirrored = topic.mirrored().filter(|it| it.mirror == *name);
    let mirrored =
        mirrored.ok_or_else(|| invalid(format!("mirror {name:?} has no topic {}", topic.name)))?;
    let ends = LogEnds::at(partition, partition.confirmed_high_watermark().await?);
    let stored = mirrored.partitions.get(&number.get());
    let last = stored.and_then(|it| it.last.as_ref());
    let end = last.map_or(ends.high_watermark, |it| Offset::new(it.end_offset));

    let (source, catalog) = (&*verifier.source, &verifier.catalog);
    let listed = catalog
        .topics
        .iter()
        .find(|it| *it.name == *request.topic && it.is_original_of(topic));
    let Some(listed) = listed else {
        return Ok(different(
            "the source has deleted the topic, or hides it".to_owned(),
        ));
    };
    let silent = || {
        invalid(format!(
            "the source does not serve partition {number} of {}: try again",
            topic.name
        ))
    };
    let (leader, original) = (
        listed.leader(number).ok_or_else(silent)?,
        SourcePartition::of(topic, number),
    );
    let (source_start, source_end) = bounds(source, std::slice::from_ref(&original))
        .await?
        .pop()
        .ok_or_else(silent)??;
    let from = Offset::new(request.offset)
        .max(source_start)
        .max(Offset::new(stored.map_or(0, |it| it.floor)))
        .max(partition.start_offset());
    if from >= end {
        return Ok(VerifyMirrorResponse::default());
    }
    if from >= source_end {
        return Ok(different(format!(
            "the source ends at offset {source_end}, and the copy at {end}"
        )));
    }

    let max_bytes = MAX_BYTES.min(host.memory.total() / 4);
    let _memory = host.reserve(2 * max_bytes).await;
    let fetch = Fetch {
        partitions: vec![FetchFrom {
            partition: original,
            offset: from,
            leader_epoch: leader.epoch,
        }],
        max_bytes,
        max_partition_bytes: max_bytes,
        max_wait: Duration::from_secs(5),
        isolation: Isolation::ReadUncommitted,
    };
    let fetcher = verifier.fetchers.entry(leader.broker);
    let fetcher = fetcher.or_insert_with(|| source.fetcher(leader.broker));
    let Ok(answer) = timeout(FETCH_TIMEOUT, fetcher.fetch(&fetch)).await else {
        return Ok(VerifyMirrorResponse {
            next_offset: Some(from.get()),
            ..VerifyMirrorResponse::default()
        });
    };
    let theirs = answer?.pop().ok_or_else(silent)?.result?;
    let (ours, _) =
        read_stored(partition, from, max_bytes, Isolation::ReadUncommitted, ends).await?;
    let parse = |bytes| {
        whole_batches(bytes)
            .collect::<Result<Vec<_>, _>>()
            .map_err(invalid)
    };
    let sides = [parse(ours.bytes)?, parse(theirs.batches)?];
    let reached = sides
        .iter()
        .map(|it| it.last().map_or(from, |it| it.header().next_offset()));
    let until = Some(reached.fold(end, Offset::min))
        .filter(|it| *it > from)
        .ok_or_else(silent)?;
    let window_bytes = sides.iter().flatten().map(RecordBatch::window_bytes).max();
    let is_compacted = topic.config.cleanup.compact;
    let work = move |max_record| compare(&sides, (from, until), is_compacted, max_record);
    let mut response = match window_bytes {
        // Each side has a piece, and one of them decompresses at a time.
        Some(window_bytes @ 1..) => {
            let (decompression, bytes) = (&host.node.decompression, window_bytes + 4 * MAX_BYTES);
            decompression.read(Holder::Mirrors, bytes, work).await?
        }
        _ => work(usize::MAX)?,
    };
    response.next_offset = (until < end && response.difference.is_empty()).then_some(until.get());
    Ok(response)
}

fn different(difference: String) -> VerifyMirrorResponse {
    VerifyMirrorResponse {
        difference,
        ..VerifyMirrorResponse::default()
    }
}

/// Compares the batches of the copy with those of the source.
fn compare(
    sides: &[Vec<RecordBatch>; 2],
    (from, until): (Offset, Offset),
    is_compacted: bool,
    max_record: usize,
) -> Result<VerifyMirrorResponse, BatchError> {
    let mut pairs = BTreeMap::<_, [Option<&RecordBatch>; 2]>::new();
    for (side, batches) in sides.iter().enumerate() {
        for batch in batches {
            let header = batch.header();
            if header.record_count > 0 && header.next_offset() > from && header.base_offset < until
            {
                pairs.entry(header.base_offset).or_default()[side] = Some(batch);
            }
        }
    }
    let count = |batch: &RecordBatch| match batch.header() {
        header if header.is_control() => 0,
        header if header.base_offset >= from => u64::from(header.record_count),
        // The first records of this batch are deleted.
        _ => {
            let mut count = 0;
            // The records before an invalid one count.
            let _ = batch.visit_times(|offset, _| count += u64::from(offset >= from));
            count
        }
    };
    let (mut response, mut end) = (VerifyMirrorResponse::default(), Offset::ZERO);
    for (base, pair) in pairs {
        let equal = match pair {
            // Compaction keeps the bounds of a batch.
            _ if base < end => None,
            [Some(ours), Some(theirs)] if ours.header().crc == theirs.header().crc => {
                Some(count(ours))
            }
            _ if !is_compacted => None,
            [Some(ours), Some(theirs)] => common_records(ours, theirs, max_record)?
                .map(|it| it.min(count(ours)).min(count(theirs))),
            _ => Some(0),
        };
        let Some(equal) = equal else {
            response.difference =
                format!("the source has other records than the copy at offset {base}");
            break;
        };
        response.records += equal;
        for batch in pair.into_iter().flatten() {
            response.compacted_records += count(batch).saturating_sub(equal);
            end = end.max(batch.header().next_offset());
        }
    }
    Ok(response)
}

/// Returns the number of offsets that both batches have, or `None` if one of them differs.
fn common_records(
    ours: &RecordBatch,
    theirs: &RecordBatch,
    max_record: usize,
) -> Result<Option<u64>, BatchError> {
    let pieces = |it: &RecordBatch| {
        it.clone()
            .into_pieces(MAX_BYTES)
            .with_max_record(max_record)
    };
    let (mut theirs, mut count) = (pieces(theirs).peekable(), 0);
    for record in pieces(ours) {
        let record = record?;
        while let Some(other) =
            theirs.next_if(|it| !it.as_ref().is_ok_and(|it| it.offset > record.offset))
        {
            match other? {
                other if other.offset < record.offset => {}
                other if other == record => count += 1,
                _ => return Ok(None),
            }
        }
    }
    Ok(Some(count))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cursor::tests::{batch, without_a};

    #[test]
    fn compaction_may_remove_records_but_not_change_them() {
        let check = |theirs, is_compacted| {
            let sides = [vec![batch(0, "ab"), batch(2, "c")], theirs];
            let found = compare(
                &sides,
                (Offset::ZERO, Offset::new(3)),
                is_compacted,
                usize::MAX,
            )
            .unwrap();
            found
                .difference
                .is_empty()
                .then_some((found.records, found.compacted_records))
        };
        assert_eq!(
            check(vec![batch(0, "ab"), batch(2, "c")], false),
            Some((3, 0))
        );
        assert_eq!(check(vec![batch(2, "c")], false), None);
        assert_eq!(check(vec![without_a(&batch(0, "ab"))], true), Some((1, 2)));
        assert_eq!(check(vec![without_a(&batch(0, "ax"))], true), None);
        assert_eq!(check(vec![batch(1, "b")], true), None);
    }
}
