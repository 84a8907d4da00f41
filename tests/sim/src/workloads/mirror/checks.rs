//! Compares a promoted topic and its group with the model of their source.

use std::time::Duration;

use quipu_broker::{
    BrokerError, Reason,
    api::{Fetch, GroupId, Session},
};
use quipu_model::{
    Isolation, Offset, PartitionId, RecordBatch,
    batch::{RetainResult, split_batches},
};
use quipu_proto::v1::MirroredTopicStatus;

use super::source::Log;
use crate::invariants::{Check, violated};

/// The first offset and the checksum of a batch.
type Place = (Offset, u32);

#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) start: Offset,
    end: Offset,
    is_stable: bool,
    pub(super) batches: Vec<RecordBatch>,
}

/// Fails unless the broker leads the partition.
pub(super) async fn read(
    session: Session,
    topic: &str,
    partition: u32,
    end: Offset,
) -> Result<Stored, BrokerError> {
    let fetch = |offset| Fetch {
        waits_for_bucket: true,
        rack: "",
        topic,
        partition: PartitionId::new(partition),
        offset,
        isolation: Isolation::ReadUncommitted,
        max_bytes: Fetch::MAX_BYTES,
        min_bytes: 0,
        max_wait: Duration::ZERO,
    };
    let last = session.records().fetch(fetch(end)).await?;
    if last.high_watermark < end {
        return Err(BrokerError::new(Reason::NotLeader, "the replica is behind"));
    }
    let start = last.log_start;
    let mut stored = Stored {
        start,
        end: start,
        ..Stored::default()
    };
    loop {
        let fetched = session.records().fetch(fetch(stored.end)).await?;
        if fetched.next_offset == stored.end {
            stored.is_stable = fetched.last_stable_offset == fetched.high_watermark;
            return Ok(stored);
        }
        for batch in split_batches(fetched.batches.clone()) {
            stored.batches.push(batch?);
        }
        stored.end = fetched.next_offset;
    }
}

/// Returns the committed offset of each partition. Fails unless the broker coordinates the group.
pub(super) async fn positions(session: Session, group: &str) -> Result<[i64; 2], BrokerError> {
    let fetched = session
        .groups()
        .fetch_offsets(GroupId::new(group)?, None, None)
        .await?;
    let mut positions = [0; 2];
    for (key, offset) in fetched.committed {
        positions[key.partition.get() as usize] = offset.position.to_kafka();
    }
    Ok(positions)
}

/// Erasure takes the deleted records out of the batch in which a log starts.
fn place(batch: &RecordBatch, start: Offset) -> Place {
    let header = match batch.retain(|it| it.offset >= start) {
        Ok(RetainResult::Some(rest, _)) => *rest.header(),
        _ => *batch.header(),
    };
    (header.base_offset, header.crc)
}

pub(super) fn compare(
    topic: &MirroredTopicStatus,
    (stored, position): (&Stored, i64),
    log: &Log,
) -> Check {
    let name = &topic.name;
    // A failover adds markers of its own, with the next epoch.
    let places = |batches: &[RecordBatch]| -> Vec<Place> {
        let copied = batches.iter().filter(|batch| {
            let it = batch.header();
            it.record_count > 0 && it.producer_epoch.get() < 1 && it.next_offset() > stored.start
        });
        copied.map(|it| place(it, stored.start)).collect()
    };
    let [own, present, replaced] =
        [&stored.batches, &log.batches, &log.replaced].map(|it| places(it));
    if !(present.starts_with(&own) || replaced.starts_with(&own)) || stored.start > log.start {
        let start = stored.start;
        return violated(
            "mirrored-records",
            format!(
                "{name} has {own:?} from offset {start} on, and its source has {present:?} after {replaced:?}"
            ),
        );
    }
    if !stored.is_stable || !topic.is_failover && (own != present || stored.end != log.end()) {
        let (end, is_stable) = (stored.end, stored.is_stable);
        return violated(
            "promoted",
            format!(
                "{name} ends at {end} (stable: {is_stable}), and its source at {}",
                log.end()
            ),
        );
    }
    if position > stored.end.get() as i64
        || !topic.is_failover && position != log.committed.get() as i64
    {
        return violated(
            "mirrored-offsets",
            format!(
                "the group of {name} is at {position} of {}, and in the source at {}",
                stored.end, log.committed
            ),
        );
    }
    Ok(())
}
