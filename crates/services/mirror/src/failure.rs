//! The reasons why a partition stops, and the next step for each.

use std::fmt::Display;

use quipu_model::{Offset, TopicName};
use quipu_proto::internal::v1::{MirrorFailure, mirror_failure::Cause};

pub(crate) fn failure(cause: Cause, end: Offset, in_source: Offset) -> MirrorFailure {
    MirrorFailure {
        cause: cause.into(),
        offset: end.get(),
        source_offset: in_source.get(),
        detail: String::new(),
    }
}

pub(crate) fn malformed(end: Offset, problem: impl Display) -> MirrorFailure {
    MirrorFailure {
        detail: problem.to_string().chars().take(200).collect(),
        ..failure(Cause::Malformed, end, end)
    }
}

pub(crate) fn explain(failure: &MirrorFailure, mirror: &str, topic: &TopicName) -> String {
    let (end, other) = (failure.offset, failure.source_offset);
    let resume = format!("quipu mirror resume {mirror}");
    let keep = format!("keep the records with `quipu mirror failover {mirror} --topic {topic}`");
    let again = format!("discard them with `quipu topic delete {topic}`, which starts a new copy");
    let cause = match failure.cause() {
        Cause::Malformed => format!(
            "the source has sent what cannot be stored ({}): repair the source and run `{resume}`, or delete these records there and add --skip-deleted. MirrorMaker can copy formats from before Kafka 0.11",
            failure.detail
        ),
        Cause::Deleted => format!(
            "the source has deleted the records before offset {other}: continue without them with `{resume} --skip-deleted`"
        ),
        Cause::Truncated => {
            format!("the source was truncated to offset {other}: {keep}, or {again}")
        }
        Cause::Diverged => format!(
            "the source was truncated, and has other records at offset {other}: {keep}, or {again}"
        ),
        Cause::TopicMissing => format!(
            "the source has deleted the topic, or hides it. If it is hidden, give the user its rights and run `{resume}`. Otherwise {keep}, or remove the copy with `quipu topic delete {topic}`"
        ),
        Cause::OtherTopic => {
            format!("the source has deleted and recreated the topic: {keep}, or {again}")
        }
        Cause::OtherCluster => format!(
            "the address of the source leads to another cluster: correct that and run `{resume}`, or {keep}"
        ),
        Cause::Compacted => format!(
            "the copy is behind by more than delete.retention.ms, so compaction may have removed tombstones or markers that it lacks: {keep}, or {again}. Without open transactions, `{resume} --skip-deleted` continues, and deleted keys can stay"
        ),
    };
    format!("stopped at offset {end}, because {cause}")
}
