//! The commands, by subject.

pub(crate) mod add;
pub(crate) mod claim;
mod entries;
pub(crate) mod flush;
pub(crate) mod group;
mod inspect;
pub(crate) mod keys;
pub(crate) mod keyspace;
pub(crate) mod login;
pub(crate) mod read;
pub(crate) mod report;
pub(crate) mod sealed;
pub(crate) mod server;
pub(crate) mod trim;
mod whole;

use futures::future::BoxFuture;

use crate::{
    client::Context,
    error::Reply,
    table::{Command, Kind},
};

/// Performs a command for streams, except `XADD`.
pub(crate) fn perform<'a>(context: Context<'a>, command: &'a Command) -> BoxFuture<'a, Reply> {
    let request = &command.request;
    match command.spec.kind {
        Kind::Read => Box::pin(read::perform(context, command)),
        Kind::Acknowledge => Box::pin(group::acknowledge(context, request)),
        Kind::Group => Box::pin(group::manage(context, command)),
        Kind::Pending => Box::pin(inspect::pending(context, request)),
        Kind::Inspect => Box::pin(inspect::describe(context, command)),
        Kind::Claim => Box::pin(claim::named(context, request)),
        Kind::AutoClaim => Box::pin(claim::idle(context, request)),
        Kind::Range => Box::pin(entries::range(context, command)),
        Kind::Length => Box::pin(entries::length(context, request)),
        Kind::DeleteEntries => Box::pin(entries::delete(context, request)),
        Kind::Trim => Box::pin(trim::perform(context, request)),
        _ => unreachable!("the pipeline performs {}", command.spec.name),
    }
}
