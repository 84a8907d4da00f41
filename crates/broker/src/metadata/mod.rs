//! The cluster metadata: records of the internal topic `__cluster_metadata`, which are replayed
//! into an immutable image.

mod assignment;
mod balance;
mod controller;
mod decide;
mod group_configs;
mod image;
mod placement;
mod queue_state;
mod quotas;
mod records;
mod replayer;
mod settings;

pub use assignment::Assignment;
pub(crate) use balance::{Move, plan_moves};
pub use controller::NewTopic;
pub(crate) use controller::{Controller, ControllerChannel};
pub(crate) use decide::{
    default_replication_factor, directory_mismatch_error, internal_topic_error, node_removed_error,
    validate_change,
};
pub(crate) use group_configs::{DeliveryOrder, SCHEDULER_GROUP, queue_setting, queue_topics};
pub use group_configs::{GroupConfig, GroupSetting, LABEL_PREFIX, OffsetReset};
pub use image::Topic;
pub(crate) use image::{METADATA_KEY, MetadataImage, RegisteredNode};
pub(crate) use queue_state::{queue_data_key, queue_state_key};
pub(crate) use quotas::{MAX_CLIENT_ID_BYTES, Rate};
pub use quotas::{Quota, QuotaChange, Traffic};
pub(crate) use replayer::{Metadata, ReplayError, Replayer};
pub use settings::{MIN_INSYNC_REPLICAS, check_setting_name, majority};
