//! The keyspace on a node: brings commands to its leader once, and serves them there.
//!
//! The state machine is the crate `quipu-keyspace`. Start at [`Streams::execute`].
//!
//! [`Streams::execute`]: crate::Streams::execute

mod attempts;
mod execute;
mod feed;
mod flight;
mod leader;
mod presence;
mod statistics;
mod subscriber;
mod withdrawal;

pub use self::subscriber::Subscriber;
