//! The state of a transforming worker: that of one partition, its topic, and that of all assigned
//! partitions.

mod entries;
mod store;
mod topic;

pub use self::entries::State;
pub(super) use self::{store::Store, topic::StateTopic};
