//! Mirrors copy topics from another cluster, their *source*, and keep the offsets.
//!
//! On each node, a *puller* fetches for the partitions that the node leads. The end of a log is its
//! only record of progress. On the controller, a *steward* follows topics, settings, group offsets,
//! ACLs and schemas, and carries out promotions. Start at [`Mirrors`].
#![forbid(unsafe_code)]

mod board;
mod copy;
mod cursor;
mod failure;
mod host;
mod lag;
mod late;
mod log_steps;
mod metrics;
mod mirrors;
mod offsets;
mod peer;
mod plan;
mod puller;
mod repeats;
mod review;
mod selection;
pub mod source;
mod status;
mod steward;
mod translation;
mod verify;

pub use host::{MirrorParts, SchemaImport};
pub use mirrors::Mirrors;
