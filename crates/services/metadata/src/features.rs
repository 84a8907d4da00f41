//! Feature levels keep a cluster running during a rolling upgrade.
//!
//! A node stops at a record that it does not know, because skipping it could skip a refusal or a
//! deletion. Each node therefore registers its level, and the controller writes only records that
//! all nodes know.

use uuid::{Uuid, Version};

/// What an operator must do if a node lacks a level. A held node looks like an older one.
pub const UPGRADE_ADVICE: &str =
    "upgrade all nodes first, and start them without QUIPU_HOLD_FEATURE_LEVEL";

/// The level of this version. Increase it for each new kind of record.
pub const FEATURE_LEVEL: u32 = 13;

/// The level of the settings `offsets.retention.minutes` and `quipu.kafka.leader.acks.enable`.
pub(crate) const SAFE_DEFAULTS_LEVEL: u32 = 13;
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
/// The level of the roles of topics, and of the changes that create and delete queues.
pub const ROLES_LEVEL: u32 = 10;
/// The level of claims on the bucket, of unstable objects, of recoveries from the bucket, and of
/// restores that lack nodes or objects.
pub const CLAIMS_LEVEL: u32 = 10;
/// The level of streams with an expiry. An older node would forget it.
pub const STREAM_EXPIRY_LEVEL: u32 = 10;
/// The level of cancelled drains, returning nodes, pinned placements and Kafka's stored settings.
pub const LIFECYCLE_LEVEL: u32 = 9;
/// The level of the state of Redis streams, and of the key store.
pub const REDIS_LEVEL: u32 = 8;
/// The level of the AMQP topology, and of the rules for AMQP queues.
pub const AMQP_LEVEL: u32 = 7;
/// The level of the bucket, its entries in the logs of partitions, and restores.
pub(crate) const BUCKET_LEVEL: u32 = 6;
/// The level of the quotas for requests and connections.
pub const USAGE_QUOTAS_LEVEL: u32 = 5;
/// The level of cluster settings, maintenance, healing, balance and forced recovery.
pub const OPERATIONS_LEVEL: u32 = 4;
/// The level from which a replica tracks transactions.
pub const TRANSACTIONS_LEVEL: u32 = 2;

/// The level of push subscriptions. An older node would not deliver their messages. It would also
/// reveal their secrets, and let any client with rights on a group change them.
pub(crate) const PUSH_LEVEL: u32 = 3;

/// Returns whether a topic has a random id. The ids of internal topics are fixed or derived.
pub(crate) fn is_client_topic(id: &[u8]) -> bool {
    Uuid::from_slice(id).is_ok_and(|it| it.get_version() == Some(Version::Random))
}
