//! Mirrors, as the console, its API and the command line show them.

use std::collections::BTreeMap;

use quipu_client::operations::mirrors::{
    MirrorState, MirrorStatus, MirroredPartitionStatus, MirroredTopicStatus, PromotionConcern,
    PromotionReview,
};
use serde_json::{Value, json};

/// Returns the name of a mirror.
pub fn name(mirror: &MirrorStatus) -> &str {
    mirror.spec.as_ref().map_or("", |spec| &spec.name)
}

/// Returns the addresses of the source, with commas between them.
pub fn source(mirror: &MirrorStatus) -> String {
    let source = mirror.spec.as_ref().and_then(|spec| spec.source.as_ref());
    source.map(|it| it.addresses.join(",")).unwrap_or_default()
}

/// Returns the word for a state.
pub fn state(state: MirrorState) -> &'static str {
    match state {
        MirrorState::Unspecified => "unknown",
        MirrorState::Mirroring => "mirroring",
        MirrorState::Paused => "paused",
        MirrorState::Failed => "failed",
        MirrorState::Promoting => "promoting",
        MirrorState::Stopping => "stopping",
        MirrorState::Promoted => "promoted",
    }
}

/// How far some partitions are behind their source.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Lag {
    /// The sum of the known lags.
    pub records: u64,
    /// The largest lag.
    pub seconds: f64,
    /// The partitions whose lag in records is unknown.
    pub unknown_partitions: usize,
}

impl Lag {
    /// Combines the lags of partitions.
    pub fn of<'a>(partitions: impl IntoIterator<Item = &'a MirroredPartitionStatus>) -> Self {
        partitions
            .into_iter()
            .fold(Self::default(), |lag, it| Self {
                records: lag.records.saturating_add(it.lag_records),
                seconds: lag.seconds.max(it.lag_ms as f64 / 1000.0),
                unknown_partitions: lag.unknown_partitions
                    + usize::from(it.source_end_offset.is_none()),
            })
    }

    /// Combines the topics that are not promoted.
    pub fn of_mirror(mirror: &MirrorStatus) -> Self {
        let topics = mirror
            .topics
            .iter()
            .filter(|it| it.state() != MirrorState::Promoted);
        let mut lag = Self::of(topics.flat_map(|it| &it.partitions));
        if mirror.has_hidden_topics() {
            lag.seconds = lag.seconds.max(mirror.lag_ms as f64 / 1000.0);
            lag.unknown_partitions += 1;
        }
        lag
    }

    /// Returns the lag in records, unless a part of it is unknown.
    pub fn known_records(self) -> Option<u64> {
        (self.unknown_partitions == 0).then_some(self.records)
    }
}

/// Returns a line for each thing that an operator must know. Partitions with the same cause share
/// a line.
pub fn findings(mirror: &MirrorStatus) -> Vec<String> {
    let mut causes: BTreeMap<String, (String, usize)> = BTreeMap::new();
    for topic in &mirror.topics {
        for partition in &topic.partitions {
            for cause in partition_findings(partition) {
                let first = || (format!("{}/{}", topic.name, partition.partition), 0);
                causes.entry(cause).or_insert_with(first).1 += 1;
            }
        }
    }
    let lines = causes
        .into_iter()
        .map(|(cause, (first, count))| match count - 1 {
            0 => format!("{first}: {cause}"),
            others => format!("{first} and {others} more: {cause}"),
        });
    mirror.problems.iter().cloned().chain(lines).collect()
}

fn partition_findings(partition: &MirroredPartitionStatus) -> Vec<String> {
    let mut found = vec![partition.failure.clone(), partition.problem.clone()];
    found.retain(|it| !it.is_empty());
    found.extend(partition.skipped.iter().map(|range| {
        let (first, last) = (range.from, range.to.saturating_sub(1));
        format!("the source deleted the offsets {first} to {last} before they were copied")
    }));
    found
}

/// Returns a mirror as JSON. An unknown lag is `null`.
pub fn to_json(mirror: &MirrorStatus) -> Value {
    let lag = Lag::of_mirror(mirror);
    let options = mirror.spec.as_ref().map(|spec| {
        json!({
            "topics": spec.topics,
            "exclude_topics": spec.excluded_topics,
            "groups": spec.groups,
            "acls": spec.copies_acls,
            "own_retention": spec.own_retention,
            "skip_deleted": spec.skips_deleted,
            "bytes_per_second": Some(spec.bytes_per_second).filter(|it| *it > 0),
        })
    });
    json!({
        "name": name(mirror),
        "source": source(mirror),
        "source_cluster_id": mirror.source_cluster_id,
        "options": options,
        "state": state(mirror.state()),
        "lag_records": lag.known_records(),
        "lag_seconds": lag.seconds,
        "waits_for": mirror.waits_for,
        "problems": findings(mirror),
        "groups": mirror.groups,
        "groups_copied_at": Some(mirror.groups_copied_ms).filter(|it| *it > 0),
        "topics": mirror.topics.iter().map(topic_json).collect::<Value>(),
    })
}

/// What a review without concerns says.
pub const NO_CONCERNS: &str = "nothing was found that the promotion would break";

/// Returns the concerns in runs that share a kind and a remedy, each with its heading.
pub fn sections(review: &PromotionReview) -> Vec<(&'static str, &[PromotionConcern])> {
    let runs = review
        .concerns
        .chunk_by(|a, b| (&a.kind, &a.remedy) == (&b.kind, &b.remedy));
    let heading = |kind: &str| match kind {
        "blocked_topic" => "Topics that block the promotion",
        "blocked_schemas" => "Schemas that block the promotion",
        "late_records" => "Records that the source has taken after the promotion",
        "live_members" => "Consumers that still read from the source",
        "recent_producers" => "Recent producers",
        "group_offsets" => "Groups that do not continue where they were",
        "repeated_messages" => "Finished messages that are delivered again",
        "lost_right" => "Rights that clients lose",
        "missing_user" => "Users that are missing here",
        "missing_quota" => "Quotas that are missing here",
        "omitted_topic" => "Topics that are not copied",
        "schemas" => "Schemas",
        "unchecked" => "Not checked",
        _ => "Other concerns",
    };
    runs.map(|run| (heading(&run[0].kind), run)).collect()
}

/// Returns a review as JSON.
pub fn review_json(review: &PromotionReview) -> Value {
    let concerns = review.concerns.iter().map(|it| {
        json!({
            "kind": it.kind,
            "subject": Some(&it.subject).filter(|it| !it.is_empty()),
            "problem": it.problem,
            "remedy": it.remedy,
            "blocks": it.blocks,
        })
    });
    json!({"concerns": concerns.collect::<Value>()})
}

fn topic_json(topic: &MirroredTopicStatus) -> Value {
    let lag = Lag::of(&topic.partitions);
    json!({
        "name": topic.name,
        "state": state(topic.state()),
        "failover": topic.is_failover,
        "lag_records": lag.known_records(),
        "lag_seconds": lag.seconds,
        "partitions": topic.partitions.iter().map(partition_json).collect::<Value>(),
    })
}

fn partition_json(partition: &MirroredPartitionStatus) -> Value {
    let lag = Lag::of([partition]);
    json!({
        "partition": partition.partition,
        "end_offset": (partition.leader > 0).then_some(partition.end_offset),
        "source_end_offset": partition.source_end_offset,
        "lag_records": lag.known_records(),
        "lag_seconds": lag.seconds,
        "open_transactions": partition.open_transactions,
        "late_records": partition.late_records,
        "failure": Some(&partition.failure).filter(|it| !it.is_empty()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreachable_source_has_one_finding_and_no_lag_of_zero() {
        let partitions = (0..3).map(|partition| MirroredPartitionStatus {
            partition,
            source_end_offset: (partition > 0).then_some(0),
            problem: "no answer".to_owned(),
            ..MirroredPartitionStatus::default()
        });
        let mut mirror = MirrorStatus::default();
        mirror.topics.push(MirroredTopicStatus {
            name: "orders".to_owned(),
            partitions: partitions.collect(),
            ..MirroredTopicStatus::default()
        });
        let shown = to_json(&mirror);
        assert_eq!(shown["problems"], json!(["orders/0 and 2 more: no answer"]));
        assert_eq!(shown.get("lag_records"), Some(&Value::Null));
        assert_eq!(shown["topics"][0]["partitions"][1]["lag_records"], 0);
    }
}
