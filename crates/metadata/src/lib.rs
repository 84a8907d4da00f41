//! The cluster metadata: records of the internal topic `__cluster_metadata`, which are replayed
//! into an immutable image.

mod access;
mod assignment;
mod balance;
mod controller;
mod decide;
mod features;
mod group_configs;
mod history;
mod image;
mod placement;
mod queue_state;
mod quotas;
mod records;
mod registration;
mod replayer;
mod settings;

pub use self::records::contains_credentials;
pub use access::{decode_acl, encode_acl};
pub(crate) use access::{derive_credentials, encode_credential};
pub use assignment::Assignment;
pub(crate) use balance::{Move, plan_moves};
pub use controller::NewTopic;
pub(crate) use controller::{Controller, ControllerChannel};
pub(crate) use decide::{default_replication_factor, internal_topic_error, validate_change};
pub(crate) use features::{FEATURE_LEVEL, TRANSACTIONS_LEVEL};
pub(crate) use group_configs::{
    BACKOFF, DeadLetterTarget, DeliveryOrder, PushTarget, SCHEDULER_GROUP, is_push_setting,
    queue_setting, queue_topics,
};
pub use group_configs::{GroupConfig, GroupSetting, LABEL_PREFIX, OffsetReset};
pub use history::{HistoryEntry, HistoryPage};
pub use image::Topic;
pub(crate) use image::{METADATA_KEY, MetadataImage, RegisteredNode};
pub(crate) use queue_state::{queue_data_key, queue_state_key};
pub(crate) use quotas::{MAX_CLIENT_ID_BYTES, Rate, SharedBy};
pub use quotas::{Quota, QuotaChange, QuotaUser, Traffic};
pub(crate) use records::Author;
pub(crate) use registration::{directory_mismatch_error, node_removed_error};
pub(crate) use replayer::{Metadata, ReplayError, Replayer};
pub use settings::{MIN_INSYNC_REPLICAS, check_setting_name, majority};
