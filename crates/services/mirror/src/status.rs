//! Combines the metadata of a mirror with the reports of the nodes.

use quipu_metadata::Topic;
use quipu_model::{PartitionId, PartitionKey};
use quipu_proto::{
    internal::v1::MirroredTopic,
    v1::{
        MirrorSpec,
        MirrorState::{self, Failed, Mirroring, Paused, Promoted, Promoting, Stopping},
        MirrorStatus, MirroredPartitionStatus, MirroredTopicStatus,
    },
};

use crate::{
    board::shortened,
    failure::explain,
    host::{Host, Known},
    late::unfetched,
    peer::Reports,
};

/// A mirror shows the first state that one of its topics has.
const PRECEDENCE: [MirrorState; 6] = [Stopping, Promoting, Failed, Mirroring, Paused, Promoted];

pub(crate) fn keys(topic: &Topic) -> impl Iterator<Item = PartitionKey> {
    (0..topic.assignments.len() as u32).map(|it| topic.key(PartitionId::new(it)))
}

pub(crate) async fn status(host: &Host, mirror: Known) -> MirrorStatus {
    let reports = Reports::collect(host, &mirror).await;
    status_of(host, mirror, reports)
}

pub(crate) fn status_of(host: &Host, mut mirror: Known, reports: Reports) -> MirrorStatus {
    host.refresh(&mut mirror);
    let (image, name) = (host.node.metadata.image(), &mirror.spec.name);
    let mut spec = MirrorSpec::clone(&mirror.spec);
    spec.source.iter_mut().for_each(|it| it.secrets = None);
    let mut status = MirrorStatus {
        spec: Some(spec),
        source_cluster_id: mirror.stored.source_cluster_id.clone(),
        ..MirrorStatus::default()
    };
    let mut late = Vec::new();
    for (topic, mirrored) in image.mirrored_topics(name) {
        let partitions: Vec<_> = keys(topic)
            .map(|key| of_partition(&mirror, (topic, mirrored), key, &reports))
            .collect();
        for (key, it) in keys(topic).zip(&partitions) {
            let place = || format!("partition {} of {}", it.partition, topic.name);
            if mirrored.state() == Stopping && !reports.get(key).is_some_and(|it| it.0.is_stopped) {
                status
                    .waits_for
                    .push(format!("{} needs a leader that ends its copy", place()));
            }
            if mirrored.state() != Promoted {
                status.lag_records = status.lag_records.saturating_add(it.lag_records);
                status.lag_ms = status.lag_ms.max(it.lag_ms);
            } else if it.late_records > 0 {
                late.push(format!(
                    "the source has taken {} late record(s) in {} after the promotion: move their producer, and run `quipu mirror fetch-late {name}`",
                    it.late_records, place()
                ));
            }
        }
        let has_failed =
            topic.follows_source() && partitions.iter().any(|it| !it.failure.is_empty());
        status.topics.push(MirroredTopicStatus {
            name: topic.name.to_string(),
            state: if has_failed {
                Failed.into()
            } else {
                mirrored.state
            },
            partitions,
            is_failover: mirrored.is_failover,
        });
    }
    let own = mirror.stored.state();
    let state = match PRECEDENCE
        .into_iter()
        .find(|state| status.topics.iter().any(|it| it.state() == *state))
    {
        // The last step of the mirror opens the registry.
        Some(Promoted) if own >= Promoting => own,
        found => found.unwrap_or(own),
    };
    status.set_state(state);
    status.waits_for = shortened(status.waits_for);
    if own == Promoting
        || status
            .topics
            .iter()
            .any(|it| [Promoting, Failed].contains(&it.state()))
    {
        status.waits_for.extend(reports.notes.waits_for);
    }
    // The steward withdraws its notes only in its next round.
    let notes = Some(reports.notes.problems).filter(|_| own != Promoted);
    status.problems = [notes.unwrap_or_default(), shortened(late)].concat();
    (status.groups, status.groups_copied_ms) =
        (reports.notes.groups, reports.notes.groups_copied_ms);
    status
}

fn of_partition(
    mirror: &Known,
    (topic, mirrored): (&Topic, &MirroredTopic),
    key: PartitionKey,
    reports: &Reports,
) -> MirroredPartitionStatus {
    let (name, partition) = (&mirror.spec.name, key.partition.get());
    let stored = mirrored
        .partitions
        .get(&partition)
        .cloned()
        .unwrap_or_default();
    let late_records = unfetched(&stored);
    let figures = stored
        .last
        .or_else(|| Some(reports.get(key)?.1.clone()))
        .unwrap_or_default();
    let failure = match stored.failure {
        _ if !topic.follows_source() => String::new(),
        _ if mirror.stored.is_restored => format!(
            "stopped at offset {}, because the cluster was restored: `quipu mirror failover {name}` makes the topic writable",
            figures.end_offset
        ),
        failure => failure
            .map(|it| explain(&it, name, &topic.name))
            .unwrap_or_default(),
    };
    MirroredPartitionStatus {
        partition,
        failure,
        skipped: stored.skipped,
        late_records,
        ..figures
    }
}
