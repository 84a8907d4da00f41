//! Connects to object stores, and keeps restore points in them.
//!
//! ```text
//! PREFIX/owner                                   the id of the only cluster that may write
//! PREFIX/inquiry                                 asks that cluster for a sign of life
//! PREFIX/claims/<cluster id>_<number>            shows which copy of that cluster may write
//! PREFIX/points/<time>_<partitions behind>_<cluster id>_<needs objects since>
//! PREFIX/<cluster id>/<topic id>/<partition>/<base>-<next>-<epoch>-<random>
//! ```

#![forbid(unsafe_code)]

mod audit;
mod aws_identity;
mod claims;
mod environment;
mod errors;
mod inquiry;
mod link;
mod location;
mod network;
mod owner;
mod points;
mod probe;
mod requests;
#[cfg(test)]
mod scripted;
mod secrets;
mod staged;
mod store;
mod uploader;

pub use audit::find_lacking_partitions;
pub use aws_identity::AwsIdentity;
pub use claims::{Claims, next_claim};
pub use errors::{describe_error, is_refusal};
pub use inquiry::{INQUIRY_INTERVAL, answer_inquiry, is_owner_alive};
pub use location::{BucketOpener, ObjectStores, open_store, s3_builder};
pub use object_store::aws::AwsCredential;
pub use owner::{create_owner, read_owner, write_owner};
pub use points::{
    PointName, append_unstable, list_points, list_topic_directories, partition_lists,
};
pub use probe::check_writable;
pub use secrets::SecretsKey;
