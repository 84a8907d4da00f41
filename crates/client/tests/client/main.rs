//! Tests of the client. Those in `state` use real nodes, and the others a fake broker.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod added_partitions;
mod batch_limit;
mod clocking;
mod commits;
mod consumer;
mod dead_letters;
mod failover;
mod fake;
mod first_calls;
mod flush;
mod groups;
mod guide;
mod long_calls;
#[cfg(feature = "otel")]
mod otel;
mod outages;
mod partitions;
mod producer;
mod queue;
mod random_programs;
mod request_reply;
mod sequenced_producer;
mod sink;
#[cfg(feature = "json")]
mod state;
mod statistics;
mod tracker;
#[cfg(all(feature = "json", feature = "protobuf"))]
mod typed;
mod worker;
