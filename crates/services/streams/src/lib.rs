//! Redis streams and their groups on a node.
//!
//! A stream is a topic with one partition. Its *ledger* has its groups and its deletions, and is
//! stored in a state topic. The leader of the stream performs all operations. Start at [`Streams`].
#![forbid(unsafe_code)]

mod add;
mod completion;
mod cursor;
mod expiry;
mod extent;
mod fields;
mod groups;
mod hidden;
mod id;
mod lag;
mod led;
mod ledger;
mod log;
mod operations;
mod page;
mod peer;
mod producers;
mod rivalry;
mod streams;
mod transaction;
mod upkeep;

pub use quipu_metadata::stream_names::{escape, group_resource, key_of, topic_of};

pub use self::{
    expiry::TimeToLive,
    fields::NewEntries,
    groups::{
        Acknowledge, AddConsumer, Claimed, CreateGroup, DescribeGroup, DestroyGroup, FindGroup,
        MoveGroup, RemoveConsumer, RemoveConsumerWith, Timed, WaitForNew,
    },
    id::{IdExt, MAX_ID, TRIM_STEP},
    log::no_times_error,
    operations::{DeleteEntries, Described, Length, Operation, Page, Subject, WaitForEnd},
    page::page_bytes,
    peer::{Served, StreamsService},
    rivalry::NEW_STREAM_SETTINGS,
    streams::{StreamLag, Streams},
    transaction::{Destination, SealedEntries, Transaction},
};
pub use quipu_proto::{
    internal::v1::EntryId,
    peer::v1::{
        ClaimEntries, ClaimIdle, ClaimTerms, DescribeStream, ExpireStream, KeyExpiry, ListPending,
        PageSize, PendingSummary, ReadNew, ReadPending, ReadRange, StreamEntry, StreamGroupSummary,
        StreamPlace, TrimStream, claim_terms::Delivered, trim_stream::Threshold,
    },
};
