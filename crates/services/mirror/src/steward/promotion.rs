//! Decides when a promotion loses nothing, and notices if the source takes records afterwards.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, Topic};
use quipu_model::{Offset, PartitionKey};
use quipu_proto::{
    internal::v1::MirroredTopic,
    peer::v1::TopicProgress,
    v1::{MirrorState, MirroredPartitionStatus},
};
use tokio::time::Instant;

use super::{
    following,
    groups::Copied,
    round::{Round, Visitor, is_watched},
};
use crate::{
    failure::explain,
    host::{id_bytes, invalid},
    selection::exclusion,
    source::{Bound, SourceError, SourcePartition},
    status::keys,
};

/// A mirror cannot fence the clients of its source. They count as stopped after this time.
const QUIET_TIME: Duration = Duration::from_secs(10);

type Topics<'a> = [(&'a Arc<Topic>, &'a MirroredTopic)];
type Ends = BTreeMap<PartitionKey, Offset>;

/// What the last round has seen in the source.
#[derive(Default)]
pub(super) struct Promotion {
    ends: Ends,
    groups: BTreeMap<String, Ends>,
    /// The time of the last change, with its description.
    moved: Option<(Instant, String)>,
}

impl Promotion {
    /// Lets the topics stop together, because a transaction can span them. Otherwise, returns what
    /// they wait for.
    pub(super) async fn advance(
        &mut self,
        round: &Round<'_>,
        copied: Result<Copied, BrokerError>,
    ) -> Result<Vec<String>, BrokerError> {
        let topics = round.topics(|it| it.state() == MirrorState::Promoting);
        let Visitor { host, mirror, .. } = round.visitor;
        let is_whole = mirror.stored.state() == MirrorState::Promoting;
        if topics.is_empty() && !is_whole {
            *self = Self::default();
            return Ok(Vec::new());
        }
        let (copied, mut waits_for) = (copied?, Vec::new());
        let ends = source_ends(round, &topics, &mut waits_for).await?;
        for &(topic, mirrored) in &topics {
            waits_for.extend(keys(topic).filter_map(|key| {
                let obstacle = obstacle(round, (topic, mirrored), key, ends.get(&key))?;
                Some(format!(
                    "partition {} of {} {obstacle}",
                    key.partition, topic.name
                ))
            }));
        }
        waits_for.extend(copied.missing);
        waits_for.splice(..0, self.await_silence(round, ends, copied.promoting));
        if !waits_for.is_empty() {
            return Ok(waits_for);
        }
        if is_whole {
            waits_for.extend(following::topics(round, false).await?);
        }
        waits_for.extend(following::topics(round, true).await?);
        following::acls(round).await?;
        following::schemas(round.visitor, &mut false).await?;
        // Those copies can take long.
        if source_ends(round, &topics, &mut waits_for).await? == self.ends && waits_for.is_empty() {
            let stopping = topics.iter().map(|it| TopicProgress {
                topic_id: id_bytes(it.0.id),
                state: MirrorState::Stopping.into(),
                ..TopicProgress::default()
            });
            let stopping = stopping.collect();
            host.store_progress(mirror, stopping).await?;
            host.store_state(mirror, MirrorState::Stopping).await?;
        }
        Ok(waits_for)
    }

    fn await_silence(
        &mut self,
        round: &Round<'_>,
        ends: Ends,
        groups: BTreeMap<String, Ends>,
    ) -> Option<String> {
        let written = ends
            .iter()
            .find(|(key, end)| self.ends.get(key).is_some_and(|it| it != *end));
        let written = written.and_then(|it| round.image.topic_by_id(it.0.topic));
        let read = groups
            .iter()
            .find(|(name, offsets)| self.groups.get(*name).is_some_and(|it| it != *offsets));
        let cause = match (written, read) {
            (Some(topic), _) => format!(
                ", but topic {} has taken records: stop its producers. If nobody needs the topic here, drop its copy with `{} --delete-topics`",
                topic.name,
                exclusion(&round.visitor.mirror.spec, topic.name.as_str())
            ),
            (None, Some((group, _))) => {
                format!(", but group {group} has committed offsets: stop its consumers")
            }
            (None, None) => String::new(),
        };
        if ends != self.ends || groups != self.groups {
            *self = Self {
                ends,
                groups,
                moved: Some((Instant::now(), cause)),
            };
        }
        let (_, cause) = self
            .moved
            .as_ref()
            .filter(|it| it.0.elapsed() < QUIET_TIME)?;
        Some(format!(
            "the source must be quiet for {} seconds{cause}",
            QUIET_TIME.as_secs()
        ))
    }
}

fn obstacle(
    round: &Round<'_>,
    (topic, mirrored): (&Topic, &MirroredTopic),
    key: PartitionKey,
    source_end: Option<&Offset>,
) -> Option<String> {
    if let Some(failure) = mirrored
        .partitions
        .get(&key.partition.get())
        .and_then(|it| it.failure.as_ref())
    {
        return Some(format!(
            "has {}",
            explain(failure, &mirrored.mirror, &topic.name)
        ));
    }
    let Some((report, status)) = round.reports.get(key) else {
        return Some("has no leader that answers".to_owned());
    };
    let (end, source_end) = (status.end_offset, source_end?.get());
    if !status.problem.is_empty() {
        Some(format!("cannot copy: {}", status.problem))
    } else if !report.is_compared {
        Some("compares its last records with the source".to_owned())
    } else if end != source_end {
        Some(format!(
            "is at offset {end}, and the source at {source_end}"
        ))
    } else if status.open_transactions > 0 {
        Some(
            "has an open transaction: let its producer end it, or wait until the source aborts it"
                .to_owned(),
        )
    } else {
        None
    }
}

/// Adds a line to `unknown` for each partition of the source whose end the result lacks.
async fn source_ends(
    round: &Round<'_>,
    topics: &Topics<'_>,
    unknown: &mut Vec<String>,
) -> Result<Ends, BrokerError> {
    let (listed, mut asked, mut partitions) = (round.catalog.by_name(), Vec::new(), Vec::new());
    for (topic, _) in topics {
        let name = topic.name.as_str();
        let original = listed.get(name).filter(|it| it.is_original_of(topic));
        if original.is_none_or(|it| it.leaders.len() != topic.assignments.len()) {
            unknown.push(format!(
                "topic {name} has other partitions than in the source"
            ));
        }
        for key in keys(topic).filter(|_| original.is_some()) {
            asked.push(key);
            partitions.push(SourcePartition::of(topic, key.partition));
        }
    }
    let (answers, mut ends) = (
        round.source.offsets(&partitions, Bound::End).await?,
        Ends::new(),
    );
    if answers.len() != asked.len() {
        return Err(invalid(
            "the source has not named the end of each partition",
        ));
    }
    for (key, answer) in asked.into_iter().zip(answers) {
        match answer {
            Ok(end) => ends.extend([(key, end)]),
            Err(SourceError { message, .. }) => unknown.push(message),
        }
    }
    Ok(ends)
}

pub(super) async fn watch_late_writes(round: &Round<'_>) -> Result<(), BrokerError> {
    let topics = round.topics(|it| is_watched(it, round.began));
    if topics.is_empty() {
        return Ok(());
    }
    let (ends, mut changed) = (
        source_ends(round, &topics, &mut Vec::new()).await?,
        Vec::new(),
    );
    for (topic, mirrored) in topics {
        let grown = keys(topic).filter_map(|key| {
            let last = mirrored
                .partitions
                .get(&key.partition.get())?
                .last
                .as_ref()?;
            let late_records = ends.get(&key)?.get().saturating_sub(last.end_offset);
            (late_records > last.late_records).then(|| MirroredPartitionStatus {
                late_records,
                ..last.clone()
            })
        });
        changed.push(TopicProgress {
            topic_id: id_bytes(topic.id),
            last: grown.collect(),
            ..TopicProgress::default()
        });
    }
    changed.retain(|it| !it.last.is_empty());
    round
        .visitor
        .host
        .store_progress(&round.visitor.mirror, changed)
        .await
}
