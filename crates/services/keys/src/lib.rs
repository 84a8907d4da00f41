//! The keyspace of Redis on a node: brings commands to its leader once, and serves them there.
//!
//! The state machine is the crate `quipu-keyspace`. Start at [`Keys::execute`].
#![forbid(unsafe_code)]

mod attempts;
mod completion;
mod execute;
mod feed;
mod flight;
mod holds;
mod keys;
mod leader;
mod peer;
mod presence;
mod service;
mod state;
mod statistics;
mod stragglers;
mod subscriber;
mod turns;
mod withdrawal;

pub use quipu_keyspace as keyspace;
pub use quipu_proto::peer::v1::SubscriptionCount;

pub use self::{
    holds::Grant,
    keys::{KEYS, Keys},
    service::KeysService,
    state::{
        audience::Interest,
        client::{KeyClient, KeyUser, KeyUsers},
        completer::Completer,
        popped::Popped,
        subscriptions::Delivery,
    },
    stragglers::HeldStream,
    subscriber::Subscriber,
    turns::Turn,
};
