//! Finds stored settings that have no effect, or with which a queue loses messages. The controller
//! refuses the latter, but an older release can have stored them. All APIs show these texts.

use std::collections::HashMap;

use quipu_coordinator::group::GroupId;
use quipu_model::{RemoteConfig, TopicName};

use crate::{BucketConfig, MetadataImage, Retention, Topic};

type Settings = HashMap<String, String>;

const MAX_LISTED: usize = 20;

/// Returns the warnings that a topic has after a change of its settings, the harmful ones first.
/// The topic need not exist.
pub fn topic_warnings(image: &MetadataImage, name: &TopicName, set: Settings) -> Vec<String> {
    let topic = image.topic(name);
    let mut settings = topic
        .map(|it| Settings::clone(&it.settings))
        .unwrap_or_default();
    settings.extend(set);
    let losses = topic.into_iter().flat_map(|it| losses(image, it));
    let limits = topic.and_then(|it| size_limit(image, it, &settings));
    let tiering = idle_tiering(image, name, &settings);
    losses.chain(limits).chain(tiering).collect()
}

/// The status leaves this warning out, because such a limit can be intended.
fn size_limit(image: &MetadataImage, topic: &Topic, settings: &Settings) -> Option<String> {
    let limits = [
        ("retention.bytes", topic.config.retention_bytes),
        ("retention.records", topic.config.retention_records),
    ];
    let (limit, _) = limits.into_iter().find(|(name, present)| {
        let given = settings.get(*name);
        given.map_or(present.is_some(), |it| it.trim() != "-1")
    })?;
    let is_harmful = image.owner_of(topic).rules().retention == Retention::AsSet
        && image.group_configs.forbids_compaction(topic.id);
    is_harmful.then(|| {
        format!(
            "the {limit} of topic {} also deletes the waiting messages of its queues: set it to -1 and use retention.ms, which spares them",
            topic.name
        )
    })
}

/// Returns the first warnings of all topics, for the status of the cluster.
pub fn warning_notes(image: &MetadataImage) -> Vec<String> {
    let mut topics: Vec<_> = image.topics().filter(|it| !it.name.is_internal()).collect();
    topics.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    let tiering = topics
        .iter()
        .filter_map(|it| idle_tiering(image, &it.name, &it.settings));
    let mut all = topics
        .iter()
        .flat_map(|it| losses(image, it))
        .chain(tiering);
    let mut notes: Vec<_> = all.by_ref().take(MAX_LISTED).collect();
    let more = all.count();
    if more > 0 {
        notes.push(format!(
            "topics have {more} further warning(s): `quipu topic describe` shows those of a topic"
        ));
    }
    notes
}

/// The texts name no group, because the client may have rights only on the topic.
fn losses(image: &MetadataImage, topic: &Topic) -> Vec<String> {
    let (name, configs, mut found) = (&topic.name, &image.group_configs, Vec::new());
    if topic.config.cleanup.compact && configs.forbids_compaction(topic.id) {
        found.push(format!(
            "topic {name} is compacted, so its queues can lose a waiting message that has a later one with its key: set cleanup.policy=delete with a retention that keeps the records that you need, or accept that with quipu.share.retain.unfinished=false for each queue"
        ));
    }
    let is_shared_with_owner = |group: &GroupId| {
        !topic.is_named_like(group)
            && configs.owner(group).is_some()
            && configs
                .topics_of(group)
                .any(|it| it != topic.id && image.topic_by_id(it).is_some())
    };
    if configs.queues_of(topic.id).any(is_shared_with_owner) {
        found.push(format!(
            "a queue of topic {name} shares its group with an SQS or AMQP queue, and can lose messages to the limits of that queue: find it with `quipu queue list`, and replace it by a queue with another group"
        ));
    }
    found
}

fn idle_tiering(image: &MetadataImage, name: &TopicName, settings: &Settings) -> Option<String> {
    if !RemoteConfig::NAMES
        .iter()
        .any(|it| settings.contains_key(*it))
    {
        return None;
    }
    let (cluster, enable) = (&image.cluster_config, RemoteConfig::ENABLE);
    let role = image.topic(name).and_then(|it| it.stored_role());
    let config = cluster.topic_config(name, role, settings).ok()?;
    let wanted = RemoteConfig::new(settings, false);
    let (cause, remedy) = if !wanted.is_tiered && !config.remote.is_tiered {
        wanted.local_retention_ms.or(wanted.local_retention_bytes)?;
        (
            "a local retention needs tiering",
            format!("set {enable}=true"),
        )
    } else if config.cleanup.compact {
        (
            "a compacted topic cannot be tiered",
            format!("reset {enable}"),
        )
    } else if cluster.bucket.url.is_none() {
        (
            "the cluster has no bucket",
            "run `quipu cluster config --set quipu.bucket.url=URL`".to_owned(),
        )
    } else if !cluster.bucket.is_written() {
        (
            "the bucket is read-only",
            format!(
                "allow for their space while {} is set",
                BucketConfig::READ_ONLY
            ),
        )
    } else if !config.remote.is_uploaded {
        (
            "only uploaded records can be evicted",
            "set remote.log.copy.disable=false".to_owned(),
        )
    } else {
        let limits = [
            (
                "retention.ms",
                wanted.local_retention_ms,
                config.retention_ms,
            ),
            (
                "retention.bytes",
                wanted.local_retention_bytes,
                config.retention_bytes,
            ),
        ];
        let (limit, ..) = limits
            .into_iter()
            .find(|it| it.2.is_some() && it.1 > it.2)?;
        return Some(format!(
            "local.{limit} of topic {name} has no effect, because {limit} deletes the records earlier: raise {limit}, or lower local.{limit}"
        ));
    };
    Some(format!(
        "{cause}, so topic {name} keeps all new records on the disks: {remedy}"
    ))
}
