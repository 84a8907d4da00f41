//! The cluster metadata: records of the internal topic `__cluster_metadata`, which are replayed
//! into an immutable image.
//!
//! Start at [`Controller`] for changes and at [`Metadata`] for reads. [`BrokerError`] is here too,
//! because this is the lowest crate that reports errors to clients.
#![forbid(unsafe_code)]

mod access;
mod assignment;
mod balance;
mod controller;
mod decide;
mod error;
mod features;
mod group_configs;
mod history;
mod image;
mod placement;
mod queue_state;
mod quorum;
mod quotas;
mod records;
mod registration;
mod replayer;
mod settings;

pub use access::{decode_acl, derive_credentials, encode_acl, encode_credential};
pub use assignment::Assignment;
pub use balance::{Move, plan_moves};
pub use controller::{Controller, ControllerChannel, NewTopic};
pub use decide::{default_replication_factor, internal_topic_error, validate_change};
pub use error::{BrokerError, GroupRequestError, NodeAddress, Outcome, Reason};
pub use features::{FEATURE_LEVEL, TRANSACTIONS_LEVEL};
pub use group_configs::{
    BACKOFF, DeadLetterTarget, DeliveryOrder, GroupConfig, GroupConfigs, GroupSetting,
    LABEL_PREFIX, OffsetReset, PushTarget, SCHEDULER_GROUP, is_push_setting, queue_setting,
    queue_topics,
};
pub use history::{HistoryEntry, HistoryPage};
pub use image::{METADATA_KEY, MetadataImage, RegisteredNode, Topic};
pub use queue_state::{queue_data_key, queue_state_key};
pub use quorum::QuorumLost;
pub use quotas::{MAX_CLIENT_ID_BYTES, Quota, QuotaChange, QuotaUser, Rate, SharedBy, Traffic};
pub use records::{Author, contains_credentials};
pub use registration::{directory_mismatch_error, node_removed_error};
pub use replayer::{Metadata, ReplayError, Replayer};
pub use settings::{MIN_INSYNC_REPLICAS, check_setting_name, majority};
