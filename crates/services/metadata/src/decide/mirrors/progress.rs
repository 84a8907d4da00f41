//! Stores what the nodes report about a mirror: failures, and the steps of a promotion.

use quipu_proto::{
    internal::v1::{
        Mirror, MirrorFailure, MirroredPartition, MirroredTopic, metadata_record::Record,
        mirror_failure::Cause,
    },
    peer::v1::{LateProgress, MirrorProgress, TopicProgress},
    v1::{
        MirrorState::{Promoted, Promoting, Stopping},
        SkippedOffsets,
    },
};

use super::{mirror_record, topic_record};
use crate::{MetadataImage, Topic, decide::parse_id};

/// The number of skipped ranges that a partition remembers.
const MAX_SKIPPED: usize = 8;

pub(super) fn decide(
    image: &MetadataImage,
    (name, mirror): (&str, &Mirror),
    progress: MirrorProgress,
) -> Vec<Record> {
    let (mut records, mut next) = (Vec::new(), mirror.clone());
    let wanted = progress.state();
    let is_reached = || {
        let topics = image.mirrored_topics(name);
        topics.iter().all(|it| it.1.state() >= wanted)
    };
    if [(Promoting, Stopping), (Stopping, Promoted)].contains(&(mirror.state(), wanted))
        && is_reached()
    {
        next.set_state(wanted);
    }
    let skips_deleted = mirror.spec.as_ref().is_some_and(|it| it.skips_deleted);
    for made in progress.topics {
        let Some(topic) = image.topic_by_id(parse_id(&made.topic_id)) else {
            continue;
        };
        let Some(before) = topic.mirrored().filter(|it| it.mirror == name) else {
            continue;
        };
        let after = advanced(topic, before, made, skips_deleted);
        if (before.state(), after.state()) == (Stopping, Promoted) {
            next.released.push(topic.name.to_string());
        }
        records.extend((after != *before).then(|| topic_record(topic, after)));
    }
    records.extend((next != *mirror).then(|| mirror_record(name, Some(next))));
    records
}

pub(super) fn late(image: &MetadataImage, name: &str, made: LateProgress) -> Option<Record> {
    let topic = image.topic_by_id(parse_id(&made.topic_id))?;
    let mut after = topic.mirrored().filter(|it| it.mirror == name)?.clone();
    let partition = after.partitions.get_mut(&made.partition)?;
    let (last, late) = (partition.last.as_mut()?, made.after?);
    if partition.late != made.before {
        return None;
    }
    last.late_records = last
        .late_records
        .max(late.until.saturating_sub(last.end_offset));
    partition.late = Some(late);
    Some(topic_record(topic, after))
}

fn advanced(
    topic: &Topic,
    before: &MirroredTopic,
    made: TopicProgress,
    skips_deleted: bool,
) -> MirroredTopic {
    let mut after = before.clone();
    match (before.state(), made.state()) {
        (Promoting, Stopping) if before.partitions.values().all(|it| it.failure.is_none()) => {
            after.set_state(Stopping);
        }
        (Stopping, Promoted) if made.last.len() == topic.assignments.len() => {
            after.set_state(Promoted);
            after.synced_ms = made.synced_ms;
            for last in made.last {
                let partition = after.partitions.entry(last.partition).or_default();
                partition.last = Some(last);
            }
        }
        (Promoted, _) => {
            for seen in made.last {
                let partition = after.partitions.get_mut(&seen.partition);
                if let Some(last) = partition.and_then(|it| it.last.as_mut()) {
                    last.late_records = last.late_records.max(seen.late_records);
                }
            }
        }
        _ => {
            after.synced_ms = after.synced_ms.max(made.synced_ms);
            for (number, failure) in made.failures {
                let partition = after.partitions.entry(number).or_default();
                // A busy topic is always at its limit, so its oldest records go at any time.
                let is_first_copy = failure.offset.max(partition.floor) < partition.first_end;
                // A repeated report must not stop a partition that has moved on.
                let is_known = failure.source_offset <= partition.floor;
                if (skips_deleted || is_first_copy || is_known) && failure.cause() == Cause::Deleted
                {
                    skip(partition, &failure);
                } else {
                    partition.failure.get_or_insert(failure);
                }
            }
        }
    }
    after
}

/// The leader skips only up to the stored floor, so no range goes unreported.
fn skip(partition: &mut MirroredPartition, deleted: &MirrorFailure) {
    let (from, to) = (deleted.offset.max(partition.floor), deleted.source_offset);
    if from >= to {
        return;
    }
    partition.floor = to;
    if partition.skipped.len() == MAX_SKIPPED {
        partition.skipped.remove(0);
    }
    partition.skipped.push(SkippedOffsets { from, to });
}
