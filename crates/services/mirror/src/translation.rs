//! Turns the topics of the source, with their settings, into topics of this cluster.

use std::{collections::HashMap, sync::Arc};

use quipu_metadata::{BrokerError, MetadataImage, is_followed_setting, is_short_of_nodes};
use quipu_model::{IgnoredSetting, Offset, RemoteConfig, SchemaRules, TopicConfig, TopicName};
use quipu_proto::{
    peer::v1::{FollowTopics, FollowedTopic, alter_mirror::Step},
    v1::MirrorSpec,
};

use crate::{
    host::{Host, Known, id_bytes, invalid},
    selection::exclusion,
    source::{AMQP_OWNER, HAS_QUEUES_SETTING, QUIPU_SETTING, Setting, Source, SourceTopic, bounds},
};

/// The limits of one change of the metadata. Its sender waits until the new replicas have started.
const MAX_CHANGED_TOPICS: usize = 100;
const MAX_CHANGED_PARTITIONS: u32 = 500;

/// These settings decide which records a topic takes and keeps, and the defaults of two clusters
/// differ. The others are copied only if the topic has a value of its own.
const EFFECTIVE: [&str; 9] = [
    "retention.ms",
    "retention.bytes",
    "retention.records",
    "cleanup.policy",
    "delete.retention.ms",
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "max.message.bytes",
    "message.timestamp.type",
];
const TIERING: [&str; 3] = [
    RemoteConfig::ENABLE,
    "local.retention.ms",
    "local.retention.bytes",
];

/// A topic of the source as this cluster would store it.
#[derive(Debug, Default)]
pub(crate) struct Translated {
    pub(crate) topic: FollowedTopic,
    /// The settings that are left out, as `name=value`.
    pub(crate) omitted: Vec<String>,
}

/// Reads the settings of topics, and the bounds of those that are new here.
pub(crate) async fn translate(
    image: &MetadataImage,
    spec: &MirrorSpec,
    source: &dyn Source,
    topics: &[&SourceTopic],
) -> Result<Vec<Result<Translated, BrokerError>>, BrokerError> {
    if topics.is_empty() {
        return Ok(Vec::new());
    }
    let is_new =
        |it: &SourceTopic| TopicName::new(&it.name).is_ok_and(|it| image.topic(&it).is_none());
    let (mut names, mut new) = (Vec::new(), Vec::new());
    for topic in topics {
        names.push(Arc::clone(&topic.name));
        if is_new(topic) {
            new.extend(topic.partitions());
        }
    }
    let settings = source.settings(&names).await?;
    let mut bounds = bounds(source, &new).await?.into_iter();
    let has_bucket = image.cluster_config.bucket.url.is_some();
    let has_schemas = spec
        .source
        .as_ref()
        .is_some_and(|it| !it.registry_url.is_empty());
    let is_usable = |name: &str| {
        has_bucket && TIERING.contains(&name) || has_schemas && SchemaRules::knows(name)
    };
    let each = topics.iter().zip(settings).map(|(listed, settings)| {
        let count = if is_new(listed) {
            listed.leaders.len()
        } else {
            0
        };
        let own: Vec<_> = bounds.by_ref().take(count).collect();
        let own: Vec<(Offset, Offset)> = own.into_iter().collect::<Result<_, _>>()?;
        let settings = settings?;
        let has_amqp_owner = has_amqp_owner(&settings);
        let ages_by_timestamps = ages_by_timestamps(&settings);
        let (settings, omitted) = translate_settings(settings, spec.own_retention, is_usable);
        let topic = FollowedTopic {
            name: listed.name.to_string(),
            source_topic_id: source_id(image, spec, listed)?,
            partitions: listed.leaders.len() as u32,
            settings,
            has_amqp_owner,
            ages_by_timestamps,
            starts: own.iter().map(|it| it.0.get()).collect(),
            ends: own.iter().map(|it| it.1.get()).collect(),
        };
        Ok(Translated { topic, omitted })
    });
    Ok(each.collect())
}

/// Returns the id under which the mirror knows a topic, unless it cannot copy that topic.
fn source_id(
    image: &MetadataImage,
    spec: &MirrorSpec,
    listed: &SourceTopic,
) -> Result<bytes::Bytes, BrokerError> {
    let name = TopicName::new(&listed.name)?;
    if listed.leaders.is_empty() {
        return Err(invalid("the source lists no partitions: try again"));
    }
    match image.topic(&name).map(|it| it.mirrored()) {
        // Nobody watches a mirror create a topic, so this also covers the cluster's first one.
        None if is_short_of_nodes(image) => Err(invalid(
            "it would get one replica, because fewer than three nodes accept partitions at present: finish the replacement or the drain of nodes, or set default.replication.factor",
        )),
        None => Ok(listed.id.map(id_bytes).unwrap_or_default()),
        Some(Some(known)) if known.mirror == spec.name => Ok(known.source_topic_id.clone()),
        Some(_) => Err(invalid(format!(
            "it already exists in this cluster: leave it out with `{}`, or run `quipu topic delete {name}` if nobody needs its records",
            match image.mirrors.contains_key(&spec.name) {
                true => exclusion(spec, name.as_str()),
                false => "--exclude-topics".to_owned(),
            }
        ))),
    }
}

/// Quipu and Redpanda keep a record with an old timestamp for a whole retention after its arrival.
fn ages_by_timestamps(settings: &[Setting]) -> bool {
    let is_own_clock =
        |it: &Setting| it.name == "message.timestamp.type" && it.value == "LogAppendTime";
    let is_not_kafka = |it: &Setting| it.name == QUIPU_SETTING || it.name.starts_with("redpanda.");
    settings.iter().any(is_own_clock) || !settings.iter().any(is_not_kafka)
}

fn has_amqp_owner(settings: &[Setting]) -> bool {
    let names_owner = |it: &Setting| it.name == HAS_QUEUES_SETTING && it.value == AMQP_OWNER;
    settings.iter().any(names_owner)
}

/// A Quipu that does not tell may have queues on any topic.
pub(crate) fn may_have_queues(settings: &[Setting]) -> bool {
    let denies = |it: &Setting| it.name == HAS_QUEUES_SETTING && it.value == "false";
    settings.iter().any(|it| it.name == QUIPU_SETTING) && !settings.iter().any(denies)
}

/// `is_usable` selects further settings, which only a new topic gets.
fn translate_settings(
    settings: Vec<Setting>,
    own_retention: bool,
    is_usable: impl Fn(&str) -> bool,
) -> (HashMap<String, String>, Vec<String>) {
    // The limits would delete the waiting messages of a queue as soon as its topic is a plain log.
    let may_have_queues = may_have_queues(&settings);
    // No default of this cluster may delete what the source keeps.
    let unlimited = EFFECTIVE.iter().filter(|it| it.starts_with("retention."));
    let mut copied: HashMap<_, _> = unlimited
        .map(|it| ((*it).to_owned(), "-1".to_owned()))
        .collect();
    let mut omitted = Vec::new();
    for Setting {
        name,
        value,
        is_own,
    } in settings
    {
        let is_valid = match is_usable(&name) {
            true => IgnoredSetting::find(&name).is_some_and(|it| it.check(&value).is_ok()),
            false => {
                is_followed_setting(&name, own_retention || may_have_queues)
                    && TopicConfig::default().set(&name, value.trim()).is_ok()
            }
        };
        match (is_own || EFFECTIVE.contains(&&*name), is_valid) {
            (true, true) => drop(copied.insert(name, value)),
            (true, false) if copied.get(&name) == Some(&value) => {}
            (true, false) => omitted.push(format!("{name:.100}={value:.100}")),
            (false, _) => {}
        }
    }
    omitted.sort_unstable();
    (copied, omitted)
}

/// Creates or adapts topics. Returns a line for each one that the controller refuses.
pub(crate) async fn store(
    host: &Host,
    mirror: &Known,
    topics: Vec<FollowedTopic>,
) -> Result<Vec<String>, BrokerError> {
    let follow = |topics| {
        let now_ms = host.node.now().get();
        host.alter(mirror, Step::Follow(FollowTopics { topics, now_ms }), None)
    };
    let (mut topics, mut refused) = (topics.into_iter().peekable(), Vec::new());
    while topics.peek().is_some() {
        let (mut some, mut partitions) = (Vec::new(), 0);
        while let Some(topic) = topics
            .next_if(|_| some.len() < MAX_CHANGED_TOPICS && partitions < MAX_CHANGED_PARTITIONS)
        {
            partitions += topic.partitions;
            some.push(topic);
        }
        match follow(some.clone()).await {
            Ok(()) => continue,
            Err(error) if error.reason.is_retryable() => return Err(error),
            Err(_) => {}
        }
        // One topic must not hold up the others.
        for topic in some {
            let name = topic.name.clone();
            refused.extend(
                follow(vec![topic])
                    .await
                    .err()
                    .map(|it| format!("topic {name} does not follow: {it}")),
            );
        }
    }
    Ok(refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_names_the_topic_of_an_amqp_queue() {
        let of = |value: &str| {
            has_amqp_owner(&[Setting {
                name: HAS_QUEUES_SETTING.to_owned(),
                value: value.to_owned(),
                is_own: true,
            }])
        };
        assert!(of(AMQP_OWNER) && !of("true") && !has_amqp_owner(&[]));
    }

    #[test]
    fn the_topic_of_a_queue_gets_no_retention() {
        for (has_queues, expected) in [(Some("false"), "5"), (Some("true"), "-1"), (None, "-1")] {
            let mut given = vec![("retention.ms", "5"), (QUIPU_SETTING, "-1")];
            given.extend(has_queues.map(|it| (HAS_QUEUES_SETTING, it)));
            let settings = given.iter().map(|it| Setting {
                name: it.0.to_owned(),
                value: it.1.to_owned(),
                is_own: false,
            });
            let (copied, omitted) = translate_settings(settings.collect(), false, |_| false);
            assert_eq!(copied["retention.ms"], expected);
            assert_eq!(omitted == ["retention.ms=5"], expected == "-1");
        }
    }

    #[test]
    fn settings_that_would_harm_the_copy_are_reported() {
        let settings = [
            ("retention.ms", "5", false),
            ("segment.bytes", "1073741824", false),
            ("min.insync.replicas", "3", true),
            ("redis.stream.enable", "true", true),
            ("remote.log.copy.disable", "true", true),
            (RemoteConfig::ENABLE, "true", true),
        ];
        let settings = settings.map(|(name, value, is_own)| Setting {
            name: name.to_owned(),
            value: value.to_owned(),
            is_own,
        });
        let (copied, omitted) =
            translate_settings(settings.to_vec(), false, |it| TIERING.contains(&it));
        assert_eq!((&*copied["retention.ms"], copied.len()), ("5", 4));
        assert_eq!(
            omitted,
            [
                "min.insync.replicas=3",
                "redis.stream.enable=true",
                "remote.log.copy.disable=true"
            ]
        );
        let (copied, _) = translate_settings(settings.to_vec(), true, |_| false);
        assert_eq!((&*copied["retention.ms"], copied.len()), ("-1", 3));
    }
}
