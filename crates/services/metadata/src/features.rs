//! Feature levels keep a cluster running during a rolling upgrade.
//!
//! A node stops at a record that it does not know, because skipping it could skip a refusal or a
//! deletion. Each node therefore registers its level, and the controller writes only records that
//! all nodes know.

use quipu_model::{SchemaRules, TopicName, TopicNotes};
use quipu_proto::internal::v1::metadata_record::Record;
use uuid::{Uuid, Version};

use crate::{
    cluster_config::{
        AMQP_TOPIC, BucketConfig, ClusterConfig, KEYS_TOPIC, SCHEMAS_TOPIC, TRANSACTIONS_TOPIC,
    },
    group_configs::is_push_setting,
};

/// What an operator must do if a node lacks a level. A held node looks like an older one.
pub const UPGRADE_ADVICE: &str =
    "upgrade all nodes first, and start them without QUIPU_HOLD_FEATURE_LEVEL";

/// The level of this version. Increase it for each new kind of record.
pub const FEATURE_LEVEL: u32 = 12;

/// The level of the notes of a topic. An older controller would refuse each change of its settings.
const NOTES_LEVEL: u32 = 12;
/// The level of the setting `producer.id.expiration.ms`.
const PRODUCER_EXPIRY_LEVEL: u32 = 12;
/// The level of the setting `schema.validate.new.schemas`.
const LAX_SCHEMAS_LEVEL: u32 = 12;
/// The level at which mirrors have pins and tokens, change their selection, reserve names, and
/// fetch late records.
pub const CUTOVER_LEVEL: u32 = 12;
/// The level at which queues park records.
pub const PARKING_LEVEL: u32 = 12;
/// The level of values above 1 MiB in the keyspace, and of steps that span several batches.
pub const LARGE_STEPS_LEVEL: u32 = 12;
/// The level of the keyspace of Redis.
pub const KEYSPACE_LEVEL: u32 = 11;
/// The level of the schema registry.
pub const SCHEMAS_LEVEL: u32 = 11;
/// The level of mirrors. An older node would not understand Kafka's markers.
pub const MIRROR_LEVEL: u32 = 11;
/// The level of the records and rules that check an id or an owner in place of a name.
pub const IDENTITY_LEVEL: u32 = 11;
/// The level of batches of dead letters with different targets. An older node would repeat such a
/// batch to the targets of its first letter.
pub const MIXED_LETTERS_LEVEL: u32 = 10;
/// The level from which a node has the service `quipu.peer.v1.Records`.
pub const RECORDS_LEVEL: u32 = 10;
/// The level of the roles of topics, and of the changes that create and delete queues.
pub const ROLES_LEVEL: u32 = 10;
/// The level of claims on the bucket, of unstable objects, of recoveries from the bucket, and of
/// restores that lack nodes or objects.
pub const CLAIMS_LEVEL: u32 = 10;
/// The level from which new AMQP queues sign the user ids of their messages.
pub const SIGNED_USERS_LEVEL: u32 = 10;
/// The level of streams with an expiry. An older node would forget it.
pub const STREAM_EXPIRY_LEVEL: u32 = 10;
/// The level from which durable auto-delete queues are replicated. An older node would keep them.
pub const AUTO_DELETE_LEVEL: u32 = 10;
/// The level from which users' topics with reserved names have other names.
pub(crate) const RENAMED_LEVEL: u32 = 10;
/// The level of cancelled drains, returning nodes, pinned placements and Kafka's stored settings.
pub const LIFECYCLE_LEVEL: u32 = 9;
/// The level of the state of Redis streams, and of the key store.
pub const REDIS_LEVEL: u32 = 8;
/// The level of the AMQP topology, and of the rules for AMQP queues.
pub const AMQP_LEVEL: u32 = 7;
/// The level of the bucket, its entries in the logs of partitions, and restores.
const BUCKET_LEVEL: u32 = 6;
/// The level of the quotas for requests and connections.
pub const USAGE_QUOTAS_LEVEL: u32 = 5;
/// The level of cluster settings, maintenance, healing, balance and forced recovery.
pub const OPERATIONS_LEVEL: u32 = 4;
/// The level from which a replica tracks transactions.
pub const TRANSACTIONS_LEVEL: u32 = 2;

/// The level of push subscriptions. An older node would not deliver their messages. It would also
/// reveal their secrets, and let any client with rights on a group change them.
const PUSH_LEVEL: u32 = 3;

/// Returns whether a topic has a random id. The ids of internal topics are fixed or derived.
pub(crate) fn is_client_topic(id: &[u8]) -> bool {
    Uuid::from_slice(id).is_ok_and(|it| it.get_version() == Some(Version::Random))
}

/// Returns the lowest level that knows a record.
pub fn level_of(record: &Record) -> u32 {
    match record {
        Record::TopicCreated(it) if it.as_given.keys().any(|it| TopicNotes::knows(it)) => {
            NOTES_LEVEL
        }
        Record::TopicConfigChanged(it) if it.as_given.keys().any(|it| TopicNotes::knows(it)) => {
            NOTES_LEVEL
        }
        // An older node would accept any record.
        Record::TopicCreated(it) if it.as_given.keys().any(|it| SchemaRules::knows(it)) => {
            SCHEMAS_LEVEL
        }
        Record::TopicConfigChanged(it) if it.as_given.keys().any(|it| SchemaRules::knows(it)) => {
            SCHEMAS_LEVEL
        }
        // A user can have chosen the name before it was reserved.
        Record::TopicCreated(topic) if is_client_topic(&topic.topic_id) => 0,
        Record::TopicCreated(topic) if topic.name == TRANSACTIONS_TOPIC => TRANSACTIONS_LEVEL,
        Record::GroupConfigChanged(it) if it.config.keys().any(|name| is_push_setting(name)) => {
            PUSH_LEVEL
        }
        Record::ClusterConfigChanged(it)
            if it.config.contains_key(ClusterConfig::PRODUCER_EXPIRY) =>
        {
            PRODUCER_EXPIRY_LEVEL
        }
        Record::ClusterConfigChanged(it)
            if it.config.contains_key(ClusterConfig::VALIDATES_SCHEMAS) =>
        {
            LAX_SCHEMAS_LEVEL
        }
        Record::ClusterConfigChanged(it) if it.config.contains_key(ClusterConfig::VALUE_BYTES) => {
            LARGE_STEPS_LEVEL
        }
        Record::ClusterConfigChanged(it)
            if it.config.contains_key(ClusterConfig::KEYSPACE_BYTES) =>
        {
            KEYSPACE_LEVEL
        }
        Record::ClusterConfigChanged(it) if it.config.contains_key(BucketConfig::SKIP_MISSING) => {
            CLAIMS_LEVEL
        }
        Record::ClusterConfigChanged(it)
            if it
                .config
                .keys()
                .any(|it| ClusterConfig::stored_values(it).is_some()) =>
        {
            LIFECYCLE_LEVEL
        }
        Record::ClusterConfigChanged(it) if it.config.keys().any(|it| BucketConfig::knows(it)) => {
            BUCKET_LEVEL
        }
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
