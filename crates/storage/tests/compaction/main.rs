//! Tests of compaction against a model. Readers must always see the same newest record of each key.

#![allow(clippy::unwrap_used, reason = "tests")]

mod crash_points;
mod guarantees;
mod harness;
mod manual_compactor;
mod property;
mod repair;
mod transactions;
