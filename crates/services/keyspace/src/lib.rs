//! The keys of Redis clients: strings, lists, hashes, sets and sorted sets in 16 databases.
//!
//! [`Keyspace`] is a state machine for the runtime of coordinators. It does no I/O and reads no
//! clock. A [`Request`] has steps, each of which is a command, a script or a transaction. A step
//! changes the store only through records, so a replay takes the same path as a command. A step
//! that exceeds a limit is undone.
//!
//! The replies are those of Redis 7.0.
#![forbid(unsafe_code)]

mod call;
mod command;
mod commands;
mod credit;
mod due;
mod event;
mod executor;
mod expiry;
mod hold;
mod holds;
mod host;
mod keyspace;
mod limits;
mod messages;
mod outcomes;
mod packing;
mod pattern;
mod promises;
mod record;
mod reply;
mod request;
mod returns;
mod scripts;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod unreturned;
mod waiters;
mod watches;

pub use self::{
    command::Command,
    commands::pops::MAX_PUSHES_FOR_POP,
    due::DueJobs,
    expiry::Expiry,
    hold::{Access, Era, Hold, HoldCall, HoldId, LOST_HOLD, Remainder},
    holds::HOLD_TIMEOUT,
    host::{Host, Need, Right},
    keyspace::{Keyspace, ListStatistics, Notice, Statistics, Ticket},
    limits::Limits,
    messages::Message,
    outcomes::session_of,
    pattern::Pattern,
    record::Record,
    reply::{Error, Reply},
    request::{Origin, Outcome, Request, Step},
    store::{DATABASES, MAX_KEY_BYTES, scan_position},
    table::Spec,
    unreturned::Removal,
    watches::Watch,
};
