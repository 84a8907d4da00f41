//! Finds the messages that were finished at the source, and that a promotion would repeat.
//!
//! Kafka's protocol shows neither the state of a queue nor the gaps of a Redis stream, and of a
//! share group only its start offsets. A mirror cannot copy more, so the operator must confirm.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use quipu_metadata::{BrokerError, MetadataImage, Topic, validate_change};
use quipu_model::TopicName;
use quipu_proto::{
    peer::v1::{AlterMirror, alter_mirror::Step, change_request::Change},
    v1::{ChangeMirrorRequest, MirrorState, Plan},
};
use tokio::time::timeout;

use crate::{
    host::{Host, Known, invalid},
    selection::{Choice, Selection},
    source::{Bound, Catalog, Setting, Source, SourceTopic, bounds},
    translation::may_have_queues,
};

const MAX_LISTED: usize = 20;
/// The client must get the plan before its own time limit ends.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);
const STREAM_SETTING: &str = "redis.stream.enable";

/// What the readers of one topic would get again.
pub(crate) struct Repeat {
    pub(crate) topic: Arc<str>,
    pub(crate) problem: String,
}

/// The topics that a promotion concerns.
pub(crate) struct Scope<'a> {
    pub(crate) image: &'a MetadataImage,
    pub(crate) mirror: &'a Known,
    /// Empty for the whole mirror.
    pub(crate) names: &'a [String],
    /// The first state in which a topic no longer counts.
    pub(crate) before: MirrorState,
}

pub(crate) async fn plan(
    host: &Host,
    mirror: &Known,
    command: ChangeMirrorRequest,
) -> Result<Plan, BrokerError> {
    let (image, name) = (host.node.metadata.image(), &mirror.spec.name);
    let change = Change::AlterMirror(AlterMirror {
        name: name.clone(),
        id: mirror.stored.id,
        step: Some(Step::Command(command.clone())),
    });
    validate_change(&image, change)?;
    let scope = Scope {
        image: &image,
        mirror,
        names: &command.topics,
        // A repeated command needs no second confirmation.
        before: MirrorState::Promoting,
    };
    let mut plan = Plan {
        effect: match command.topics.is_empty() {
            true => format!("promote mirror {name}"),
            false => format!("promote {} of mirror {name}", command.topics.join(", ")),
        },
        ..Plan::default()
    };
    if scope.is_empty() {
        return Ok(plan);
    }
    let asking = timeout(SOURCE_TIMEOUT, async {
        let source = host.open(mirror, "")?;
        scope
            .repeats(&*source, &mirror.catalog(&*source).await?)
            .await
    });
    let slow = |_| Err(invalid(format!("no answer within {SOURCE_TIMEOUT:?}")));
    match asking.await.unwrap_or_else(slow) {
        Ok(repeats) => {
            let copies = repeats.iter().filter_map(|it| scope.copy(&it.topic));
            let ids = copies.map(|it| (it.name.to_string(), it.id.to_string()));
            plan.topic_ids = ids.collect();
            let more = repeats.len().saturating_sub(MAX_LISTED);
            plan.losses = (repeats.into_iter().take(MAX_LISTED).map(|it| it.problem))
                .chain((more > 0).then(|| format!("{more} more of this kind")))
                .collect();
        }
        Err(error) => {
            // The detail keeps a plan that has named some topics from confirming all.
            plan.details = vec!["the source could not be checked".to_owned()];
            plan.losses = vec![format!(
                "queues, share groups and Redis streams may repeat finished messages, because the source does not tell whether it has any ({error})"
            )];
        }
    }
    Ok(plan)
}

impl Scope<'_> {
    fn copy(&self, name: &str) -> Option<&Arc<Topic>> {
        self.image.topic(&TopicName::new(name).ok()?)
    }

    fn includes(&self, topic: &Topic) -> bool {
        let mirrored = topic.mirrored();
        mirrored.is_some_and(|it| it.mirror == self.mirror.spec.name && it.state() < self.before)
            && (self.names.is_empty() || self.names.iter().any(|it| it == topic.name.as_str()))
    }

    /// The promotion of a whole mirror also takes the topics that it has not created yet.
    fn includes_new_topics(&self) -> bool {
        self.names.is_empty() && self.mirror.stored.state() < self.before
    }

    fn is_empty(&self) -> bool {
        let topics = self.image.mirrored_topics(&self.mirror.spec.name);
        !self.includes_new_topics() && !topics.iter().any(|it| self.includes(it.0))
    }

    pub(crate) async fn repeats(
        &self,
        source: &dyn Source,
        catalog: &Catalog,
    ) -> Result<Vec<Repeat>, BrokerError> {
        let selection = Selection::new(self.mirror)?;
        let mut topics = selection.topics(catalog, Choice::Copied);
        let is_released = |name: &str| self.mirror.stored.released.iter().any(|it| it == name);
        topics.retain(|listed| match self.copy(&listed.name) {
            Some(copy) => self.includes(copy),
            None => self.includes_new_topics() && !is_released(&listed.name),
        });
        if topics.is_empty() {
            return Ok(Vec::new());
        }
        let names = Vec::from_iter(topics.iter().map(|it| Arc::clone(&it.name)));
        let (mut stateful, mut logs) = (Vec::new(), Vec::new());
        for (topic, settings) in topics.into_iter().zip(source.settings(&names).await?) {
            match lost_state(&settings?) {
                Some(effect) => stateful.push((topic, effect)),
                None => logs.push(topic),
            }
        }
        let mut found = of_lost_state(source, &stateful).await?;
        if !self.mirror.spec.groups.is_empty() {
            found.extend(of_share_groups(source, &selection, &logs).await?);
        }
        Ok(found)
    }
}

/// Returns what happens to the records of a topic of Quipu whose state stays in the source.
fn lost_state(settings: &[Setting]) -> Option<&'static str> {
    let is_stream = |it: &Setting| it.name == STREAM_SETTING && it.value == "true";
    if settings.iter().any(is_stream) {
        return Some(
            "is a Redis stream: the entries that XDEL has removed return, and its groups forget what they have acknowledged",
        );
    }
    may_have_queues(settings).then_some(
        "has queues or share groups: they deliver again the messages that they have finished at the source",
    )
}

/// An empty topic counts too, because it can take records while the promotion waits.
async fn of_lost_state(
    source: &dyn Source,
    topics: &[(&SourceTopic, &str)],
) -> Result<Vec<Repeat>, BrokerError> {
    let partitions = Vec::from_iter(topics.iter().flat_map(|it| it.0.partitions()));
    let (mut bounds, mut found) = (bounds(source, &partitions).await?.into_iter(), Vec::new());
    for (topic, effect) in topics {
        let mut records = 0_u64;
        for range in bounds.by_ref().take(topic.leaders.len()) {
            let (start, end) = range?;
            records = records.saturating_add(end.get().saturating_sub(start.get()));
        }
        found.push(Repeat {
            topic: Arc::clone(&topic.name),
            problem: format!(
                "topic {:.249}, with {records} record(s), {effect}",
                topic.name
            ),
        });
    }
    Ok(found)
}

async fn of_share_groups(
    source: &dyn Source,
    selection: &Selection,
    topics: &[&SourceTopic],
) -> Result<Vec<Repeat>, BrokerError> {
    let mut groups = source.groups().await?;
    groups.retain(|it| it.is_share_group && selection.groups.is_match(&it.name));
    if groups.is_empty() || topics.is_empty() {
        return Ok(Vec::new());
    }
    let all_starts = source.group_offsets(&groups, false).await?;
    let partitions = Vec::from_iter(topics.iter().flat_map(|it| it.partitions()));
    let ends = source.offsets(&partitions, Bound::End).await?;
    let places = partitions.iter().map(|it| (&*it.topic, it.partition));
    let ends = BTreeMap::from_iter(places.zip(ends));
    let mut found = Vec::new();
    for (group, starts) in groups.iter().zip(all_starts) {
        let (starts, mut counts) = (starts?, BTreeMap::<_, u64>::new());
        for start in &starts {
            if let Some(end) = ends.get(&(start.topic.as_str(), start.partition)) {
                let count = counts.entry(start.topic.as_str()).or_default();
                *count =
                    count.saturating_add(end.clone()?.get().saturating_sub(start.offset.get()));
            }
        }
        let behind = counts.into_iter().filter(|it| it.1 > 0);
        found.extend(behind.map(|(topic, count)| Repeat {
            topic: topic.into(),
            problem: format!(
                "share group {:.249} gets again what it has acknowledged among the last {count} record(s) of topic {topic}",
                group.name
            ),
        }));
    }
    Ok(found)
}
