//! Tests transactions through the Rust client.
#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod consumers;
mod fixture;
mod lost_responses;
mod producer;
mod transform;
