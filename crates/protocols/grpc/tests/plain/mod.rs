//! The service `Records`.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

pub(crate) mod client;
mod consumer;
mod forwarding;
mod keys;
mod producer;
mod reading;
mod starts;
