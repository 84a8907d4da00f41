//! What the keyspace asks its node.

use crate::reply::Error;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    Describe,
    Read,
    Write,
}

/// A permission that a command needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need<'a> {
    /// A right on a key of a database.
    Key(Right, u8, &'a [u8]),
    /// The right to publish to a channel.
    Publish(&'a [u8]),
    /// The right to load and run scripts.
    Scripts,
}

/// The node, as the user of a request sees it.
pub trait Host {
    /// # Errors
    /// Returns the reply for the client if the user lacks the permission.
    fn check(&self, need: Need<'_>) -> Result<(), Error>;

    /// Like [`Host::check`], for a filter. A missing permission is no refusal.
    fn may(&self, need: Need<'_>) -> bool;

    /// Returns whether a stream has this key of database 0.
    fn is_stream(&self, key: &[u8]) -> bool;

    /// Returns whether database 0 has any stream.
    fn has_streams(&self) -> bool;

    /// Returns the number of subscriptions that match a channel.
    fn subscribers(&self, channel: &[u8]) -> usize;
}
