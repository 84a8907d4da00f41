//! Gives the survivors of a forced recovery the settings that they have missed. Their older limits
//! would delete the records that they take from the bucket.

use std::collections::{BTreeSet, HashMap};

use quipu_coordinator::group::GroupId;
use quipu_proto::{
    internal::v1::{
        ClusterConfigChanged, MetadataRecord, RestorePoint, TopicPoint, metadata_record::Record,
    },
    peer::v1::{AlterGroup, AlterTopic},
};

use super::{Decided, alter_topic, parse_id, with_state_topics};
use crate::{
    AMQP_QUEUE_LABEL, BucketConfig, Deletion, MetadataImage, is_push_setting, queue_topics,
};

type Settings = HashMap<String, String>;

/// Returns the records that give the cluster, and the topics and groups that it knows, the settings
/// of a later restore point. It leaves out those that do not fit.
pub fn saved_settings(image: &MetadataImage, point: &RestorePoint) -> Vec<Record> {
    let (mut image, mut records) = (image.clone(), Vec::new());
    let mut add = |decide: &dyn Fn(&MetadataImage) -> Decided| {
        let decided = decide(&image).map_err(
            |error| tracing::warn!(%error, "a recovery leaves out a setting of the restore point"),
        );
        let (decided, mut after) = (
            with_state_topics(&image, decided.unwrap_or_default()),
            image.clone(),
        );
        let mut all = decided.iter().map(|it| MetadataRecord {
            record: Some(it.clone()),
        });
        if all.all(|it| after.apply(it).is_ok()) {
            image = after;
            records.extend(decided);
        }
    };
    let saved = point.settings.iter().flat_map(|it| &it.records);
    let (mut cluster, mut groups) = (&Settings::new(), Vec::new());
    for record in saved.filter_map(|it| it.record.as_ref()) {
        match record {
            Record::ClusterConfigChanged(it) => cluster = &it.config,
            Record::GroupConfigChanged(it) => groups.push(it),
            _ => {}
        }
    }
    add(&|image| Ok(of_cluster(image, cluster.clone())));
    for topic in &point.topics {
        add(&|image| of_topic(image, topic));
    }
    for group in groups {
        add(&|image| of_group(image, &GroupId::new(&group.group)?, &group.config));
    }
    records
}

/// The operator may have changed the use of the bucket for this recovery.
fn of_cluster(image: &MetadataImage, mut config: Settings) -> Vec<Record> {
    let own = image.cluster_config.given();
    for name in [
        BucketConfig::URL,
        BucketConfig::READ_ONLY,
        BucketConfig::SKIP_MISSING,
    ] {
        config.remove(name);
        config.extend(own.get(name).map(|it| (name.to_owned(), it.clone())));
    }
    let is_changed = config != *own;
    Vec::from_iter(
        is_changed.then_some(Record::ClusterConfigChanged(ClusterConfigChanged {
            config,
        })),
    )
}

fn of_topic(image: &MetadataImage, saved: &TopicPoint) -> Decided {
    let topic = image.topic_by_id(parse_id(&saved.topic_id));
    let Some(topic) = topic.filter(|it| *it.settings != saved.settings) else {
        return Ok(Vec::new());
    };
    let alter = AlterTopic {
        name: topic.name.to_string(),
        set: saved.settings.clone(),
        reset: topic.settings.keys().cloned().collect(),
    };
    alter_topic(image, alter)
}

/// The settings of another queue with the same name do not count, nor those of a deleted one.
fn of_group(image: &MetadataImage, group: &GroupId, saved: &Settings) -> Decided {
    let own = image.group_configs.given(group);
    let identity = |given: &Settings| {
        let topics: BTreeSet<_> = queue_topics(given).collect();
        (topics, given.get(AMQP_QUEUE_LABEL).cloned())
    };
    let mut names = own.keys().chain(saved.keys());
    if identity(&own) != identity(saved) || names.any(|it| Deletion::is_label(it)) {
        return Ok(Vec::new());
    }
    let mut set = saved.clone();
    set.retain(|name, _| !is_push_setting(name));
    let alter = AlterGroup {
        group: group.to_string(),
        set,
        reset: own.into_keys().collect(),
    };
    Ok(Vec::from_iter(image.group_configs.decide(alter)?))
}
