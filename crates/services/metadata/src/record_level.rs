//! The feature level that each record of the metadata needs.

use quipu_model::{IgnoredSetting, TopicName};
use quipu_proto::internal::v1::metadata_record::Record;

use crate::{
    assignment::gaps::GAPS_LEVEL,
    cluster_config::{AMQP_TOPIC, ClusterConfig, KEYS_TOPIC, SCHEMAS_TOPIC, TRANSACTIONS_TOPIC},
    features::*,
    group_configs::is_push_setting,
};

/// Returns the lowest level that knows a record.
pub fn level_of(record: &Record) -> u32 {
    let of_settings = match record {
        Record::TopicCreated(it) => highest(it.as_given.keys(), level_of_topic_setting),
        Record::TopicConfigChanged(it) => highest(it.as_given.keys(), level_of_topic_setting),
        Record::ClusterConfigChanged(it) => highest(it.config.keys(), ClusterConfig::level_of),
        Record::GroupConfigChanged(it) => highest(it.config.keys(), level_of_group_setting),
        _ => 0,
    };
    level_of_kind(record).max(of_settings)
}

fn highest<'a>(names: impl Iterator<Item = &'a String>, level: fn(&str) -> u32) -> u32 {
    names.map(|it| level(it)).max().unwrap_or(0)
}

fn level_of_topic_setting(name: &str) -> u32 {
    IgnoredSetting::find(name).map_or(0, |it| it.level)
}

fn level_of_group_setting(name: &str) -> u32 {
    if is_push_setting(name) { PUSH_LEVEL } else { 0 }
}

fn level_of_kind(record: &Record) -> u32 {
    match record {
        // A user can have chosen the name before it was reserved.
        Record::TopicCreated(topic) if is_client_topic(&topic.topic_id) => 0,
        Record::TopicCreated(topic) if topic.name == TRANSACTIONS_TOPIC => TRANSACTIONS_LEVEL,
        Record::TopicCreated(topic) if topic.name == AMQP_TOPIC => AMQP_LEVEL,
        Record::TopicCreated(topic) if topic.name == SCHEMAS_TOPIC => SCHEMAS_LEVEL,
        Record::TopicCreated(topic)
            if topic.name == KEYS_TOPIC
                || topic.name.starts_with(TopicName::STREAM_STATE_PREFIX) =>
        {
            REDIS_LEVEL
        }
        Record::MirrorChanged(it) if it.mirror.as_ref().is_some_and(|it| it.access.is_some()) => {
            CUTOVER_LEVEL
        }
        Record::MirrorChanged(_) => MIRROR_LEVEL,
        Record::TopicRoleChanged(it)
            if it.role.as_ref().is_some_and(|it| it.mirrored.is_some()) =>
        {
            let mirrored = it.role.iter().flat_map(|it| &it.mirrored);
            // An older node would forget which late records the log has.
            match mirrored
                .flat_map(|it| it.partitions.values())
                .any(|it| it.late.is_some())
            {
                true => CUTOVER_LEVEL,
                false => MIRROR_LEVEL,
            }
        }
        Record::FeatureLevelUsed(level) => *level,
        Record::PartitionRecovered(it) if it.skipped_term > 0 => GAPS_LEVEL,
        Record::TopicRestoreChanged(it) if it.restore.iter().any(|it| !it.gaps.is_empty()) => {
            GAPS_LEVEL
        }
        Record::TopicRoleChanged(_) => ROLES_LEVEL,
        Record::NodeReinstated(_) => LIFECYCLE_LEVEL,
        Record::BucketClaimed(_) => CLAIMS_LEVEL,
        Record::PartitionRecovered(it) if it.refill.is_some() => CLAIMS_LEVEL,
        Record::TopicRestoreChanged(it)
            if it
                .restore
                .as_ref()
                .is_some_and(|it| it.replication_factor > 0) =>
        {
            CLAIMS_LEVEL
        }
        Record::TopicRestoreChanged(_) => BUCKET_LEVEL,
        Record::Node(_)
        | Record::TopicCreated(_)
        | Record::TopicConfigChanged(_)
        | Record::TopicDeleted(_)
        | Record::ProducerIdsReserved(_)
        | Record::ClusterFormed(_)
        | Record::PartitionsAdded(_)
        | Record::ReassignmentBegun(_)
        | Record::ReassignmentDone(_)
        | Record::NodeDraining(_)
        | Record::NodeRemoved(_)
        | Record::ClientQuotaChanged(_)
        | Record::GroupConfigChanged(_) => 0,
        Record::UserChanged(_) | Record::AclsChanged(_) | Record::UserQuotaChanged(_) => 1,
        Record::ClusterConfigChanged(_)
        | Record::NodeStateChanged(_)
        | Record::PartitionRecovered(_) => OPERATIONS_LEVEL,
        Record::RequestQuotaChanged(_) | Record::ConnectionQuotaChanged(_) => USAGE_QUOTAS_LEVEL,
    }
}
