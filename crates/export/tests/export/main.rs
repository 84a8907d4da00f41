//! Tests `quipu export` and `quipu consume --format arrow` against a real broker.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "the tests examine real processes and files"
)]

mod cluster_registry;
mod columns;
mod completeness;
mod decoding;
mod exactly_once;
mod fixture;
mod from_bucket;
mod iceberg;
mod older_release;
mod protobuf;
mod stream;
mod times;
