//! Searches by key, and the upkeep of the [key index](super::key_index).
//!
//! A search scans the offsets that the index lacks, so its result does not depend on how far the
//! upkeep has come.

mod follow;
mod hit;
mod search;
mod stretch;
mod upkeep;

pub(super) use self::upkeep::KeyFiles;
