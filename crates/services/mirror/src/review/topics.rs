//! The topics that block a promotion, that still have producers, or that stay behind.

use std::{collections::BTreeMap, time::Duration};

use quipu_model::{PartitionId, TimestampMs, TopicName};
use quipu_proto::v1::{MirrorState, PromotionConcern};
use tokio::time::sleep;

use super::{Concerns, Review, concern};
use crate::{
    late::first_unfetched,
    selection::Choice,
    source::{Bound, SourcePartition, since},
    status::keys,
    translation::translate,
};

/// Producers set the timestamps, so only a moving end shows one whose clock is wrong.
const WATCH_TIME: Duration = Duration::from_secs(1);
const PERIODS: [(Duration, &str); 2] = [
    (Duration::from_mins(1), "minute"),
    (Duration::from_hours(1), "hour"),
];

pub(super) async fn blocked(review: &Review<'_>) -> Concerns {
    let (name, mut found) = (&review.mirror.spec.name, Vec::new());
    let is_reviewed = |name: &str| {
        review
            .topics
            .binary_search_by(|it| it.name.as_str().cmp(name))
            .is_ok()
    };
    for topic in review
        .status
        .topics
        .iter()
        .filter(|it| is_reviewed(&it.name))
    {
        let mut partitions = topic
            .partitions
            .iter()
            .filter(|_| topic.state() != MirrorState::Promoted);
        found.extend(partitions.find_map(|it| {
            let cause = match (&*it.failure, &*it.problem) {
                ("", "") if it.leader == 0 => "has no leader that answers".to_owned(),
                ("", "") => return None,
                ("", problem) => format!("cannot copy: {problem}"),
                (failure, _) => format!("has {failure}"),
            };
            let problem = format!("partition {} of {} {cause}", it.partition, topic.name);
            let remedy = format!("take that step, and check `quipu mirror status {name}`");
            Some(concern("blocked_topic", &topic.name, problem, &remedy))
        }));
    }
    if review.mirror.stored.state() >= MirrorState::Stopping || !review.is_whole {
        return Ok(found);
    }
    let mut missing = review.selection.topics(&review.catalog, Choice::Copied);
    missing.retain(|it| !is_reviewed(&it.name) && !is_released(review, &it.name));
    let translated = translate(review.image, &review.mirror.spec, review.source, &missing).await?;
    for (topic, translated) in missing.iter().zip(translated) {
        found.extend(translated.err().map(|error| {
            let problem = format!("topic {:.249} does not follow: {error}", topic.name);
            concern(
                "blocked_topic",
                &topic.name,
                problem,
                "take that step, and promote again",
            )
        }));
    }
    Ok(found)
}

fn is_released(review: &Review<'_>, topic: &str) -> bool {
    review.mirror.stored.released.iter().any(|it| it == topic)
}

pub(super) fn omitted(review: &Review<'_>) -> Vec<PromotionConcern> {
    let (selection, name) = (&review.selection, &review.mirror.spec.name);
    let mut topics = selection.topics(&review.catalog, Choice::NotSelected);
    let mut remedy = format!(
        "if its clients move too, select it with `quipu mirror resume {name} --topics` or `--exclude-topics`"
    );
    if review.mirror.stored.state() >= MirrorState::Stopping {
        topics.extend(selection.topics(&review.catalog, Choice::Copied));
        "if its clients move too, copy it with another mirror".clone_into(&mut remedy);
    }
    let is_here =
        |name: &str| TopicName::new(name).is_ok_and(|it| review.image.topic(&it).is_some());
    topics.retain(|it| review.is_whole && !is_here(&it.name) && !is_released(review, &it.name));
    let each = topics.iter().map(|it| {
        let problem = format!("topic {:.249} stays in the source", it.name);
        concern("omitted_topic", &it.name, problem, &remedy)
    });
    each.collect()
}

/// The steward notices late records only for an hour.
pub(super) async fn late(review: &Review<'_>) -> Concerns {
    let (listed, name, mut found) = (
        review.catalog.by_name(),
        &review.mirror.spec.name,
        Vec::new(),
    );
    let (mut partitions, mut firsts) = (Vec::new(), Vec::new());
    for topic in &review.topics {
        let mirrored = topic
            .mirrored()
            .filter(|it| it.state() == MirrorState::Promoted);
        let original = listed
            .get(topic.name.as_str())
            .filter(|it| it.is_original_of(topic));
        let Some((mirrored, original)) = mirrored.zip(original) else {
            continue;
        };
        for (number, first) in mirrored
            .partitions
            .iter()
            .filter_map(|it| Some((it.0, first_unfetched(it.1)?)))
        {
            partitions.push(SourcePartition::of(topic, PartitionId::new(*number)));
            firsts.push(first);
        }
        if original.leaders.len() > mirrored.partitions.len() {
            let problem = format!("topic {} has got more partitions at the source", topic.name);
            let remedy = "copy their records with a consumer";
            found.push(concern(
                "late_records",
                topic.name.as_str(),
                problem,
                remedy,
            ));
        }
    }
    let (ends, mut counts) = (
        review.source.offsets(&partitions, Bound::End).await?,
        BTreeMap::<_, u64>::new(),
    );
    for ((partition, first), end) in partitions.iter().zip(firsts).zip(ends) {
        let count = counts.entry(&*partition.topic).or_default();
        *count = count.saturating_add(end?.get().saturating_sub(first));
    }
    let remedy = format!("move their producer, and run `quipu mirror fetch-late {name}`");
    found.extend(
        counts
            .into_iter()
            .filter(|it| it.1 > 0)
            .map(|(topic, count)| {
                concern(
                    "late_records",
                    topic,
                    format!("topic {topic} has {count} late record(s)"),
                    &remedy,
                )
            }),
    );
    Ok(found)
}

pub(super) async fn producers(review: &Review<'_>) -> Concerns {
    let (source, listed) = (review.source, review.catalog.by_name());
    let mut partitions = Vec::new();
    for topic in &review.topics {
        if listed
            .get(topic.name.as_str())
            .is_some_and(|it| it.is_original_of(topic))
        {
            partitions.extend(keys(topic).map(|it| SourcePartition::of(topic, it.partition)));
        }
    }
    if partitions.is_empty() {
        return Ok(Vec::new());
    }
    let before = source.offsets(&partitions, Bound::End).await?;
    sleep(WATCH_TIME).await;
    let after = source.offsets(&partitions, Bound::End).await?;
    let mut active = BTreeMap::new();
    for (partition, (before, after)) in partitions.iter().zip(before.into_iter().zip(after)) {
        if after? > before? {
            active.insert(&*partition.topic, "takes records at this moment".to_owned());
        }
    }
    for (period, word) in PERIODS {
        let time = TimestampMs::new(review.host.node.now().get() - period.as_millis() as i64);
        let mut counts = BTreeMap::<_, u64>::new();
        for (partition, range) in partitions
            .iter()
            .zip(since(source, &partitions, time).await?)
        {
            let (first, end) = range?;
            let count = counts.entry(&*partition.topic).or_default();
            *count = count.saturating_add(end.since(first));
        }
        for (topic, count) in counts.into_iter().filter(|it| it.1 > 0) {
            let text = || format!("has taken {count} record(s) in the last {word}");
            active.entry(topic).or_insert_with(text);
        }
    }
    let remedy = "check that its producers have stopped, also those that run on a schedule";
    let each = active.into_iter().map(|(topic, text)| {
        concern(
            "recent_producers",
            topic,
            format!("topic {topic} {text} at the source"),
            remedy,
        )
    });
    Ok(each.collect())
}
