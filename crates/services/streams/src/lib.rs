//! The model of Redis Streams on a node: entries, groups, and keys with an expiry.
//!
//! A stream is a topic with one partition. Its *ledger* has its groups and its deletions, and is
//! stored in a state topic. The leader of the stream performs all operations. Start at [`Streams`].
#![forbid(unsafe_code)]

mod cursor;
mod extent;
mod fields;
mod gathering;
mod groups;
mod id;
mod keys;
mod lane_table;
mod lanes;
mod led;
mod ledger;
mod log;
mod names;
mod operations;
mod page;
mod rewrite;
mod route;
mod streams;
mod upkeep;

pub use self::{
    fields::NewEntries,
    id::{IdExt, MAX_ID, TRIM_STEP},
    keys::{MAX_KEY_BYTES, MAX_VALUE_BYTES, scan_position},
    log::no_times_error,
    names::{escape, key_of, topic_of},
    page::page_bytes,
    route::StreamsService,
    streams::{GroupFigures, KeyFigures, Streams},
};
